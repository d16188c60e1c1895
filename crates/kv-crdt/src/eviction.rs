//! Eviction, which drops atoms at one site without removing them at the others.
//!
//! An evicted atom looks like a removed one: it is missing although the context contains its dot. Recording
//! each one permanently would use up the memory that eviction is meant to free, so a slot summarizes them in
//! a context instead. This leads to two rules:
//!
//! - A write that replaces or deletes a key [clears](crate::Clear) that context, since the key may have been
//!   evicted.
//! - A [`Merge`] keeps atoms that the sender may have evicted, unless the receiver has missed a later write
//!   to that key. For each such write, the sender has either the value or a [`Tombstone`]. If the sender has
//!   purged a tombstone that the receiver missed, that write could have been to any key. A receiver with an
//!   eviction policy then evicts whatever the sender has evicted, because a cache may lose a key but must not
//!   keep a deleted one. A receiver without a policy keeps its keys.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use crate::lifetime::{Record, rank};
use crate::{Amount, Atom, Change, Content, Context, Delta, Dot, Kind, Origin, Register, SlotCopy};

/// A slot's metadata about evicted and removed atoms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Absent {
    /// Covers the dots of all evicted atoms, including those missing from a merge because the sender had
    /// evicted them.
    pub evicted: Context,
    /// Covers the dots of all purged tombstones.
    pub forgotten: Context,
    /// The remaining tombstones, in the order in which they were added.
    pub tombstones: Vec<Tombstone>,
}

/// The dot of a [removal](Delta::is_removal) or an evicted atom, and a hash of its key. The fields are
/// flattened to fit in 16 bytes; embedding a [`Dot`] would take 24.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tombstone {
    /// Includes the [`MINOR`] flag.
    time: u64,
    origin: Origin,
    pub(crate) key: u32,
}

/// Searching more of a slot's tombstones for each key that arrives would take too long.
const MAX_SEARCHED: usize = 4096;

/// Marks a tombstone that is purged before the others. The flag is not encoded.
const MINOR: u64 = 1 << 63;

/// An [age](Absent::add_age) of this many milliseconds stands for any greater one.
const OLDEST_MS: u32 = u32::MAX / 2;

/// What a tombstone records. The cause is part of the key hash, so earlier releases see only the first two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A client deleted or replaced the key.
    Deleted,
    /// A whole value was evicted, which may have replaced an older one.
    Replaced,
    /// This write changed a collection or counter that was then evicted, or set a value that then expired.
    Changed,
    /// This write set a value or a TTL, which has since expired.
    Outdated,
    /// This write removed the key because it had expired.
    Expired,
    /// This write removed all elements that its site had received, but did not delete the key.
    Emptied,
    /// This write gave an expiry time to a key that was then evicted.
    TtlChanged,
    /// This write removed some elements of a collection. A site that has evicted the collection has no other trace of it.
    Shrunk,
}

impl Cause {
    pub(crate) const fn hash(self, key: u32) -> u32 {
        match self {
            Self::Deleted | Self::Replaced => key,
            Self::Changed => key ^ 0x5555_5555,
            Self::Outdated => key ^ 0x0f0f_0f0f,
            Self::Expired => key ^ 0x3333_3333,
            Self::Emptied => key ^ 0x00ff_00ff,
            Self::TtlChanged => key ^ 0x0000_ffff,
            Self::Shrunk => key ^ 0x6969_6969,
        }
    }
}

/// The key hash of the tombstone for flushing one database, or all of them.
fn flush_hash(db: Option<usize>) -> u32 {
    u32::MAX.wrapping_sub(db.map_or(0, |db| (db as u32).wrapping_add(1)))
}

/// The key hashes of all tombstones that concern a key.
pub(crate) fn hashes_of(db: usize, key: &[u8]) -> [u32; 9] {
    let key = hash_of(db, key);
    let [changed, outdated, expired, emptied, ttl, shrunk] =
        [Cause::Changed, Cause::Outdated, Cause::Expired, Cause::Emptied, Cause::TtlChanged, Cause::Shrunk]
            .map(|it| it.hash(key));
    [key, changed, outdated, expired, emptied, ttl, shrunk, flush_hash(Some(db)), flush_hash(None)]
}

