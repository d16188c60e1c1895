//! Slot sizes summed over all databases. A shard that owns a slot owns its keys in every database.

use std::sync::OnceLock;

use kv_types::capacity::SlotBytes;
use kv_types::slot::Slot;

use super::Keyspace;

/// Answers size queries for many slots efficiently by skipping empty databases.
#[derive(Debug)]
pub struct SlotSizes<'a> {
    keyspace: &'a Keyspace,
    used: Vec<usize>,
    /// The non-empty hidden databases of an active-active site.
    hidden: Vec<usize>,
    pinned: OnceLock<SlotBytes>,
}

impl Keyspace {
    /// The non-empty databases, in ascending order.
    pub fn used_databases(&self) -> impl Iterator<Item = usize> {
        (0..self.databases()).filter(|db| self.len(*db) > 0)
    }

    /// Returns the slot sizes, summed over all databases.
    #[must_use]
    pub fn slot_sizes(&self) -> SlotSizes<'_> {
        let hidden = (self.databases()..self.stored_databases()).filter(|db| self.len(*db) > 0).collect();
        SlotSizes { keyspace: self, used: self.used_databases().collect(), hidden, pinned: OnceLock::new() }
    }
}

impl SlotSizes<'_> {
    /// The databases that have keys in a slot, in ascending order.
    pub fn databases(&self, slot: Slot) -> impl Iterator<Item = usize> {
        self.used.iter().copied().filter(move |db| self.keyspace.slot_len(*db, slot) > 0)
    }

    fn tiering_budget(&self) -> Option<usize> {
        self.keyspace.tier()?.budget
    }

    /// Whether values can be spilled to disk.
    #[doc(hidden)]
    #[must_use]
    pub fn is_tiered(&self) -> bool {
        self.tiering_budget().is_some()
    }

    /// The estimated bytes of a slot that must stay in memory. Without tiering, that is the whole slot.
    #[doc(hidden)]
    #[must_use]
    pub fn pinned(&self, slot: Slot) -> u64 {
        match self.tiering_budget() {
            Some(budget) => self.pinned.get_or_init(|| self.keyspace.pinned_memory(budget)).get(slot),
            None => self.memory(slot) as u64,
        }
    }

    /// Number of keys in a slot.
    #[must_use]
    pub fn keys(&self, slot: Slot) -> usize {
        self.used.iter().map(|db| self.keyspace.slot_len(*db, slot)).sum()
    }

    /// Total size of a slot's keys and values in memory and on disk, in bytes.
    #[must_use]
    pub fn memory(&self, slot: Slot) -> usize {
        (self.used.iter().chain(&self.hidden))
            .map(|db| self.keyspace.slot_memory(*db, slot) + self.keyspace.slot_cold_bytes(*db, slot))
            .sum()
    }
}
