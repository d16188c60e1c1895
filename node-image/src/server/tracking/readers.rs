//! Tracks which clients have read each key and may therefore have cached it.

use std::collections::BTreeMap;
use std::ops::Bound;

/// Number of key name bytes that count as one additional key, so that the key limit also bounds memory usage.
const BYTES_OF_A_KEY: usize = 1024;

/// Reader IDs for each key. A tree grows without rehashing pauses and allows round-robin eviction.
#[derive(Debug, Default)]
pub(super) struct Readers {
    /// The IDs are sorted. Some may belong to disconnected clients.
    keys: BTreeMap<Box<[u8]>, Vec<u64>>,
    items: usize,
    weight: usize,
    name_bytes: usize,
    /// The most recently evicted key.
    hand: Box<[u8]>,
}

fn weight(key: &[u8]) -> usize {
    1 + key.len() / BYTES_OF_A_KEY
}

impl Readers {
    /// The number of keys.
    pub(super) fn keys(&self) -> usize {
        self.keys.len()
    }

    /// The approximate memory of the table in bytes.
    pub(super) fn memory(&self) -> usize {
        const PER_KEY: usize = 112;
        self.name_bytes + self.keys.len() * PER_KEY + self.items * 2 * size_of::<u64>()
    }

    /// Total number of readers across all keys.
    pub(super) fn items(&self) -> usize {
        self.items
    }

    /// Adds a reader. Before a key's list is reallocated, IDs for which `exists` is false are pruned.
    pub(super) fn add(&mut self, key: &[u8], id: u64, exists: impl Fn(u64) -> bool) {
        let Some(ids) = self.keys.get_mut(key) else {
            self.keys.insert(key.into(), vec![id]);
            self.items += 1;
            self.weight += weight(key);
            self.name_bytes += key.len();
            return;
        };
        if ids.binary_search(&id).is_ok() {
            return;
        }
        self.items -= ids.len();
        if ids.len() == ids.capacity() {
            ids.retain(|id| exists(*id));
        }
        ids.insert(ids.partition_point(|other| *other < id), id);
        self.items += ids.len();
    }

    /// Removes a key, and returns its readers.
    pub(super) fn take(&mut self, key: &[u8]) -> Vec<u64> {
        let Some(ids) = self.keys.remove(key) else { return Vec::new() };
        self.items -= ids.len();
        self.weight -= weight(key);
        self.name_bytes -= key.len();
        ids
    }

    /// Whether there are more than `max` keys; 0 means no limit.
    pub(super) fn exceed(&self, max: usize) -> bool {
        max > 0 && self.weight > max
    }

    /// The next key to evict, cycling through the keys in name order.
    pub(super) fn next_in_turn(&mut self) -> Option<Box<[u8]>> {
        let mut later = self.keys.range::<[u8], _>((Bound::Excluded(&*self.hand), Bound::Unbounded));
        let (key, _) = later.next().or_else(|| self.keys.first_key_value())?;
        self.hand = key.get(..BYTES_OF_A_KEY).unwrap_or(key).into();
        Some(key.clone())
    }

    /// The keys for which `wanted` is true.
    pub(super) fn keys_where(&self, wanted: impl Fn(&[u8]) -> bool) -> Vec<Box<[u8]>> {
        self.keys.keys().filter(|key| wanted(key)).cloned().collect()
    }

    /// Removes all keys. A large table is freed on a separate thread.
    pub(super) fn clear(&mut self) {
        const MANY: usize = 10_000;
        let old = std::mem::take(self);
        if old.keys() > MANY {
            // If the thread cannot be spawned, the closure and the keys are dropped here.
            let _ = std::thread::Builder::new().name("kv-lazy-free".into()).spawn(move || drop(old));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_that_have_gone_do_not_pile_up() {
        let mut readers = Readers::default();
        (1..1000).for_each(|id| readers.add(b"key", id, |other| other == 1));
        assert!(readers.items() < 10);
        let ids = readers.take(b"key");
        assert!(ids.contains(&1) && ids.contains(&999));
        assert_eq!((readers.keys(), readers.items()), (0, 0));
    }

    #[test]
    fn a_long_name_counts_as_several_keys() {
        let mut readers = Readers::default();
        readers.add(&[0; 10 * BYTES_OF_A_KEY], 1, |_| true);
        assert!(readers.exceed(10) && !readers.exceed(11) && !readers.exceed(0));
    }
}
