//! The idempotent IDs that producers have recently used in `XADD ... IDMP`, by which a stream recognizes retries.
//!
//! As in Redis, the age of an idempotent ID follows from the timestamp in the ID of its entry.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use super::{StreamId, tree_bytes};

type Name = Arc<[u8]>;

/// Reference-counting overhead of a [`Name`], in bytes.
const NAME_BYTES: usize = 16;

/// Maximum number of expired IDs that one write frees, so that the first write after a pause stays fast.
const EXPIRED_PER_WRITE: usize = 64;

/// Which idempotent IDs a stream remembers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    pub seconds: u64,
    pub per_producer: u64,
}

impl Retention {
    pub const SECONDS: RangeInclusive<u64> = 1..=86_400;
    pub const PER_PRODUCER: RangeInclusive<u64> = 1..=10_000;

    fn has_expired(self, entry: StreamId, now: u64) -> bool {
        now.saturating_sub(entry.ms) / 1000 >= self.seconds
    }
}

impl Default for Retention {
    fn default() -> Self {
        Self { seconds: 100, per_producer: 100 }
    }
}

/// Totals over the lifetime of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub added: u64,
    pub duplicates: u64,
}

/// Identifies a message across retries.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    pub producer: &'a [u8],
    pub id: &'a [u8],
}

/// The idempotent IDs of one producer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Producer {
    entries: BTreeMap<Name, StreamId>,
    by_age: BTreeSet<(StreamId, Name)>,
    name_bytes: usize,
}

impl Producer {
    /// The idempotent IDs and their entries, oldest first.
    pub fn ids(&self) -> impl ExactSizeIterator<Item = (&[u8], StreamId)> {
        self.by_age.iter().map(|(entry, id)| (&**id, *entry))
    }

    fn oldest(&self) -> Option<StreamId> {
        self.by_age.first().map(|(entry, _)| *entry)
    }

    fn insert(&mut self, id: Name, entry: StreamId) {
        match self.entries.remove_entry(&id) {
            Some((id, earlier)) => _ = self.by_age.remove(&(earlier, id)),
            None => self.name_bytes += NAME_BYTES + id.len(),
        }
        self.entries.insert(Arc::clone(&id), entry);
        self.by_age.insert((entry, id));
    }

    fn remove_oldest(&mut self) {
        if let Some((_, id)) = self.by_age.pop_first() {
            self.entries.remove(&id);
            self.name_bytes -= NAME_BYTES + id.len();
        }
    }

    fn memory(&self, name: &[u8]) -> usize {
        let trees = 2 * tree_bytes(self.entries.len(), size_of::<(StreamId, Name)>());
        NAME_BYTES + name.len() + self.name_bytes + trees
    }
}

/// The deduplication state of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct Idempotence {
    pub totals: Totals,
    retention: Retention,
    /// Every producer has at least one ID.
    producers: BTreeMap<Name, Producer>,
    /// The oldest entry of each producer.
    by_age: BTreeSet<(StreamId, Name)>,
    len: usize,
    producer_bytes: usize,
}

impl Idempotence {
    pub fn retention(&self) -> Retention {
        self.retention
    }

    /// Sets the retention and, like Redis, forgets all IDs.
    pub fn reset(&mut self, retention: Retention) {
        *self = Self { retention, totals: self.totals, ..Self::default() };
    }

    /// The entry that was added for `message`, even if the ID has expired.
    pub fn entry(&self, message: Message<'_>) -> Option<StreamId> {
        self.producers.get(message.producer)?.entries.get(message.id).copied()
    }

    /// The entry that was added for `message`, unless the ID has expired.
    pub fn live_entry(&self, message: Message<'_>, now: u64) -> Option<StreamId> {
        self.entry(message).filter(|entry| !self.retention.has_expired(*entry, now))
    }

    /// Whether another ID of `producer` would raise the number of unexpired IDs above `limit`.
    pub fn is_full(&self, producer: &[u8], limit: usize, now: u64) -> bool {
        let grows = |producer: &Producer| (producer.entries.len() as u64) < self.retention.per_producer;
        self.len >= limit
            && self.next_expired(now).is_none()
            && self.producers.get(producer).is_none_or(grows)
    }

    /// Remembers a message. If its producer then has too many IDs, the oldest is forgotten.
    pub fn record(&mut self, message: Message<'_>, entry: StreamId) {
        let limit = self.retention.per_producer;
        self.totals.added = self.totals.added.saturating_add(1);
        self.change_producer(message.producer, |producer| {
            producer.insert(message.id.into(), entry);
            if producer.entries.len() as u64 > limit {
                producer.remove_oldest();
            }
        });
    }

