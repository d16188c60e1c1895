//! Finds the keys that a merge leaves out of date.
//!
//! A merge adds the sender's evicted writes to the receiver's context without delivering them, so no other site
//! will send them either. A cache must then evict its own version of those keys.

use std::collections::BTreeMap;

use crate::eviction::hash_of;
use crate::lifetime::{Lifetime, rank, written};
use crate::{Cause, Context, Dot, SlotCopy};

/// The writes that the receiver of a copy has missed, and that the sender may have evicted. They can include deletions,
/// whose tombstones look the same.
#[derive(Debug)]
pub struct SkippedWrites<'c> {
    copy: &'c SlotCopy<'c>,
    /// The latest write, by key hash.
    latest: BTreeMap<u32, Dot>,
}

impl<'c> SkippedWrites<'c> {
    /// `own` is the receiver's context before the merge. Returns `None` if the merge skips no known write.
    #[must_use]
    pub fn of(copy: &'c SlotCopy<'c>, own: &Context) -> Option<Self> {
        let is_skipped = |dot| {
            !own.covers(dot) && copy.absent.evicted.covers(dot) && copy.live.binary_search(&dot).is_err()
        };
        let mut latest = BTreeMap::new();
        for tombstone in copy.absent.tombstones.iter().filter(|it| is_skipped(it.dot())) {
            let dot = latest.entry(tombstone.key).or_default();
            *dot = tombstone.dot().max(*dot);
        }
        (!latest.is_empty()).then_some(Self { copy, latest })
    }

    /// Whether a skipped write may have changed the value or the TTL that a key has after the merge.
    #[must_use]
    pub fn affect(&self, db: usize, key: &[u8], lifetime: Lifetime<'_, '_, '_>) -> bool {
        let (hash, start) =
            (hash_of(db, key), lifetime.whole.winner().map_or_else(|| lifetime.start(), rank));
        let is_after = |cause: Cause, dot| self.latest.get(&cause.hash(hash)).is_some_and(|it| *it > dot);
        let last_ttl = lifetime.ttl_writes().map(|(atom, _)| written(atom)).max();
        // A rescue sends the whole key to the other sites again.
        let rewritten = lifetime.rescues().max().unwrap_or(start);
        is_after(Cause::Replaced, start)
            || is_after(Cause::Changed, rewritten)
            || is_after(Cause::TtlChanged, last_ttl.unwrap_or(start))
    }

    /// Whether a skipped write gave a TTL to a key that has no TTL write here. The sender must have had the same key and
    /// dropped it, so a hash collision can select only a key that the sender has evicted too.
    #[must_use]
    pub fn add_first_ttl(&self, db: usize, key: &[u8], lifetime: Lifetime<'_, '_, '_>) -> bool {
        let created = || lifetime.creations().map(|(dot, _)| dot).max();
        let base = lifetime.whole.winner().map(|atom| atom.dot).or_else(created);
        let ttl = self.latest.get(&Cause::TtlChanged.hash(hash_of(db, key)));
        lifetime.ttl_writes().next().is_none()
            && base.zip(ttl).is_some_and(|(base, ttl)| *ttl > base && self.copy.lacks(base))
    }
}
