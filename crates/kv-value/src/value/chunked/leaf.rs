//! A tree leaf, which represents one chunk.

use std::ops::Range;
use std::sync::Arc;

use kv_disk::Locator;

use super::block::{self, Content, Entry, Key};
use super::table::{ChunkTable, Slot};

/// Maximum number of entries per chunk. More would saturate its Bloom filter and slow down searches.
pub(super) const ENTRIES: usize = 128;

/// A Bloom filter over the `order` values in a chunk. It avoids most disk reads for names that do not exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Filter(pub [u8; 32]);

impl Filter {
    /// Uses the low bits of `order`, because the high bits are similar within a chunk.
    fn bits(order: u64) -> [(usize, u8); 2] {
        [order as u8, (order >> 8) as u8].map(|bit| (usize::from(bit / 8), 1 << (bit % 8)))
    }

    fn add(&mut self, order: u64) {
        for (index, bit) in Self::bits(order) {
            self.0.get_mut(index).into_iter().for_each(|byte| *byte |= bit);
        }
    }

    pub(super) fn may_have(&self, order: u64) -> bool {
        Self::bits(order).iter().all(|(index, bit)| self.0.get(*index).is_some_and(|byte| byte & bit != 0))
    }
}

/// A chunk's metadata. Owns one slot in [`ChunkTable`].
#[derive(Debug)]
pub(super) struct Leaf {
    chunks: Arc<ChunkTable>,
    pub(super) slot: u32,
    /// The number of live entries, and their total size in bytes.
    pub(super) count: u32,
    pub(super) bytes: usize,
    pub(super) filter: Filter,
}

impl Clone for Leaf {
    fn clone(&self) -> Self {
        Self { chunks: Arc::clone(&self.chunks), slot: self.chunks.copy(self.slot), ..*self }
    }
}

impl Drop for Leaf {
    fn drop(&mut self) {
        self.chunks.remove(self.slot);
    }
}

impl Leaf {
    /// Creates a chunk from `entries`.
    pub(super) fn of(chunks: &Arc<ChunkTable>, entries: &[Entry<'_>]) -> Self {
        let (block, mut filter) = (block::of(entries.iter().copied()), Filter::default());
        entries.iter().for_each(|entry| filter.add(entry.order));
        Self::stored(chunks, (entries.len() as u32, block.len(), filter), None, block)
    }

    /// Creates a chunk with an optional disk record. The caller must already have taken a reference to the
    /// record.
    pub(super) fn stored(
        chunks: &Arc<ChunkTable>,
        (count, bytes, filter): (u32, usize, Filter),
        record: Option<Locator>,
        changes: Vec<u8>,
    ) -> Self {
        Self {
            chunks: Arc::clone(chunks),
            slot: chunks.add(Slot::new(record, changes)),
            count,
            bytes,
            filter,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether adding `more` entries with a total size of `bytes` would require a split.
    pub(super) fn overflows(&self, more: usize, bytes: usize) -> bool {
        self.len() + more > ENTRIES
            || (self.len() + more > 1 && self.bytes + bytes > self.chunks.chunk_bytes())
    }

    /// Whether this chunk and `other` together would fill at most 1/`share` of a chunk.
    pub(super) fn is_sparse(&self, other: Option<&Self>, share: usize) -> bool {
        let (count, bytes) = other.map_or((0, 0), |other| (other.len(), other.bytes));
        self.len() + count <= ENTRIES / share && self.bytes + bytes <= self.chunks.chunk_bytes() / share
    }

    /// Sets or removes the entry with `key` without reading from disk. `old` is the size of the current
    /// entry.
    pub(super) fn put(&mut self, key: Key<'_>, old: Option<usize>, new: Option<Entry<'_>>) {
        let tombstone = Entry { order: key.0, name: key.1, is_tombstone: true, ..Entry::default() };
        self.chunks.edit(self.slot, |slot| {
            let (old, new) = (block::bytes(&slot.content.changes), new.or(slot.record.map(|_| tombstone)));
            let changes = block::spliced(old, block::find(old, key).1, new);
            match slot.record {
                Some(_) => slot.content.changes = Some(Arc::new(changes)),
                None => *slot = Slot::new(None, changes),
            }
        });
        self.count = (self.count + u32::from(new.is_some())).saturating_sub(old.is_some().into());
        self.bytes = (self.bytes + new.map_or(0, |entry| entry.size())).saturating_sub(old.unwrap_or(0));
        new.into_iter().for_each(|entry| self.filter.add(entry.order));
    }

    /// Replaces the entries at `positions` with at most one entry. `content` is the chunk's current content.
    /// [`Leaf::put`] must never have been called on this chunk.
    pub(super) fn splice(&mut self, content: &Content, positions: Range<usize>, new: Option<Entry<'_>>) {
        let old = block::bytes(if content.stored.is_some() { &content.stored } else { &content.changes });
        let span = if positions.start == self.len() {
            old.len()..old.len()
        } else {
            block::span(old, positions.clone())
        };
        let block = block::spliced(old, span, new);
        self.count = (self.count + u32::from(new.is_some())).saturating_sub(positions.len() as u32);
        self.bytes = block.len();
        self.chunks.replace(self.slot, block);
    }
}
