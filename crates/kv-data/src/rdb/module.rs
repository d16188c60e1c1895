//! The RDB form of a module value: a sequence of type-tagged items, followed by an end marker.

use std::io::BufRead;
use std::sync::Arc;

use super::RdbError;
use super::raw::Sink;
use super::source::Source;
use super::writer::push_length;

const END: u8 = 0;
const UNSIGNED: u8 = 2;
const DOUBLE: u8 = 4;
const STRING: u8 = 5;

/// The type name in a module type ID, which consists of nine 6-bit characters and a 10-bit version.
#[must_use]
pub fn module_name(id: u64) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let letters = (0..9).filter_map(|index| ALPHABET.get((id >> (58 - 6 * index)) as usize % 64));
    letters.copied().map(char::from).collect()
}

/// Reads the items of a module value. Each method fails if the next item has another type.
pub(crate) trait ModuleReader {
    fn unsigned(&mut self) -> Result<u64, RdbError>;
    fn double(&mut self) -> Result<f64, RdbError>;
    fn bytes(&mut self) -> Result<Vec<u8>, RdbError>;
    fn end(&mut self) -> Result<(), RdbError>;

    /// Reads a string that has bulk data after `prefix` bytes of metadata. A reader may omit the bulk data.
    /// Returns the bytes, and the number of bytes omitted.
    fn bulk_data(&mut self, _prefix: usize) -> Result<(Vec<u8>, usize), RdbError> {
        Ok((self.bytes()?, 0))
    }
}

/// A reader that passes bulk data to `visit` in parts instead of returning it.
pub(crate) struct WithoutBulkData<'a, R> {
    pub source: &'a mut Source<R>,
    pub visit: Sink<'a>,
}

impl<R: BufRead> ModuleReader for WithoutBulkData<'_, R> {
    fn unsigned(&mut self) -> Result<u64, RdbError> {
        self.source.unsigned()
    }

    fn double(&mut self) -> Result<f64, RdbError> {
        self.source.double()
    }

    fn bytes(&mut self) -> Result<Vec<u8>, RdbError> {
        self.source.bytes()
    }

    fn end(&mut self) -> Result<(), RdbError> {
        self.source.end()
    }

    fn bulk_data(&mut self, prefix: usize) -> Result<(Vec<u8>, usize), RdbError> {
        let (mut kept, mut omitted) = (Vec::new(), 0);
        expect(self.source, STRING)?.string_in_parts(|_, part| {
            let (metadata, data) = part.split_at(part.len().min(prefix - kept.len()));
            kept.extend_from_slice(metadata);
            omitted += data.len();
            if data.is_empty() { Ok(()) } else { (self.visit)(data) }
        })?;
        Ok((kept, omitted))
    }
}

impl<R: BufRead> ModuleReader for Source<R> {
    fn unsigned(&mut self) -> Result<u64, RdbError> {
        expect(self, UNSIGNED)?.length()
    }

    fn double(&mut self) -> Result<f64, RdbError> {
        expect(self, DOUBLE)?.array().map(f64::from_le_bytes)
    }

    fn bytes(&mut self) -> Result<Vec<u8>, RdbError> {
        let mut bytes = Vec::new();
        expect(self, STRING)?.string(&mut bytes)?;
        Ok(bytes)
    }

    fn end(&mut self) -> Result<(), RdbError> {
        expect(self, END).map(drop)
    }
}

fn expect<R: BufRead>(source: &mut Source<R>, tag: u8) -> Result<&mut Source<R>, RdbError> {
    if source.length()? == u64::from(tag) {
        Ok(source)
    } else {
        Err(source.corrupt("an item of a module value has an unexpected type"))
    }
}

/// Writes the items of a module value as a list of blocks.
#[derive(Default)]
pub(crate) struct ModuleWriter {
    blocks: Vec<Arc<Vec<u8>>>,
    current: Vec<u8>,
}

impl ModuleWriter {
    pub(crate) fn unsigned(&mut self, number: u64) {
        self.current.push(UNSIGNED);
        push_length(&mut self.current, usize::try_from(number).unwrap_or(usize::MAX));
    }

    pub(crate) fn double(&mut self, number: f64) {
        self.current.push(DOUBLE);
        self.current.extend_from_slice(&number.to_le_bytes());
    }

    /// Writes one string that consists of `prefix` and the `shared` blocks, which are not copied.
    pub(crate) fn bytes(&mut self, prefix: &[u8], shared: &[Arc<Vec<u8>>]) {
        self.current.push(STRING);
        push_length(&mut self.current, prefix.len() + shared.iter().map(|block| block.len()).sum::<usize>());
        self.current.extend_from_slice(prefix);
        self.blocks.push(Arc::new(std::mem::take(&mut self.current)));
        self.blocks.extend_from_slice(shared);
    }

    pub(crate) fn end(mut self) -> Vec<Arc<Vec<u8>>> {
        self.current.push(END);
        self.blocks.push(Arc::new(self.current));
        self.blocks
    }
}