impl Tombstone {
    /// Sorts tombstones in the order in which they are purged when memory is short: evictions and expirations,
    /// then deletions, then flushes.
    #[doc(hidden)]
    #[must_use]
    pub fn priority(self) -> (u8, Dot) {
        (if self.time >= MINOR { 0 } else { 1 + u8::from(self.is_flush()) }, self.dot())
    }

    /// Whether the tombstone may stand for a client's deletion or flush.
    #[doc(hidden)]
    #[must_use]
    pub fn is_deletion(self) -> bool {
        self.time < MINOR
    }

    /// Whether the tombstone stands for a flush. About one key in four million has a hash that looks the same.
    #[doc(hidden)]
    #[must_use]
    pub fn is_flush(self) -> bool {
        self.key >= flush_hash(Some(1024))
    }

    pub(crate) const fn new(Dot { time, origin }: Dot, key: u32) -> Self {
        Self { time, origin, key }
    }

    /// The dot of the write that the tombstone represents.
    #[must_use]
    pub const fn dot(self) -> Dot {
        Dot { time: self.time & !MINOR, origin: self.origin }
    }
}

/// FNV-1a, which gives the same result at all sites. A collision can at worst cause an unnecessary eviction.
pub(crate) fn hash_of(db: usize, key: &[u8]) -> u32 {
    key.iter().fold(0x811c_9dc5 ^ db as u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

impl Absent {
    /// Adds the metadata returned by a [`Merge`].
    pub fn extend(&mut self, more: &Self) {
        self.evicted.join(&more.evicted);
        self.forgotten.join(&more.forgotten);
        more.tombstones.iter().filter(|it| it.is_flush()).for_each(|it| self.drop_earlier_flushes(*it));
        self.reserve(more.tombstones.len());
        self.tombstones.extend(&more.tombstones);
    }

    /// Grows the capacity by an eighth, since doubling could waste as much memory as the whole tombstone
    /// budget.
    fn reserve(&mut self, more: usize) {
        if self.tombstones.capacity() - self.tombstones.len() < more {
            self.tombstones.reserve_exact(more + self.tombstones.len() / 8);
        }
    }

    /// Records a write to `key` that left no value at this site.
    pub fn add_tombstone(&mut self, dot: Dot, db: usize, key: &[u8]) {
        self.reserve(1);
        self.tombstones.push(Tombstone::new(dot, hash_of(db, key)));
    }

    /// Like [`Absent::add_tombstone`], for any cause.
    #[doc(hidden)]
    pub fn add_cause(&mut self, cause: Cause, dot: Dot, db: usize, key: &[u8]) {
        let time = dot.time | if cause == Cause::Deleted { 0 } else { MINOR };
        self.reserve(1);
        self.tombstones.push(Tombstone::new(Dot { time, ..dot }, cause.hash(hash_of(db, key))));
    }

    /// Records a [`Cause::Shrunk`] write. It replaces a recent tombstone for the same key and writer, so that a busy queue does not
    /// displace the other tombstones.
    #[doc(hidden)]
    pub fn add_shrinking(&mut self, dot: Dot, db: usize, key: &[u8]) {
        const RECENT: usize = 32;
        let same = (Cause::Shrunk.hash(hash_of(db, key)), dot.origin);
        let mut recent = self.tombstones.iter().enumerate().rev().take(RECENT);
        if let Some((index, _)) = recent.find(|(_, it)| (it.key, it.origin) == same && it.dot() < dot) {
            self.tombstones.remove(index);
        }
        self.add_cause(Cause::Shrunk, dot, db, key);
    }

    /// Records since when the collection that the write `dot` has emptied had existed. The age is stored in place of the key
    /// hash, in a second tombstone with that dot.
    #[doc(hidden)]
    pub fn add_age(&mut self, dot: Dot, since: u64) {
        let age = dot.unix_ms().saturating_sub(Dot { time: since, ..dot }.unix_ms()).min(OLDEST_MS.into());
        self.reserve(1);
        self.tombstones.push(Tombstone::new(Dot { time: dot.time | MINOR, ..dot }, age as u32));
    }

    /// Whether a value of `key` that is later than `dot` may have been evicted.
    #[doc(hidden)]
    #[must_use]
    pub fn may_have_evicted_after(&self, dot: Dot, db: usize, key: &[u8]) -> bool {
        let (is_later, key) =
            (|context: &Context| context.last_dots().iter().any(|it| *it > dot), hash_of(db, key));
        is_later(&self.evicted)
            && (is_later(&self.forgotten)
                || self.tombstones.len() > MAX_SEARCHED
                || self.tombstones.iter().any(|it| it.key == key && it.dot() > dot))
    }

    /// Whether `key` is known to have been deleted or emptied, and not evicted since.
    #[doc(hidden)]
    #[must_use]
    pub fn was_deleted_last(&self, db: usize, key: &[u8]) -> bool {
        let (key, recent) = (hash_of(db, key), self.tombstones.iter().rev().take(MAX_SEARCHED));
        let (changed, emptied) = (Cause::Changed.hash(key), Cause::Emptied.hash(key));
        let mut of_key = recent.filter(|it| [key, changed, emptied].contains(&it.key)).peekable();
        // The evicted writes can be older than a concurrent deletion, so their dots do not say which came last.
        if of_key.peek().is_some_and(|it| it.key == changed) {
            return false;
        }
        let last = of_key.max_by_key(|it| it.dot());
        last.filter(|it| it.dot().time >= self.forgotten.latest())
            .is_some_and(|it| (it.is_deletion() && it.key == key) || it.key == emptied)
    }

    /// The hybrid time at which `key` was removed because it had expired, if no client has deleted it since.
    #[doc(hidden)]
    #[must_use]
    pub fn expired_last(&self, db: usize, key: &[u8]) -> Option<u64> {
        let (key, recent) = (hash_of(db, key), self.tombstones.iter().rev().take(MAX_SEARCHED));
        let of_key = recent.filter(|it| it.key == key || it.key == Cause::Expired.hash(key));
        of_key.max_by_key(|it| it.dot()).filter(|it| it.key != key).map(|it| it.dot().time)
    }

    /// Whether `key` has expired at some site after this hybrid time, and has not been deleted or flushed since that time.
    #[doc(hidden)]
    #[must_use]
    pub fn has_expired_after(&self, time: u64, db: usize, key: &[u8]) -> bool {
        let [deleted, _, _, expired, .., flushed, all_flushed] = hashes_of(db, key);
        let later = || self.tombstones.iter().rev().take(MAX_SEARCHED).filter(|it| it.dot().time > time);
        later().any(|it| it.key == expired)
            && !later().any(|it| [deleted, flushed, all_flushed].contains(&it.key))
    }

    /// Why `key` was missing at this hybrid time, if it had been expired or evicted and so may have been alive at another
    /// site. The result is [`Cause::Changed`] if the key may ever have been evicted.
    #[doc(hidden)]
    #[must_use]
    pub fn dropped_before(&self, time: u64, db: usize, key: &[u8]) -> Option<Cause> {
        let ([deleted, changed, _, expired, ..], recent) = (hashes_of(db, key), self.tombstones.iter().rev());
        let of_key = recent.take(MAX_SEARCHED).filter(|it| [deleted, changed, expired].contains(&it.key));
        let last = of_key.clone().filter(|it| it.dot().time < time).max_by_key(|it| it.dot())?;
        let may_be_evicted =
            last.dot().time <= self.forgotten.latest() || of_key.into_iter().any(|it| it.key == changed);
        (last.key != deleted).then_some(if may_be_evicted { Cause::Changed } else { Cause::Expired })
    }

    /// The hybrid time up to which a search may miss a key's tombstone, because it was purged or there are too many.
    #[doc(hidden)]
    #[must_use]
    pub fn unsearched_until(&self) -> u64 {
        let skipped = self.tombstones.iter().nth_back(MAX_SEARCHED);
        self.forgotten.latest().max(skipped.map_or(0, |it| it.dot().time))
    }

    /// Records a flush of one database, or all of them.
    #[doc(hidden)]
    pub fn add_flush(&mut self, dot: Dot, db: Option<usize>) {
        let flush = Tombstone::new(dot, flush_hash(db));
        self.drop_earlier_flushes(flush);
        self.reserve(1);
        self.tombstones.push(flush);
    }

    /// A site that has seen `flush` may still have missed an earlier flush by another writer, so a few of those stay.
    fn drop_earlier_flushes(&mut self, flush: Tombstone) {
        const KEPT: usize = 3;
        self.tombstones
            .retain(|it| (it.key, it.origin) != (flush.key, flush.origin) || it.dot() > flush.dot());
        let mut others: Vec<_> =
            self.tombstones.iter().filter(|it| it.key == flush.key).map(|it| it.dot()).collect();
        others.sort_unstable();
        if let Some(&last) = others.iter().nth_back(KEPT) {
            self.forget_where(|it| it.key == flush.key && it.dot() <= last);
        }
    }

    /// Records that these atoms of `key` were evicted.
    pub fn add_eviction(&mut self, atoms: &Context, db: usize, key: &[u8]) {
        self.evicted.join(atoms);
        atoms.last_dots().iter().for_each(|dot| self.add_tombstone(*dot, db, key));
    }

    /// Purges old tombstones. This is safe on any node at any time.
    pub fn forget(&mut self, is_old: impl Fn(Dot) -> bool) {
        self.forget_where(|it| is_old(it.dot()));
    }

    #[doc(hidden)]
    pub fn forget_where(&mut self, is_old: impl Fn(Tombstone) -> bool) {
        for tombstone in self.tombstones.extract_if(.., |it| is_old(*it)) {
            self.forgotten.add(tombstone.dot());
        }
        self.tombstones.shrink_to(self.tombstones.len() + self.tombstones.len() / 8);
    }

    /// The subset needed by a slot with the context `seen`. That slot has its own values or tombstones for
    /// the writes that it has seen.
    #[must_use]
    pub fn since(&self, seen: &Context) -> Self {
        Self {
            evicted: self.evicted.clone(),
            forgotten: self.forgotten.last_dots().iter().copied().filter(|dot| !seen.covers(*dot)).collect(),
            tombstones: self.tombstones.iter().copied().filter(|it| !seen.covers(it.dot())).collect(),
        }
    }
}

/// Whether a string may be evicted. A number may not: an increment from another site would be added to 0.
#[must_use]
pub fn is_evictable(string: &[u8]) -> bool {
    Amount::parse(string).is_none()
}

impl Register<'_> {
    /// Whether a key that has this register as its whole value and no elements may be evicted. Only strings
    /// qualify: for other types, a later write would recreate part of the value, which clients would mistake
    /// for all of it.
    #[must_use]
    pub fn is_evictable(&self) -> bool {
        !self.has_counts() && self.values().all(|atom| !atom.is_dump() && is_evictable(atom.bytes()))
    }
}

impl Delta<'_> {
    /// Whether the delta may remove a string or TTL without leaving a new whole value as evidence.
    #[must_use]
    pub fn is_removal(&self) -> bool {
        let removes = |change: &Change<'_>| {
            matches!(change.place.kind, Kind::Whole | Kind::Expiry)
                && !change.removes.is_empty()
                && change.adds.iter().all(|atom| atom.count().is_none())
        };
        self.whole_value().is_none() && (self.clear.is_some() || self.changes.iter().any(removes))
    }

    /// The whole value that the delta adds, if any.
    #[must_use]
    pub fn whole_value(&self) -> Option<&Atom<'_>> {
        let whole = self.changes.iter().filter(|change| change.place.kind == Kind::Whole);
        whole.flat_map(|change| &change.adds).find(|atom| atom.is_value())
    }
}

