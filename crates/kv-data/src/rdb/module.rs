//! Reads module values from RDB files.

use std::io::BufRead;

use kv_value::module_format::{DOUBLE, END, ModuleReader, STRING, UNSIGNED};

use super::RdbError;
use super::raw::Sink;
use super::source::Source;

/// The type name in a module type ID, which consists of nine 6-bit characters and a 10-bit version.
#[must_use]
pub fn module_name(id: u64) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let letters = (0..9).filter_map(|index| ALPHABET.get((id >> (58 - 6 * index)) as usize % 64));
    letters.copied().map(char::from).collect()
}

/// A reader that passes bulk data to `visit` in parts instead of returning it.
pub(crate) struct WithoutBulkData<'a, R> {
    pub source: &'a mut Source<R>,
    pub visit: Sink<'a>,
}

impl<R: BufRead> ModuleReader<RdbError> for WithoutBulkData<'_, R> {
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

impl<R: BufRead> ModuleReader<RdbError> for Source<R> {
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