    pub fn count_duplicate(&mut self) {
        self.totals.duplicates = self.totals.duplicates.saturating_add(1);
    }

    /// Frees a limited number of expired IDs.
    pub fn expire(&mut self, now: u64) {
        for _ in 0..EXPIRED_PER_WRITE {
            let Some(name) = self.next_expired(now).cloned() else { break };
            self.change_producer(&name, Producer::remove_oldest);
        }
    }

    fn next_expired(&self, now: u64) -> Option<&Name> {
        self.by_age.first().filter(|(entry, _)| self.retention.has_expired(*entry, now)).map(|(_, name)| name)
    }

    fn change_producer(&mut self, name: &[u8], change: impl FnOnce(&mut Producer)) {
        let (name, mut producer) =
            self.producers.remove_entry(name).unwrap_or_else(|| (name.into(), Producer::default()));
        if let Some(oldest) = producer.oldest() {
            self.by_age.remove(&(oldest, Arc::clone(&name)));
            self.len -= producer.entries.len();
            self.producer_bytes -= producer.memory(&name);
        }
        change(&mut producer);
        if let Some(oldest) = producer.oldest() {
            self.by_age.insert((oldest, Arc::clone(&name)));
            self.len += producer.entries.len();
            self.producer_bytes += producer.memory(&name);
            self.producers.insert(name, producer);
        }
    }

    pub fn producers(&self) -> impl ExactSizeIterator<Item = (&[u8], &Producer)> {
        self.producers.iter().map(|(name, producer)| (&**name, producer))
    }

    /// Iterates over the messages by producer and then by age, starting after the message `last`.
    pub fn messages_after<'a>(
        &'a self,
        last: Option<Message<'_>>,
    ) -> impl Iterator<Item = (Message<'a>, StreamId)> + use<'a> {
        let first = last.map_or(Bound::Unbounded, |last| Bound::Included(last.producer));
        let mut position = last.and_then(|last| Some((self.entry(last)?, Name::from(last.id))));
        self.producers.range::<[u8], _>((first, Bound::Unbounded)).flat_map(move |(producer, ids)| {
            let rest = (position.take().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
            ids.by_age.range(rest).map(|(entry, id)| (Message { producer, id }, *entry))
        })
    }

    /// The numbers of producers and of IDs that have not expired.
    pub fn live_counts(&self, now: u64) -> (usize, usize) {
        let has_expired = |(entry, _): &&(StreamId, Name)| self.retention.has_expired(*entry, now);
        let affected =
            self.by_age.iter().take_while(has_expired).filter_map(|(_, name)| self.producers.get(name));
        affected.fold((self.producers.len(), self.len), |(producers, ids), producer| {
            let expired = producer.by_age.iter().take_while(has_expired).count();
            (producers - usize::from(expired == producer.by_age.len()), ids - expired)
        })
    }

    /// The number of stored IDs, including expired ones.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn memory(&self) -> usize {
        let per_producer = size_of::<(Name, Producer)>() + size_of::<(StreamId, Name)>();
        size_of::<Self>() + tree_bytes(self.producers.len(), per_producer) + self.producer_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message<'a>(producer: &'a str, id: &'a str) -> Message<'a> {
        Message { producer: producer.as_bytes(), id: id.as_bytes() }
    }

    fn sample() -> Idempotence {
        let mut state = Idempotence::default();
        state.reset(Retention { seconds: 1, per_producer: 2 });
        for (ms, producer, id) in [(1, "p", "c"), (2, "q", "c"), (3, "p", "b"), (4, "p", "a")] {
            state.record(message(producer, id), StreamId { ms, seq: 0 });
        }
        state
    }

    #[test]
    fn ids_are_forgotten_by_count_and_by_age() {
        let mut state = sample();
        let found = |producer, now| state.live_entry(message(producer, "c"), now).map(|entry| entry.ms);
        assert_eq!([found("p", 5), found("q", 1001), found("q", 1002)], [None, Some(2), None]);
        assert_eq!([1001, 1003, 1004].map(|now| state.live_counts(now)), [(2, 3), (1, 1), (0, 0)]);
        state.record(message("p", "b"), StreamId { ms: 1003, seq: 0 });
        state.expire(1004);
        assert_eq!(state.len(), 1);
        state.expire(2003);
        assert_eq!(state.memory(), Idempotence::default().memory());
    }

    #[test]
    fn a_full_stream_accepts_only_ids_that_replace_others() {
        let state = sample();
        assert!(state.is_full(b"q", 3, 5) && state.is_full(b"new", 3, 5));
        assert!(!state.is_full(b"p", 3, 5) && !state.is_full(b"q", 4, 5) && !state.is_full(b"q", 3, 1002));
    }
}