/// What a [`Merge`] needs to know about a key that the sender may have evicted.
#[derive(Clone, Copy, Debug)]
pub struct Doubt {
    /// The hybrid time since which the sender has had the key without interruption, or `u64::MAX`.
    pub complete_since: u64,
    /// Whether the receiver may drop the key if it cannot tell whether the key has changed.
    pub may_evict: bool,
    /// Whether the receiver's policy spares this key because it has no TTL.
    pub is_spared: bool,
}

/// Pairs each key hash with the tombstones of the same dot that may be [ages](Absent::add_age), sorted by hash and dot.
fn companions(tombstones: &[Tombstone]) -> Vec<(u32, Tombstone)> {
    /// One write leaves only a few tombstones.
    const MAX_PER_DOT: usize = 8;
    let (mut sorted, mut pairs) = (tombstones.to_vec(), Vec::new());
    sorted.sort_unstable_by_key(|it| (it.dot(), it.key));
    sorted.dedup_by_key(|it| (it.dot(), it.key));
    for same in sorted.chunk_by(|a, b| a.dot() == b.dot()).filter(|same| same.len() <= MAX_PER_DOT) {
        for age in same.iter().filter(|it| it.key <= OLDEST_MS) {
            pairs.extend(same.iter().filter(|it| it.key != age.key).map(|it| (it.key, *age)));
        }
    }
    pairs.sort_unstable_by_key(|(key, age)| (*key, age.dot()));
    pairs
}

