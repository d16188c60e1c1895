//! Eviction, which takes atoms from one site and from no other.
//!
//! An evicted atom is missing though the context has its dot, just like a removed one. A record of each would fill the memory that
//! eviction is to free. So a slot only keeps a context of them, and two rules follow:
//!
//! - A write that replaces, removes or creates a key [clears](crate::Clear) that context, since the key may have been evicted.
//! - A merge keeps what the sender may have evicted if that cannot have been removed ([`SlotCopy::spares`]). If it can, the receiver evicts
//!   it, too: a cache may lose a key, but must not keep a dead one. The slot knows the keys of its last removals, so that a site that has
//!   missed only those is in no doubt about the others.

use std::collections::BTreeSet;

use crate::{Amount, Atom, Change, Context, Delta, Dot, Kind, Origin, Register, SlotCopy};

/// Of how many removals a slot knows the keys, once it has evicted.
const RECENT_REMOVALS: usize = 16;

/// What a slot knows about the atoms that it lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Absent {
    /// Has the dots of all evicted atoms, and of those that a merge did not bring because they were evicted.
    pub evicted: Context,
    /// Has the dots of all [removals](Delta::is_removal) that are not in `recent`.
    pub removals: Context,
    /// The last removals, the oldest first.
    pub recent: Vec<Removal>,
}

/// The dot of a removal, and a hash of its key. It takes 16 bytes; with a [`Dot`] in it, it would take 24.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Removal {
    time: u64,
    origin: Origin,
    pub(crate) key: u32,
}

impl Removal {
    pub(crate) const fn new(Dot { time, origin }: Dot, key: u32) -> Self {
        Self { time, origin, key }
    }

    pub(crate) const fn dot(self) -> Dot {
        Dot { time: self.time, origin: self.origin }
    }
}

/// FNV-1a, which is the same at all sites. Keys with one hash only share their doubt.
fn hash_of(db: usize, key: &[u8]) -> u32 {
    key.iter().fold(0x811c_9dc5 ^ db as u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

impl Absent {
    /// Adds what the sender of a copy knows.
    pub fn join(&mut self, other: &Self) {
        self.evicted.join(&other.evicted);
        self.removals.join(&other.removals);
        self.recent.extend(&other.recent);
        self.recent.sort_unstable();
        self.recent.dedup();
        self.keep_recent(RECENT_REMOVALS);
    }

    /// Takes note of a [removal](Delta::is_removal) of this key.
    pub fn add_removal(&mut self, dot: Dot, db: usize, key: &[u8]) {
        if self.evicted.is_empty() {
            return self.removals.add(dot);
        }
        self.keep_recent(RECENT_REMOVALS - 1);
        self.recent.push(Removal::new(dot, hash_of(db, key)));
    }

    /// Forgets the keys of all removals but so many.
    pub fn keep_recent(&mut self, count: usize) {
        for removal in self.recent.drain(..self.recent.len().saturating_sub(count)) {
            self.removals.add(removal.dot());
        }
    }
}

/// Whether a string may be evicted. A number may not: an increment from another site would be added to 0.
#[must_use]
pub fn is_evictable(string: &[u8]) -> bool {
    Amount::parse(string).is_none()
}

impl Register<'_> {
    /// Whether a key without elements may be evicted, if this is its whole value. Of other keys than strings a later write would bring
    /// back a part, which clients would take for the whole.
    #[must_use]
    pub fn is_evictable(&self) -> bool {
        !self.has_counts() && self.values().all(|atom| !atom.is_dump() && is_evictable(atom.bytes()))
    }
}

impl Delta<'_> {
    /// Whether it may remove a string or a time to live, and leaves no whole value that tells of that.
    #[must_use]
    pub fn is_removal(&self) -> bool {
        let removes = |change: &Change<'_>| {
            matches!(change.place.kind, Kind::Whole | Kind::Expiry)
                && !change.removes.is_empty()
                && change.adds.iter().all(|atom| atom.count().is_none())
        };
        self.whole_value().is_none() && (self.clear.is_some() || self.changes.iter().any(removes))
    }

    /// The whole value that it adds.
    #[must_use]
    pub fn whole_value(&self) -> Option<&Atom<'_>> {
        let whole = self.changes.iter().filter(|change| change.place.kind == Kind::Whole);
        whole.flat_map(|change| &change.adds).find(|atom| atom.is_value())
    }
}

impl SlotCopy<'_> {
    /// Tells by database, key, kind and atom whether a slot with this context keeps an atom that the copy [removes](Self::removes).
    ///
    /// A write that has removed the atom is a removal, or has left a value. That is in the copy, or was evicted, or was removed in turn.
    pub fn spares(&self, own: &Context) -> impl Fn(usize, &[u8], Kind, &Atom<'_>) -> bool + use<'_> {
        let Absent { evicted, removals, recent } = &self.absent;
        let knows_all = !evicted.is_empty() && own.covers_all(evicted) && own.covers_all(removals);
        let values = self.missing.iter().filter(|it| knows_all && !own.covers(it.atom.dot));
        let values = values.filter(|it| it.place.kind == Kind::Whole && it.atom.is_value());
        let written: BTreeSet<(usize, &[u8])> = values.map(|it| (it.db, &*it.key)).collect();
        let missed: Vec<_> = recent.iter().filter(|it| !own.covers(it.dot())).map(|it| it.key).collect();
        move |db, key, kind, atom| {
            knows_all
                && (kind == Kind::Expiry || (kind == Kind::Whole && atom.is_value()))
                && evicted.covers(atom.dot)
                && !written.contains(&(db, key))
                && !missed.contains(&hash_of(db, key))
        }
    }
}
