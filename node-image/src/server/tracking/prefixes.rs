//! Broadcast tracking (`BCAST`): the clients registered for each key prefix, and their pending invalidations.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use smallvec::SmallVec;

/// Changed keys, each with the id of the client that changed it. `None` stands for several clients, or for the node.
pub(super) type Written = BTreeMap<Box<[u8]>, Option<u64>>;

/// The listeners of each prefix.
#[derive(Debug, Default)]
pub(super) struct Prefixes {
    /// Sorted client IDs for each prefix.
    listeners: BTreeMap<Arc<[u8]>, SmallVec<[u64; 2]>>,
    written: BTreeMap<Arc<[u8]>, Written>,
}

impl Prefixes {
    /// The number of prefixes.
    pub(super) fn len(&self) -> usize {
        self.listeners.len()
    }

    /// Adds a listener. Returns the interned prefix, which all its listeners share.
    pub(super) fn add(&mut self, prefix: Arc<[u8]>, id: u64) -> Arc<[u8]> {
        let entry = self.listeners.entry(prefix);
        let shared = Arc::clone(entry.key());
        let ids = entry.or_default();
        if let Err(place) = ids.binary_search(&id) {
            ids.insert(place, id);
        }
        shared
    }

    pub(super) fn remove(&mut self, prefix: &[u8], id: u64) {
        if let Some(ids) = self.listeners.get_mut(prefix)
            && let Ok(place) = ids.binary_search(&id)
        {
            ids.remove(place);
            if ids.is_empty() {
                self.listeners.remove(prefix);
            }
        }
    }

    /// Records a changed key under every matching prefix.
    pub(super) fn note(&mut self, key: &[u8], by: Option<u64>) {
        // Invariant: every remaining match is a prefix of `rest`.
        let mut rest = Some(key);
        while let Some(end) = rest
            && let Some((prefix, _)) =
                self.listeners.range::<[u8], _>((Bound::Unbounded, Bound::Included(end))).next_back()
        {
            let common = prefix.iter().zip(key).take_while(|(a, b)| a == b).count();
            if common < prefix.len() {
                rest = key.get(..common);
                continue;
            }
            let writer = self.written.entry(Arc::clone(prefix)).or_default().entry(key.into()).or_insert(by);
            *writer = writer.filter(|_| *writer == by);
            rest = common.checked_sub(1).and_then(|shorter| key.get(..shorter));
        }
    }

    /// Takes the keys recorded since the last call, grouped by prefix and paired with that prefix's
    /// listeners.
    pub(super) fn take_written(&mut self) -> Vec<(Written, Vec<u64>)> {
        let listeners = |prefix: &[u8]| self.listeners.get(prefix).into_iter().flatten().copied().collect();
        let written = std::mem::take(&mut self.written);
        written.into_iter().map(|(prefix, keys)| (keys, listeners(&prefix))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_reaches_the_listeners_of_all_its_prefixes_and_no_others() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut word = || -> Arc<[u8]> { (0..random.usize(..5)).map(|_| random.u8(..3)).collect() };
        for _ in 0..500 {
            let (all, key) = ((0..12).map(|id| (id, word())).collect::<Vec<_>>(), word());
            let mut prefixes = Prefixes::default();
            all.iter().for_each(|(id, prefix)| drop(prefixes.add(Arc::clone(prefix), *id)));
            prefixes.note(&key, None);
            let mut notified: Vec<u64> =
                prefixes.take_written().into_iter().flat_map(|(_, ids)| ids).collect();
            notified.sort_unstable();
            let expected = all.iter().filter(|(_, prefix)| key.starts_with(prefix)).map(|(id, _)| *id);
            assert_eq!(notified, expected.collect::<Vec<_>>());
        }
    }
}
