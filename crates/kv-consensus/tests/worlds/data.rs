//! A simulated node's data: its keys and its replication stream.

use std::collections::BTreeMap;

use kv_types::id::Epoch;
use kv_types::load::SlotLoads;
use kv_types::slot::{SLOT_COUNT, Slot, SlotSet};

/// Number of slots that contain keys. Enough for every migration batch to include some.
const OCCUPIED: u32 = 32;

/// A key. IDs are never reused, so each key identifies the write that created it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub slot: Slot,
    pub id: u32,
}

impl Key {
    pub fn new(id: u32) -> Self {
        let slot = occupied_slots().nth((id % OCCUPIED) as usize).expect("one of them");
        Self { slot, id }
    }

    /// The range of all possible keys in a slot.
    pub fn all_of(slot: Slot) -> std::ops::RangeInclusive<Self> {
        Self { slot, id: 0 }..=Self { slot, id: u32::MAX }
    }
}

/// The slots that have keys.
pub fn occupied_slots() -> impl Iterator<Item = Slot> {
    (0..OCCUPIED).map(|n| n as Slot * (SLOT_COUNT / OCCUPIED as Slot) + 100)
}

/// Simulated slot sizes. Slots with keys are larger than the others, by varying amounts.
pub fn loads(slots: &SlotSet) -> SlotLoads {
    let mut bytes = vec![0; usize::from(SLOT_COUNT)];
    for (slot, n) in occupied_slots().zip((0..4).cycle()).filter(|(slot, _)| slots.contains(*slot)) {
        bytes[usize::from(slot)] = 8 << (20 + n);
    }
    SlotLoads::new(|slot| bytes[usize::from(slot)])
}

/// An entry in a node's replication stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    /// Sets the key with this expiry time; 0 means no expiry.
    Put(Key, u64),
    /// Removes the key's TTL.
    Persist(Key),
    Delete(Key),
    /// Marks the start of an epoch.
    Barrier(Epoch),
}

impl Entry {
    pub fn key(self) -> Option<Key> {
        match self {
            Self::Put(key, _) | Self::Persist(key) | Self::Delete(key) => Some(key),
            Self::Barrier(_) => None,
        }
    }
}

/// A node's stream, and the resulting keys with their expiry times.
#[derive(Clone, Debug, Default)]
pub struct Data {
    pub log: Vec<Entry>,
    pub keys: BTreeMap<Key, u64>,
    pub write_epoch: Epoch,
}

impl Data {
    pub fn push(&mut self, entry: Entry) {
        match entry {
            Entry::Put(key, until) => _ = self.keys.insert(key, until),
            Entry::Persist(key) => self.keys.get_mut(&key).into_iter().for_each(|until| *until = 0),
            Entry::Delete(key) => _ = self.keys.remove(&key),
            Entry::Barrier(epoch) => self.write_epoch = epoch,
        }
        self.log.push(entry);
    }

    /// Truncates the stream to `len` entries.
    pub fn cut(&mut self, len: usize) {
        if len < self.log.len() {
            let mut log = std::mem::take(&mut self.log);
            log.truncate(len);
            *self = Self::default();
            log.into_iter().for_each(|entry| self.push(entry));
        }
    }

    /// The keys of a slot.
    pub fn of_slot(&self, slot: Slot) -> impl Iterator<Item = Key> + '_ {
        self.keys.range(Key::all_of(slot)).map(|(key, _)| *key)
    }

    pub fn len(&self) -> usize {
        self.log.len()
    }
}
