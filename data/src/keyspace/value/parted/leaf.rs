//! One part, as its tree has it.

use std::ops::Range;
use std::sync::Arc;

use kv_disk::Locator;

use super::block::{self, Content, Entry, Key};
use super::parts::{Parts, Slot};

/// The most entries of a part. More would make its filter useless, and its search slow.
pub(super) const ENTRIES: usize = 128;

/// A Bloom filter of the orders in a part. It spares most reads for names that do not exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Filter(pub(crate) [u8; 32]);

impl Filter {
    /// The high bits of the orders in a part are alike, so the low ones choose.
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

/// The owner of a slot of [`Parts`].
#[derive(Debug)]
pub(super) struct Leaf {
    parts: Arc<Parts>,
    pub(super) slot: u32,
    /// The number of its present entries, and their bytes.
    pub(super) count: u32,
    pub(super) bytes: usize,
    pub(super) filter: Filter,
}

impl Clone for Leaf {
    fn clone(&self) -> Self {
        Self { parts: Arc::clone(&self.parts), slot: self.parts.copy(self.slot), ..*self }
    }
}

impl Drop for Leaf {
    fn drop(&mut self) {
        self.parts.remove(self.slot);
    }
}

impl Leaf {
    /// A part with these entries.
    pub(super) fn of(parts: &Arc<Parts>, entries: &[Entry<'_>]) -> Self {
        let (block, mut filter) = (block::of(entries.iter().copied()), Filter::default());
        entries.iter().for_each(|entry| filter.add(entry.order));
        Self::stored(parts, (entries.len() as u32, block.len(), filter), None, block)
    }

    /// A part that may have a record, with a reference for it.
    pub(super) fn stored(
        parts: &Arc<Parts>,
        (count, bytes, filter): (u32, usize, Filter),
        record: Option<Locator>,
        changes: Vec<u8>,
    ) -> Self {
        Self { parts: Arc::clone(parts), slot: parts.add(Slot::new(record, changes)), count, bytes, filter }
    }

    pub(super) fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether it must be split after it has got `more` entries with so many bytes.
    pub(super) fn overflows(&self, more: usize, bytes: usize) -> bool {
        self.len() + more > ENTRIES || (self.len() + more > 1 && self.bytes + bytes > self.parts.part_bytes())
    }

    /// Whether its entries would fill at most one in `share` of a part, together with those of another one.
    pub(super) fn is_sparse(&self, other: Option<&Self>, share: usize) -> bool {
        let (count, bytes) = other.map_or((0, 0), |other| (other.len(), other.bytes));
        self.len() + count <= ENTRIES / share && self.bytes + bytes <= self.parts.part_bytes() / share
    }

    /// Sets or removes the entry with a key, without a read. `old` is the size of the present one.
    pub(super) fn put(&mut self, key: Key<'_>, old: Option<usize>, new: Option<Entry<'_>>) {
        let tombstone = Entry { order: key.0, name: key.1, is_tombstone: true, ..Entry::default() };
        self.parts.edit(self.slot, |slot| {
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

    /// Replaces the entries at some positions by one or none. `content` is the present one, of a part that never has had a
    /// [`Leaf::put`].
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
        self.parts.replace(self.slot, block);
    }
}
