//! Sends a large document in chunks. `APPEND` commands build its text, and `JSON.PARSE` then converts the key, so a
//! reader never sees part of a document.

use super::document::Document;
use crate::value::{MigrationChunks, Value};

/// Documents up to this size are sent with `RESTORE`, which replicas running Redis or Valkey also understand.
const WHOLE_DOCUMENT: usize = 1024 * 1024;

#[derive(Debug)]
struct Cursor {
    document: Document,
    key: Box<[u8]>,
    chunk_bytes: usize,
    offset: usize,
}

pub(super) fn chunks(
    document: &Document,
    key: &[u8],
    chunk_bytes: usize,
) -> Option<Box<dyn MigrationChunks>> {
    let len = Some(document.len()).filter(|len| *len > WHOLE_DOCUMENT)?;
    // The target doubles the string's capacity as it grows, and this size leaves almost none of it unused.
    let chunk_bytes = len.div_ceil(len.div_ceil(chunk_bytes).next_power_of_two());
    Some(Box::new(Cursor { document: document.clone(), key: key.into(), chunk_bytes, offset: 0 }))
}

impl MigrationChunks for Cursor {
    fn send_next(&mut self, send: &mut dyn FnMut(&[&[u8]])) -> bool {
        let text = self.document.copy(self.offset..self.document.len().min(self.offset + self.chunk_bytes));
        if !text.is_empty() {
            self.send_bulk_data(&text, send);
        }
        !text.is_empty()
    }

    fn send_bulk_data(&mut self, text: &[u8], send: &mut dyn FnMut(&[&[u8]])) {
        send(&[b"APPEND", &self.key, text]);
        self.offset += text.len();
        if self.offset == self.document.len() {
            send(&[b"JSON.PARSE", &self.key]);
        }
    }

    fn into_copy(self: Box<Self>) -> Value {
        self.document.into()
    }
}
