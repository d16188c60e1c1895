//! An index of the hashes with expiring fields, ordered by their earliest field expiry time.
//!
//! The index stores a fingerprint of each key instead of a copy, which could be larger than a small hash itself. The
//! fingerprint leads to the key's page.

use std::collections::VecDeque;

use kv_types::slot::{SLOT_COUNT, Slot};

use crate::value::compaction::{Mover, Progress};

/// Maximum number of records per block.
const BLOCK: usize = 256;
/// Blocks grow by this many records.
const STEP: usize = 8;

const TIME_BITS: u32 = 48;
const SLOT_BITS: u32 = SLOT_COUNT.ilog2();
const ORDER_BITS: u32 = 96 - TIME_BITS - SLOT_BITS;

/// An expiry time, a slot and the leading bits of a key's position in scan order. Two keys can have equal records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Record([u32; 3]);

impl Record {
    /// Returns `None` if `time` is 0, which means no TTL. Times after the year 10,000 are not distinguished.
    pub(super) fn new(time: u64, slot: Slot, order: u64) -> Option<Self> {
        let head = time.min((1 << TIME_BITS) - 1) << SLOT_BITS | u64::from(slot);
        let bits = u128::from(head) << ORDER_BITS | u128::from(order >> (u64::BITS - ORDER_BITS));
        (time != 0).then_some(Self([(bits >> 64) as u32, (bits >> 32) as u32, bits as u32]))
    }

    fn bits(self) -> u128 {
        self.0.into_iter().fold(0, |bits, word| bits << 32 | u128::from(word))
    }

    fn time(self) -> u64 {
        (self.bits() >> (SLOT_BITS + ORDER_BITS)) as u64
    }

    pub(super) fn slot(self) -> Slot {
        (self.bits() >> ORDER_BITS) as Slot % SLOT_COUNT
    }

    pub(super) fn has_order(self, order: u64) -> bool {
        (order ^ self.order()) >> (u64::BITS - ORDER_BITS) == 0
    }

    /// A position in scan order that lies in the key's page.
    pub(super) fn order(self) -> u64 {
        (self.bits() as u64) << (u64::BITS - ORDER_BITS)
    }
}

/// A sorted multiset of records. A B-tree would be half empty, because new records usually come last.
#[derive(Debug, Default)]
pub(super) struct HashIndex {
    /// No block is empty.
    blocks: VecDeque<Vec<Record>>,
    len: usize,
    /// Total capacity of the blocks, in records.
    capacity: usize,
}

impl HashIndex {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Memory usage in bytes.
    #[inline]
    pub(super) fn memory(&self) -> usize {
        self.capacity * size_of::<Record>() + self.blocks.capacity() * size_of::<Vec<Record>>()
    }

    /// Changes the earliest expiry time of the key at `order` in `slot`. 0 means that no field has a TTL.
    #[inline]
    pub(super) fn change(&mut self, slot: Slot, order: u64, before: u64, after: u64) {
        if before != after {
            self.replace(Record::new(before, slot, order), Record::new(after, slot, order));
        }
    }

    #[inline(never)]
    fn replace(&mut self, old: Option<Record>, new: Option<Record>) {
        old.into_iter().for_each(|record| self.remove(record));
        new.into_iter().for_each(|record| self.insert(record));
    }

    /// The index of the first block that can contain `record`, or else of the last block.
    fn block_of(&self, record: Record) -> usize {
        let earlier = self.blocks.partition_point(|block| block.last() < Some(&record));
        earlier.min(self.blocks.len().saturating_sub(1))
    }

    fn insert(&mut self, record: Record) {
        if self.blocks.is_empty() {
            self.blocks.push_back(Vec::new());
        }
        let index = self.block_of(record);
        let Some(block) = self.blocks.get_mut(index) else { return };
        self.capacity -= block.capacity();
        if block.len() == block.capacity() {
            block.reserve_exact(STEP);
        }
        block.insert(block.partition_point(|other| *other < record), record);
        let second = (block.len() > BLOCK).then(|| block.split_off(BLOCK / 2));
        trim(block);
        self.capacity += block.capacity();
        if let Some(second) = second {
            self.capacity += second.capacity();
            self.blocks.insert(index + 1, second);
        }
        self.len += 1;
    }

    fn remove(&mut self, record: Record) {
        let index = self.block_of(record);
        let Some(block) = self.blocks.get_mut(index) else { return };
        let Ok(position) = block.binary_search(&record) else { return };
        self.capacity -= block.capacity();
        block.remove(position);
        trim(block);
        self.len -= 1;
        if !block.is_empty() {
            self.capacity += block.capacity();
            return;
        }
        self.blocks.remove(index);
        if self.blocks.len() <= self.blocks.capacity() / 4 {
            self.blocks.shrink_to(2 * self.blocks.len());
        }
    }

    /// Iterates over the records with a time before `now`, earliest first.
    pub(super) fn due(&self, now: u64) -> impl Iterator<Item = Record> {
        self.blocks.iter().flatten().copied().take_while(move |record| record.time() < now)
    }

    /// Resumes defragmentation at block `at`.
    pub(super) fn compact(&mut self, at: &mut usize, mover: &mut Mover<'_>) -> Progress {
        mover.each(at, &mut self.blocks, |mover, block| mover.vec(block))
    }
}

fn trim(block: &mut Vec<Record>) {
    if block.capacity() - block.len() > 2 * STEP {
        block.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_keeps_its_parts() {
        let record = Record::new(4_102_444_800_123, SLOT_COUNT - 1, u64::MAX).unwrap();
        assert_eq!(
            (record.time(), record.slot(), record.order()),
            (4_102_444_800_123, SLOT_COUNT - 1, u64::MAX << 30)
        );
        assert!(Record::new(u64::MAX, 0, 0) > Some(record) && Record::new(0, 1, 1).is_none());
    }

    #[test]
    fn the_index_is_a_sorted_multiset() {
        let mut random = fastrand::Rng::with_seed(1);
        // With few distinct times, equal records span several blocks.
        for latest in [3, 100_000] {
            let (mut index, mut times) = (HashIndex::default(), vec![0; 3000]);
            for round in 0..12 {
                for (key, time) in times.iter_mut().enumerate() {
                    let new = if random.u8(..11) < round { 0 } else { random.u64(1..=latest) };
                    index.change(key as Slot % 2, 0, std::mem::replace(time, new), new);
                }
                let records = times.iter().zip(0..).filter_map(|(time, key)| Record::new(*time, key % 2, 0));
                let mut expected: Vec<_> = records.collect();
                expected.sort_unstable();
                assert_eq!(
                    (index.len(), index.capacity),
                    (expected.len(), index.blocks.iter().map(Vec::capacity).sum())
                );
                expected.retain(|record| record.time() < latest);
                assert_eq!(index.due(latest).collect::<Vec<_>>(), expected);
            }
            assert_eq!((index.len(), index.memory()), (0, 0));
        }
    }
}
