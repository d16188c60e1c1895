//! The data of an active-active site: [`kv_crdt`]'s atoms beside the values that clients see.
//!
//! A client's command runs as on any node. Its row then says which atoms change ([`Site::write`]). All changes of data are [`Update`]s,
//! and [`apply`] is the one way in which replicas, files, the targets of moves and other sites take them in.

mod apply;
mod copy;
mod eviction;
mod key;
mod stored;
mod strings;
mod upkeep;
mod write;

use std::ops::Range;

pub use apply::{admit, apply, grows};
pub use copy::{Walk, copy, grows_by_merge, merge, purge};
pub use eviction::{forget_tombstones, may_have_lost, tombstones_memory};
use kv_core::slot::{Slot, SlotSet};
use kv_crdt::protocol::Conflict;
use kv_crdt::{Absent, Context, Origin, Update, Wire};

use crate::keyspace::{Keyspace, Layer};

/// How many conflicts a node remembers, and for how many milliseconds.
const MOST_CONFLICTS: usize = 1000;
const CONFLICTS_MS: u64 = 24 * 3600 * 1000;

/// What a master needs to write.
#[derive(Debug, Default)]
pub struct Site {
    /// The site that writes what does not merge, unless that is this one.
    pub primary: Option<String>,
    /// The site has not been told yet which one that is, and so must not take itself for it.
    pub awaits_primary: bool,
    /// Some slots have not [caught up](Update::CaughtUp). A new list there would replace the one that the other sites have.
    pub awaits_peers: bool,
    /// Up to which Unix time it has the writes of all other sites, or has given up waiting for them.
    pub heard_ms: u64,
    /// What was written. It is applied already; the caller adds it to the stream, and clears it.
    pub written: Updates,
    resets: upkeep::Cursor,
    expiries: upkeep::Cursor,
}

/// Encoded updates, each with its key.
#[derive(Debug, Default)]
pub struct Updates {
    bytes: Vec<u8>,
    ranges: Vec<(Range<usize>, Range<usize>)>,
}

impl Updates {
    /// Adds an update, and returns its bytes.
    #[inline]
    fn push(&mut self, key: &[u8], write: impl FnOnce(&mut Vec<u8>)) -> &[u8] {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        write(&mut self.bytes);
        self.ranges.push((start..start + key.len(), start + key.len()..self.bytes.len()));
        self.bytes.get(start + key.len()..).unwrap_or_default()
    }

    /// Adds the updates with which the move of a slot begins. Also an empty slot knows what was removed.
    pub fn push_slot(&mut self, keyspace: &Keyspace, slot: Slot) {
        self.push(b"", |out| Update::Absent(slot, absent(keyspace, slot, &Context::default())).write(out));
        self.push(b"", |out| Update::Context(slot, context(keyspace, slot)).write(out));
        let has_caught_up = keyspace.active().is_some_and(|active| active.caught_up.contains(slot));
        self.push(b"", |out| Update::CaughtUp(slot, slot, has_caught_up).write(out));
    }

    /// Adds the updates by which these slots have [caught up](Update::CaughtUp).
    pub fn push_caught_up(&mut self, slots: &SlotSet) {
        for range in slots.ranges() {
            self.push(b"", |out| Update::CaughtUp(range.first, range.last, true).write(out));
        }
    }

    /// The key and the bytes of each.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let part = |range: &Range<usize>| self.bytes.get(range.clone()).unwrap_or_default();
        self.ranges.iter().map(move |(key, update)| (part(key), part(update)))
    }

    /// How many there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Removes all. The memory is kept unless it is much.
    #[inline]
    pub fn clear(&mut self) {
        const KEPT: usize = 64 * 1024;
        if self.bytes.capacity() > KEPT {
            *self = Self::default();
        }
        self.bytes.clear();
        self.ranges.clear();
    }
}

/// The context of a slot.
#[must_use]
pub fn context(keyspace: &Keyspace, slot: Slot) -> Context {
    keyspace.active().and_then(|active| active.context(slot)).cloned().unwrap_or_default()
}

fn absent(keyspace: &Keyspace, slot: Slot, since: &Context) -> Absent {
    keyspace.active().and_then(|active| active.absent(slot)).map(|it| it.since(since)).unwrap_or_default()
}

/// Whether all these slots have [caught up](Update::CaughtUp).
#[must_use]
pub fn have_caught_up(keyspace: &Keyspace, slots: &SlotSet) -> bool {
    keyspace.active().is_some_and(|active| active.caught_up.is_superset(slots))
}

/// The origin of this node's writes; `None` until it writes.
#[must_use]
pub fn origin(keyspace: &Keyspace) -> Option<Origin> {
    keyspace.active()?.origin
}

/// The recent conflicts, the latest first.
pub fn conflicts(keyspace: &Keyspace, now: u64) -> impl Iterator<Item = &Conflict> {
    let all = keyspace.active().into_iter().flat_map(|active| active.conflicts.iter().rev());
    all.filter(move |conflict| now.saturating_sub(conflict.time_ms) < CONFLICTS_MS)
}

/// How many conflicts there were since the data was loaded.
#[must_use]
pub fn conflicts_total(keyspace: &Keyspace) -> u64 {
    keyspace.active().map_or(0, |active| active.conflicts_total)
}

/// The bytes that the records of removed increments take.
#[must_use]
pub fn resets_memory(keyspace: &Keyspace) -> usize {
    keyspace.layer_memory(Layer::Resets)
}

/// About the bytes that the atoms of a key take outside of its entry.
#[must_use]
pub fn hidden_memory(keyspace: &Keyspace, db: usize, key: &[u8]) -> usize {
    let entries =
        Layer::ALL.into_iter().skip(1).filter_map(|layer| stored::Name { db, key }.entry(keyspace, layer));
    entries.map(|entry| key.len() + entry.value.memory()).sum()
}

/// Whether a slot has atoms that are not in the entry of a key.
#[must_use]
pub fn has_hidden(keyspace: &Keyspace, slot: Slot) -> bool {
    (keyspace.databases()..keyspace.stored_databases()).any(|db| keyspace.slot_len(db, slot) > 0)
}
