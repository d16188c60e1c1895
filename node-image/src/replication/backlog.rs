//! The replication backlog: the tail of the replication stream, used for streaming to replicas and for
//! partial resyncs.

use std::collections::VecDeque;

use crate::memory::SpareBuffers;

const BLOCK: usize = 64 * 1024;

/// Holds at least the last `size` bytes of the replication stream, and more while a replica still needs them.
///
/// Positions are byte counts from the start of the stream: the byte at position `p` has offset `p + 1` in
/// Redis terms, and `end()` is `master_repl_offset`. Each replica has a position in the backlog instead of
/// its own output buffer, so a slow replica only delays trimming until it is disconnected.
#[derive(Debug)]
pub struct Backlog {
    blocks: VecDeque<Vec<u8>>,
    pub(crate) spare: SpareBuffers,
    start: u64,
    end: u64,
    size: usize,
}

impl Backlog {
    /// Creates an empty backlog that starts at position `end` and retains `size` bytes.
    #[must_use]
    pub fn new(end: u64, size: usize) -> Self {
        Self { blocks: VecDeque::new(), spare: SpareBuffers::default(), start: end, end, size }
    }

    /// The oldest retained position.
    #[must_use]
    pub fn start(&self) -> u64 {
        self.start
    }

    /// The position after the last byte.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Number of bytes retained.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.end - self.start
    }

    /// Memory usage in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.blocks.len() * BLOCK
    }

    /// Memory usage beyond the configured size, retained only for replicas.
    #[must_use]
    pub fn surplus(&self) -> usize {
        self.memory().saturating_sub(self.size)
    }

    /// Whether the backlog is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Sets the number of bytes to retain (`repl-backlog-size`).
    pub fn resize(&mut self, size: usize) {
        self.size = size;
    }

    /// Appends `bytes` to the backlog.
    pub fn append(&mut self, mut bytes: &[u8]) {
        self.end += bytes.len() as u64;
        while !bytes.is_empty() {
            let room = self.blocks.back().map_or(0, |block| BLOCK - block.len());
            if room == 0 {
                let mut block = self.spare.take();
                block.reserve_exact(BLOCK);
                self.blocks.push_back(block);
                continue;
            }
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            if let Some(block) = self.blocks.back_mut() {
                block.extend_from_slice(now);
            }
            bytes = later;
        }
    }

    /// Returns the contiguous bytes starting at `position`: an empty slice at the end of the backlog, or
    /// `None` if the position is out of range.
    #[must_use]
    pub fn read(&self, position: u64) -> Option<&[u8]> {
        if position < self.start || position > self.end {
            return None;
        }
        let mut at = usize::try_from(position - self.start).ok()?;
        // All blocks except the last are full, and only whole blocks are trimmed.
        let index = at / BLOCK;
        at %= BLOCK;
        match self.blocks.get(index) {
            Some(block) => block.get(at..),
            None => Some(&[]),
        }
    }

    /// The bytes from `position` to the end, in non-empty pieces. There are none if the position is out of range.
    pub(crate) fn pieces(&self, mut position: u64) -> impl Iterator<Item = &[u8]> {
        std::iter::from_fn(move || {
            let piece = self.read(position).filter(|piece| !piece.is_empty())?;
            position += piece.len() as u64;
            Some(piece)
        })
    }

    /// Drops whole blocks that are not required by the configured size or by a reader at position `needed`.
    pub fn trim(&mut self, needed: u64) {
        while let Some(block) = self.blocks.front() {
            let after = self.start + block.len() as u64;
            if block.len() < BLOCK || after > needed || self.end - after < self.size as u64 {
                return;
            }
            self.start = after;
            if let Some(block) = self.blocks.pop_front() {
                self.spare.put(block);
            }
        }
    }

    /// Clears the backlog and restarts it at position `end`, after loading data from a different history.
    pub fn reset(&mut self, end: u64) {
        self.blocks.clear();
        self.start = end;
        self.end = end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tail(backlog: &Backlog, position: u64) -> Vec<u8> {
        backlog.pieces(position).collect::<Vec<_>>().concat()
    }

    #[test]
    fn every_kept_position_can_be_read() {
        let mut backlog = Backlog::new(1000, 3 * BLOCK);
        let bytes: Vec<u8> = (0..10 * BLOCK + 77).map(|i| (i * 31 % 251) as u8).collect();
        for piece in bytes.chunks(1013) {
            backlog.append(piece);
            backlog.trim(u64::MAX);
        }
        assert_eq!(backlog.end(), 1000 + bytes.len() as u64);
        assert!(backlog.len() >= 3 * BLOCK as u64 && backlog.len() < 5 * BLOCK as u64);
        for position in (backlog.start()..=backlog.end()).step_by(997) {
            assert_eq!(tail(&backlog, position), bytes[(position - 1000) as usize..]);
        }
        assert_eq!(backlog.read(backlog.start() - 1), None);
        assert_eq!(backlog.read(backlog.end() + 1), None);
    }

    #[test]
    fn a_reader_keeps_what_it_needs() {
        let mut backlog = Backlog::new(0, 1);
        backlog.append(&vec![1; 8 * BLOCK]);
        backlog.trim(BLOCK as u64 + 5);
        assert_eq!(backlog.start(), BLOCK as u64);
        backlog.trim(u64::MAX);
        assert!(backlog.len() <= 2 * BLOCK as u64);
    }
}
