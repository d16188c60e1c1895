//! Data storage for an active-active site, which keeps [`kv_crdt`] atoms alongside the client-visible values.
//!
//! A client command runs as it would on any node. Its command table entry then determines which CRDT entries (*atoms*)
//! change ([`Site::write`]). Every data change is expressed as an [`Update`]. Replication, file loading, slot migration
//! and other sites all process updates through [`apply`].

mod apply;
mod arrivals;
mod conversion;
mod copy;
mod deferred;
mod eviction;
mod expiry;
mod flush;
mod incoming;
mod join;
mod key;
mod large;
mod migration;
mod receiver;
mod records;
mod remainder;
mod removal;
mod removed;
mod rescue;
mod retirement;
mod sender;
mod staging;
mod stored;
mod strings;
mod upkeep;
mod write;

use std::ops::Range;

pub use apply::{admit, apply, grows};
pub use copy::{Walk, copy, grows_by_merge, merge, purge};
pub use eviction::{forget_tombstones, may_have_lost, tombstones_memory};
use kv_crdt::chunk::pending_update;
use kv_crdt::floor::Prefix;
use kv_crdt::protocol::Conflict;
use kv_crdt::{Absent, Context, Origin, Update, Wire};
use kv_types::slot::{Slot, SlotSet};
#[doc(hidden)]
pub use {
    conversion::is_converting, copy::copy_size, migration::Migration, receiver::Receiver, sender::Sender,
};
#[doc(hidden)]
pub use {
    expiry::TOLERATED_SKEW_MS, flush::flushed_by, incoming::Target, incoming::receive, incoming::receive_copy,
};

use crate::command::CommandError;
use crate::keyspace::{Keyspace, Layer, Policy};

/// Maximum number of conflicts that a node retains, and their retention time in milliseconds.
const MAX_CONFLICTS: usize = 1000;
const CONFLICTS_MS: u64 = 24 * 3600 * 1000;

/// The state that a master needs to process writes.
#[derive(Debug, Default)]
pub struct Site {
    /// The primary site, which accepts non-mergeable writes. `None` if the local site is the primary.
    pub primary: Option<String>,
    /// Whether the primary site is still unknown. Until it is known, this site must not act as the primary.
    pub awaits_primary: bool,
    /// Whether some slots have not [caught up](Update::CaughtUp). A list created in such a slot would
    /// overwrite the list at the other sites.
    pub awaits_peers: bool,
    /// The Unix time up to which this site has received the writes of all other sites, or has stopped waiting
    /// for them.
    pub heard_ms: u64,
    /// Like [`Site::heard_ms`], but does not advance while a site is unreachable.
    #[doc(hidden)]
    pub received_ms: u64,
    /// Updates that have been applied locally. The caller appends them to the replication stream and then
    /// clears them.
    pub written: Updates,
    /// The [ID](kv_crdt::lifetime::site_id) of this site.
    #[doc(hidden)]
    pub id: u32,
    /// The prefix for a new writer ID, which allows retiring that ID later. A prefix leaves only 16 random bits, so set it only
    /// if the slots list the IDs that are already in use.
    #[doc(hidden)]
    pub prefix: Option<Prefix>,
    #[doc(hidden)]
    pub policy: Option<Policy>,
    /// Whether some peer may have no eviction policy.
    #[doc(hidden)]
    pub has_lossless_peer: bool,
    /// How long expired keys stay hidden before they are removed, because this site's clock is ahead.
    #[doc(hidden)]
    pub expiry_delay_ms: u64,
    /// Whether some site may not have received this site's earlier expirations yet.
    #[doc(hidden)]
    pub is_catching_up: bool,
    /// The Unix time of the last merge that needed tombstones which its sender had purged.
    #[doc(hidden)]
    pub uncertain_merge_ms: Option<u64>,
    conversion: conversion::Conversion,
    rescues: Vec<rescue::Job>,
    resets: upkeep::Cursor,
    expiries: upkeep::Cursor,
    /// For whole values and for elements.
    losers: [upkeep::Cursor; 2],
    removed: Option<removed::Cursor>,
    next_to_retire: Slot,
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

    /// Appends the updates that start a slot migration. Even an empty slot needs them, because its version vector
    /// records removals.
    pub fn push_slot(&mut self, keyspace: &Keyspace, slot: Slot) {
        self.push(b"", |out| Update::Absent(slot, absent(keyspace, slot, &Context::default())).write(out));
        self.push(b"", |out| Update::Context(slot, context(keyspace, slot)).write(out));
        if let Some(pending) = Some(pending(keyspace, slot)).filter(|pending| !pending.is_empty()) {
            self.push(b"", |out| out.extend(pending_update(slot, &pending)));
        }
        let has_caught_up = keyspace.active().is_some_and(|active| active.caught_up.contains(slot));
        self.push(b"", |out| Update::CaughtUp(slot, slot, has_caught_up).write(out));
    }

