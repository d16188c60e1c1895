//! The sizes of slots over all databases. A slot belongs to one shard with its keys in every database.

use kv_core::slot::Slot;

use super::Keyspace;

/// Tells the sizes of many slots, at a cost that depends only on the databases that have keys.
#[derive(Debug)]
pub struct SlotSizes<'a> {
    keyspace: &'a Keyspace,
    used: Vec<usize>,
    /// The same for the hidden databases of an active-active site.
    hidden: Vec<usize>,
}

impl Keyspace {
    /// The databases that have keys, ascending.
    pub fn used_databases(&self) -> impl Iterator<Item = usize> {
        (0..self.databases()).filter(|db| self.len(*db) > 0)
    }

    /// The sizes of slots over all databases.
    #[must_use]
    pub fn slot_sizes(&self) -> SlotSizes<'_> {
        let hidden = (self.databases()..self.stored_databases()).filter(|db| self.len(*db) > 0).collect();
        SlotSizes { keyspace: self, used: self.used_databases().collect(), hidden }
    }
}

impl SlotSizes<'_> {
    /// The databases that have keys in a slot, ascending.
    pub fn databases(&self, slot: Slot) -> impl Iterator<Item = usize> {
        self.used.iter().copied().filter(move |db| self.keyspace.slot_len(*db, slot) > 0)
    }

    /// Number of keys in a slot.
    #[must_use]
    pub fn keys(&self, slot: Slot) -> usize {
        self.used.iter().map(|db| self.keyspace.slot_len(*db, slot)).sum()
    }

    /// Bytes that the keys and values of a slot take, in memory and on disk.
    #[must_use]
    pub fn memory(&self, slot: Slot) -> usize {
        (self.used.iter().chain(&self.hidden))
            .map(|db| self.keyspace.slot_memory(*db, slot) + self.keyspace.slot_cold_bytes(*db, slot))
            .sum()
    }
}