/// Decides which of a slot's atoms to remove when merging a copy.
#[derive(Debug)]
pub struct Merge<'c> {
    copy: &'c SlotCopy<'c>,
    /// The time of the latest write that the slot has missed, by key hash.
    missed: BTreeMap<u32, u64>,
    /// See [`companions`]. Built on first use.
    companions: OnceLock<Vec<(u32, Tombstone)>>,
    learnt: Absent,
}

impl<'c> Merge<'c> {
    /// Starts merging `copy` into a slot with the context `own`.
    #[must_use]
    pub fn new(copy: &'c SlotCopy<'c>, own: &Context) -> Self {
        let (learnt, mut missed) = (copy.absent.since(own), BTreeMap::new());
        if learnt != Absent::default() {
            let values = copy.adds(own).filter(|it| it.place.kind == Kind::Whole && it.atom.is_value());
            let values = values.map(|it| (hash_of(it.db, &it.key), it.atom.dot.time));
            for (key, time) in values.chain(learnt.tombstones.iter().map(|it| (it.key, it.dot().time))) {
                let latest = missed.entry(key).or_default();
                *latest = time.max(*latest);
            }
        }
        Self { copy, missed, companions: OnceLock::new(), learnt }
    }

    /// Whether to remove a local atom.
    ///
    /// Any write that removed the atom has a later dot, and either was a removal or left a value. That value
    /// is in the copy, or was evicted, or was itself removed.
    pub fn removes(&mut self, db: usize, key: &[u8], kind: Kind, atom: &Atom<'_>) -> bool {
        let complete_since = if kind == Kind::Expiry { u64::MAX } else { 0 };
        self.removes_despite(
            Doubt { complete_since, may_evict: true, is_spared: false },
            (db, key),
            kind,
            atom,
        )
    }