    /// Appends the updates that mark `slots` as [caught up](Update::CaughtUp).
    pub fn push_caught_up(&mut self, slots: &SlotSet) {
        for range in slots.ranges() {
            self.push(b"", |out| Update::CaughtUp(range.first, range.last, true).write(out));
        }
    }

    /// Iterates over the key and the encoded bytes of each update.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let part = |range: &Range<usize>| self.bytes.get(range.clone()).unwrap_or_default();
        self.ranges.iter().map(move |(key, update)| (part(key), part(update)))
    }

    /// The number of updates.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Whether there are no updates.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Removes all updates. Keeps the allocation unless it is large.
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

/// Returns a slot's version vector, which summarizes the writes that the slot has received.
#[must_use]
pub fn context(keyspace: &Keyspace, slot: Slot) -> Context {
    keyspace.active().and_then(|active| active.context(slot)).cloned().unwrap_or_default()
}

/// Whether all sites run a release that understands [notes](kv_crdt::note) and [records](kv_crdt::lifetime). Until
/// then, this site writes, expires and evicts as the earlier releases do.
#[doc(hidden)]
#[inline]
#[must_use]
pub fn is_upgraded(keyspace: &Keyspace) -> bool {
    keyspace.active().is_some_and(|active| active.is_upgraded)
}

fn pending(keyspace: &Keyspace, slot: Slot) -> Context {
    keyspace.active().and_then(|active| active.pending.get(&slot)).cloned().unwrap_or_default()
}

/// The slots with a chunked merge that is in progress or was interrupted.
#[doc(hidden)]
#[must_use]
pub fn unfinished_merges(keyspace: &Keyspace) -> SlotSet {
    let Some(active) = keyspace.active() else { return SlotSet::default() };
    let staged = (0..keyspace.databases())
        .filter_map(|db| keyspace.next_occupied_slot(keyspace.stored(Layer::Staged, db), 0));
    active.pending.keys().copied().chain(staged).collect()
}

/// The error for a message that does not continue a merge in progress.
#[doc(hidden)]
#[must_use]
pub fn interrupted() -> CommandError {
    CommandError::text("STALE the merge was interrupted and will start again")
}

fn absent(keyspace: &Keyspace, slot: Slot, since: &Context) -> Absent {
    keyspace.active().and_then(|active| active.absent(slot)).map(|it| it.since(since)).unwrap_or_default()
}

/// Whether all these slots have [caught up](Update::CaughtUp).
#[must_use]
pub fn have_caught_up(keyspace: &Keyspace, slots: &SlotSet) -> bool {
    keyspace.active().is_some_and(|active| active.caught_up.is_superset(slots))
}

/// The writer ID that this node puts on its writes, or `None` before its first write.
#[must_use]
pub fn origin(keyspace: &Keyspace) -> Option<Origin> {
    keyspace.active()?.origin
}

/// Sets this node's writer ID, and returns the previous one. The keyspace must have all writes that were made with the
/// new ID, and no other node may use that ID again.
#[doc(hidden)]
pub fn replace_origin(keyspace: &mut Keyspace, origin: Option<Origin>) -> Option<Origin> {
    keyspace.active()?;
    std::mem::replace(&mut keyspace.active_mut().origin, origin)
}

/// Memory used by the slots' metadata other than tombstones, in bytes. It grows with the number of writer IDs
/// that have not been retired.
#[doc(hidden)]
#[must_use]
pub fn slots_memory(keyspace: &Keyspace) -> usize {
    keyspace.active().map_or(0, |active| active.memory().saturating_sub(active.tombstones_memory()))
}

/// The recent conflicts, newest first.
pub fn conflicts(keyspace: &Keyspace, now: u64) -> impl Iterator<Item = &Conflict> {
    let all = keyspace.active().into_iter().flat_map(|active| active.conflicts.iter().rev());
    all.filter(move |conflict| now.saturating_sub(conflict.time_ms) < CONFLICTS_MS)
}

/// The number of conflicts since the data was loaded.
#[must_use]
pub fn conflicts_total(keyspace: &Keyspace) -> u64 {
    keyspace.active().map_or(0, |active| active.conflicts_total)
}

/// Memory used by reset records, which track removed increments, in bytes.
#[must_use]
pub fn resets_memory(keyspace: &Keyspace) -> usize {
    keyspace.layer_memory(Layer::Resets)
}

/// Approximate number of bytes that a key's CRDT state uses outside the key's entry.
#[must_use]
pub fn hidden_memory(keyspace: &Keyspace, db: usize, key: &[u8]) -> usize {
    let entries =
        Layer::ALL.into_iter().skip(1).filter_map(|layer| stored::Name { db, key }.entry(keyspace, layer));
    entries.map(|entry| key.len() + entry.value.memory()).sum()
}

/// Whether the hidden databases contain any CRDT state for a slot.
#[must_use]
pub fn has_hidden(keyspace: &Keyspace, slot: Slot) -> bool {
    (keyspace.databases()..keyspace.stored_databases()).any(|db| keyspace.slot_len(db, slot) > 0)
}
