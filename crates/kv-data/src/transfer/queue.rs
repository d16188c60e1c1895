//! A queue of commands that overflows to a temporary file.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use super::CHUNK;
use super::entries::move_bytes;

/// Pieces go to the file once this many bytes are in memory.
const IN_MEMORY: usize = 1 << 20;

/// Maximum size of the file.
const ON_DISK: u64 = 256 << 20;

#[derive(Debug)]
enum Piece {
    Memory(Vec<u8>),
    File { offset: u64, length: usize },
}

/// Complete commands waiting to be sent, in pieces of about [`CHUNK`] bytes. If the file is full or cannot be
/// written, they stay in memory, and the caller must limit [`Queue::memory`].
#[derive(Debug, Default)]
pub(super) struct Queue {
    pieces: VecDeque<Piece>,
    last: Vec<u8>,
    /// The total size, and the part of it that is in the file.
    bytes: usize,
    spilled: usize,
    /// Where to create the file.
    pub directory: Option<PathBuf>,
    file: Option<File>,
    file_end: u64,
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        self.bytes
    }

    pub(super) fn memory(&self) -> usize {
        self.bytes - self.spilled
    }

    pub(super) fn push(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        let before = self.last.len();
        write(&mut self.last);
        self.bytes += self.last.len() - before;
        if self.last.len() >= CHUNK {
            let mut bytes = std::mem::take(&mut self.last);
            bytes.shrink_to_fit();
            let piece = self.spill(&bytes).unwrap_or(Piece::Memory(bytes));
            self.pieces.push_back(piece);
        }
    }

    fn spill(&mut self, bytes: &[u8]) -> Option<Piece> {
        let offset = if self.spilled == 0 { 0 } else { self.file_end };
        let end = offset + bytes.len() as u64;
        if self.memory() <= IN_MEMORY || end > ON_DISK {
            return None;
        }
        if self.file.is_none() {
            self.file = tempfile::tempfile_in(self.directory.take()?).ok();
        }
        self.file.as_ref()?.write_all_at(bytes, offset).ok()?;
        (self.file_end, self.spilled) = (end, self.spilled + bytes.len());
        Some(Piece::File { offset, length: bytes.len() })
    }

    /// Moves the first piece to `out`. Returns whether the queue is now empty.
    pub(super) fn pop(&mut self, out: &mut Vec<u8>) -> io::Result<bool> {
        let mut bytes = match self.pieces.pop_front() {
            None => std::mem::take(&mut self.last),
            Some(Piece::Memory(bytes)) => bytes,
            Some(Piece::File { offset, length }) => {
                let mut bytes = vec![0; length];
                self.file.iter().try_for_each(|file| file.read_exact_at(&mut bytes, offset))?;
                self.spilled -= length;
                bytes
            }
        };
        self.bytes -= bytes.len();
        move_bytes(out, &mut bytes);
        Ok(self.bytes == 0)
    }
}
