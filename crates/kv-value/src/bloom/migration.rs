//! Sends a large filter to another shard as a series of `BF.LOADCHUNK` commands.

use super::Bloom;
use super::redis_format::bloom_header;
use crate::value::{MigrationChunks, Value};

/// Bloom filters up to this size are sent whole, using a command that replicas running valkey-bloom also
/// understand.
const WHOLE_FILTER: usize = 1024 * 1024;

#[derive(Debug)]
struct Cursor {
    bloom: Bloom,
    key: Box<[u8]>,
    chunk_bytes: usize,
    offset: usize,
}

pub(super) fn chunks(bloom: &Bloom, key: &[u8], chunk_bytes: usize) -> Option<Box<dyn MigrationChunks>> {
    if bloom.memory() <= WHOLE_FILTER {
        return None;
    }
    Some(Box::new(Cursor { bloom: bloom.clone(), key: key.into(), chunk_bytes, offset: 0 }))
}

impl MigrationChunks for Cursor {
    fn send_next(&mut self, send: &mut dyn FnMut(&[&[u8]])) -> bool {
        let Some(bits) = self.bloom.read(self.offset, self.chunk_bytes) else { return false };
        self.send_bulk_data(&bits, send);
        true
    }

    fn send_bulk_data(&mut self, bits: &[u8], send: &mut dyn FnMut(&[&[u8]])) {
        if self.offset == 0 {
            send(&[b"BF.LOADCHUNK", &self.key, b"1", &bloom_header(&self.bloom)]);
        }
        self.offset += bits.len();
        send(&[b"BF.LOADCHUNK", &self.key, itoa::Buffer::new().format(self.offset + 1).as_bytes(), bits]);
    }

    fn into_copy(self: Box<Self>) -> Value {
        self.bloom.into()
    }
}
