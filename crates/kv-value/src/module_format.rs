//! The RDB form of a module value: a sequence of type-tagged items, followed by an end marker.

use std::sync::Arc;

pub const END: u8 = 0;
pub const UNSIGNED: u8 = 2;
pub const DOUBLE: u8 = 4;
pub const STRING: u8 = 5;

/// Reads the items of a module value. Each method fails if the next item has another type.
pub trait ModuleReader<E> {
    fn unsigned(&mut self) -> Result<u64, E>;
    fn double(&mut self) -> Result<f64, E>;
    fn bytes(&mut self) -> Result<Vec<u8>, E>;
    fn end(&mut self) -> Result<(), E>;

    /// Reads a string that has bulk data after `prefix` bytes of metadata. A reader may omit the bulk data.
    /// Returns the bytes, and the number of bytes omitted.
    fn bulk_data(&mut self, _prefix: usize) -> Result<(Vec<u8>, usize), E> {
        Ok((self.bytes()?, 0))
    }
}

/// Writes the items of a module value as a list of blocks.
#[derive(Default)]
pub struct ModuleWriter {
    blocks: Vec<Arc<Vec<u8>>>,
    current: Vec<u8>,
}

impl ModuleWriter {
    pub fn unsigned(&mut self, number: u64) {
        self.current.push(UNSIGNED);
        push_length(&mut self.current, usize::try_from(number).unwrap_or(usize::MAX));
    }

    pub fn double(&mut self, number: f64) {
        self.current.push(DOUBLE);
        self.current.extend_from_slice(&number.to_le_bytes());
    }

    /// Writes one string that consists of `prefix` and the `shared` blocks, which are not copied.
    pub fn bytes(&mut self, prefix: &[u8], shared: &[Arc<Vec<u8>>]) {
        self.current.push(STRING);
        push_length(&mut self.current, prefix.len() + shared.iter().map(|block| block.len()).sum::<usize>());
        self.current.extend_from_slice(prefix);
        self.blocks.push(Arc::new(std::mem::take(&mut self.current)));
        self.blocks.extend_from_slice(shared);
    }

    pub fn end(mut self) -> Vec<Arc<Vec<u8>>> {
        self.current.push(END);
        self.blocks.push(Arc::new(self.current));
        self.blocks
    }
}

/// Appends a length in the RDB encoding.
#[inline]
pub fn push_length(out: &mut Vec<u8>, length: usize) {
    match length {
        0..=0x3f => out.push(length as u8),
        0x40..=0x3fff => out.extend_from_slice(&(0x4000 | length as u16).to_be_bytes()),
        _ => match u32::try_from(length) {
            Ok(length) => {
                out.push(0x80);
                out.extend_from_slice(&length.to_be_bytes());
            }
            Err(_) => {
                out.push(0x81);
                out.extend_from_slice(&(length as u64).to_be_bytes());
            }
        },
    }
}