    /// Like [`Merge::removes`], for a sender that evicts all types.
    #[doc(hidden)]
    pub fn removes_despite(
        &mut self,
        doubt: Doubt,
        (db, key): (usize, &[u8]),
        kind: Kind,
        atom: &Atom<'_>,
    ) -> bool {
        if !self.copy.lacks(atom.dot) {
            return false;
        }
        let is_whole_value = kind == Kind::Whole && atom.is_value();
        if atom.reset().is_some()
            || !self.learnt.evicted.covers(atom.dot)
            || (!is_whole_value && atom.dot.time >= doubt.complete_since)
            || (kind != Kind::Whole && self.was_emptied(db, key, atom))
        {
            return true;
        }
        let ([deleted, changed, outdated, _], hash) = (self.missed(db, key), hash_of(db, key));
        let missed = |cause: Cause| self.missed.get(&cause.hash(hash)).copied().unwrap_or(0);
        // A site that keeps a key although it has missed a change must not vouch for the key's completeness.
        let is_creation = kind == Kind::Expiry && matches!(Record::of(atom), Some(Record::Creation { .. }));
        let shrunk = if doubt.is_spared { 0 } else { missed(Cause::Shrunk) };
        let unknown = match (doubt.may_evict, is_creation) {
            (true, _) => changed.max(shrunk).max(self.learnt.forgotten.latest()),
            (false, true) => missed(Cause::Changed),
            (false, false) => 0,
        };
        let may_be_dead = atom.dot.time < deleted.max(outdated).max(unknown);
        if may_be_dead && (is_whole_value || matches!(atom.content, Content::Expiry(_))) {
            // If the atom is actually live, this is an eviction, and a third site may still have the value
            // that it replaced.
            self.learnt.add_cause(Cause::Replaced, atom.dot, db, key);
        }
        may_be_dead
    }

    /// Whether the slot has missed a write that emptied the collection to which `atom` belongs. An atom that a client wrote
    /// before that collection was created belongs to an earlier key.
    fn was_emptied(&self, db: usize, key: &[u8], atom: &Atom<'_>) -> bool {
        let hashes @ [_, changed, _, _, emptied, ..] = hashes_of(db, key);
        let pairs = self.companions.get_or_init(|| companions(&self.learnt.tombstones));
        [changed, emptied].into_iter().any(|hash| {
            let next = pairs.partition_point(|(key, age)| (*key, age.dot().time) <= (hash, atom.dot.time));
            let mut later = pairs.iter().skip(next).take_while(|(key, _)| *key == hash).map(|(_, age)| age);
            later.find(|it| !hashes.contains(&it.key)).is_some_and(|age| {
                let since =
                    if age.key < OLDEST_MS { age.dot().unix_ms().saturating_sub(age.key.into()) } else { 0 };
                // After an eviction, the sender also evicts the concurrent writes of other sites when they arrive.
                let was_seen = hash == emptied || atom.dot.origin == age.origin;
                was_seen && rank(atom).unix_ms() >= since
            })
        })
    }

    /// The times of the latest missed writes to a key, or 0, in the order deleted (or replaced or flushed),
    /// changed (or emptied), outdated and expired.
    fn missed(&self, db: usize, key: &[u8]) -> [u64; 4] {
        let [deleted, changed, outdated, expired, emptied, .., flushed, all_flushed] =
            hashes_of(db, key).map(|hash| self.missed.get(&hash).copied().unwrap_or(0));
        [deleted.max(flushed).max(all_flushed), changed.max(emptied), outdated, expired]
    }

    /// Whether the slot has missed a [`Cause::Changed`] write to `key` between this hybrid time and the key's expiration.
    #[doc(hidden)]
    #[must_use]
    pub fn was_changed_after(&self, db: usize, key: &[u8], time: u64) -> bool {
        let [_, changed, _, expired] = self.missed(db, key);
        changed > time && (expired == 0 || changed < expired)
    }

    /// The hybrid time of the latest deletion or flush of `key` that the slot has missed, if it is later than `time`.
    #[doc(hidden)]
    #[must_use]
    pub fn deletion_after(&self, db: usize, key: &[u8], time: u64) -> Option<u64> {
        let ([latest, ..], [deleted, .., flushed, all_flushed]) = (self.missed(db, key), hashes_of(db, key));
        // The latest write may also be a value.
        let tombstones = (latest > time).then_some(&self.learnt.tombstones)?.iter();
        let deletions = tombstones.filter(|it| [deleted, flushed, all_flushed].contains(&it.key));
        deletions.map(|it| it.dot().time).max().filter(|deleted| *deleted > time)
    }

    /// Whether the sender may have evicted a TTL write or its successor, and is not known to have replaced it with one
    /// that expired.
    #[doc(hidden)]
    #[must_use]
    pub fn may_have_evicted_ttl(&self, db: usize, key: &[u8], dot: Dot) -> bool {
        let [_, _, outdated, _] = self.missed(db, key);
        self.learnt.evicted.latest() >= dot.time && outdated < dot.time
    }

    /// If the sender may have expired the atoms that a key had at the hybrid time `after`, returns the latest
    /// time at which it did, and whether that is certain. Returns `None` if it has deleted or replaced them.
    #[doc(hidden)]
    #[must_use]
    pub fn expired(&self, db: usize, key: &[u8], after: u64) -> Option<(u64, bool)> {
        let [deleted, _, _, expired] = self.missed(db, key);
        let latest = expired.max(self.learnt.forgotten.latest());
        (deleted <= after && latest > after).then_some((latest, expired > after))
    }

    /// Returns the metadata for the slot to [add](Absent::extend) to its own. Call this after checking every
    /// atom.
    #[must_use]
    pub fn finish(self) -> Absent {
        self.learnt
    }
}
