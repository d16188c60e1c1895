//! Eviction, which takes atoms from one site and from no other.
//!
//! An evicted atom is missing though the context has its dot, just like a removed one. A lasting record of each would fill the memory that
//! eviction is to free. So a slot keeps a context of them, and two rules follow:
//!
//! - A write that replaces, removes or creates a key [clears](crate::Clear) that context, since the key may have been evicted.
//! - A [`Merge`] keeps what the sender may have evicted, unless the receiver has missed a later write of that key. The sender has the value
//!   of each such write, or a [`Tombstone`]. If it has forgotten one that the receiver has missed, that write may have been of any key. The
//!   receiver then evicts what the sender has evicted: a cache may lose a key, but must not keep a dead one.

use std::collections::BTreeMap;

use crate::{Amount, Atom, Change, Context, Delta, Dot, Kind, Origin, Register, SlotCopy};

/// What a slot knows about the atoms that it lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Absent {
    /// Has the dots of all evicted atoms, and of those that a merge did not bring because they were evicted.
    pub evicted: Context,
    /// Has the dots of all tombstones that were forgotten.
    pub forgotten: Context,
    /// The others, in no order.
    pub tombstones: Vec<Tombstone>,
}

/// The dot of a [removal](Delta::is_removal) or of an evicted atom, and a hash of its key. It takes 16 bytes; with a [`Dot`] in it, it
/// would take 24.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tombstone {
    time: u64,
    origin: Origin,
    pub(crate) key: u32,
}

impl Tombstone {
    pub(crate) const fn new(Dot { time, origin }: Dot, key: u32) -> Self {
        Self { time, origin, key }
    }

    /// The write that it stands for.
    #[must_use]
    pub const fn dot(self) -> Dot {
        Dot { time: self.time, origin: self.origin }
    }
}

/// FNV-1a, which is the same at all sites. Keys with one hash only share their doubt.
fn hash_of(db: usize, key: &[u8]) -> u32 {
    key.iter().fold(0x811c_9dc5 ^ db as u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}

impl Absent {
    /// Adds what a [`Merge`] has learnt.
    pub fn extend(&mut self, more: &Self) {
        self.evicted.join(&more.evicted);
        self.forgotten.join(&more.forgotten);
        self.reserve(more.tombstones.len());
        self.tombstones.extend(&more.tombstones);
    }

    /// Grows by an eighth: doubling would waste as much as the tombstones may take.
    fn reserve(&mut self, more: usize) {
        if self.tombstones.capacity() - self.tombstones.len() < more {
            self.tombstones.reserve_exact(more + self.tombstones.len() / 8);
        }
    }

    /// Takes note of a write of this key that has left no value here.
    pub fn add_tombstone(&mut self, dot: Dot, db: usize, key: &[u8]) {
        self.reserve(1);
        self.tombstones.push(Tombstone::new(dot, hash_of(db, key)));
    }

    /// Takes note that these atoms of a key are evicted.
    pub fn add_eviction(&mut self, atoms: &Context, db: usize, key: &[u8]) {
        self.evicted.join(atoms);
        atoms.last_dots().iter().for_each(|dot| self.add_tombstone(*dot, db, key));
    }

    /// Forgets the old tombstones. Any node may do so at any time.
    pub fn forget(&mut self, is_old: impl Fn(Dot) -> bool) {
        for tombstone in self.tombstones.extract_if(.., |it| is_old(it.dot())) {
            self.forgotten.add(tombstone.dot());
        }
        self.tombstones.shrink_to(self.tombstones.len() + self.tombstones.len() / 8);
    }

    /// What a slot with this context needs of it. Of the writes that it has seen, that slot has its own values or tombstones.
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

/// Decides which atoms of a slot go when it merges a copy.
#[derive(Debug)]
pub struct Merge<'c> {
    copy: &'c SlotCopy<'c>,
    /// By the hash of a key, the time of the latest write of it that the slot has missed.
    missed: BTreeMap<u32, u64>,
    learnt: Absent,
}

impl<'c> Merge<'c> {
    /// For a slot with this context.
    #[must_use]
    pub fn new(copy: &'c SlotCopy<'c>, own: &Context) -> Self {
        let (learnt, mut missed) = (copy.absent.since(own), BTreeMap::new());
        if !learnt.evicted.is_empty() {
            let values = copy.adds(own).filter(|it| it.place.kind == Kind::Whole && it.atom.is_value());
            let values = values.map(|it| (hash_of(it.db, &it.key), it.atom.dot.time));
            for (key, time) in values.chain(learnt.tombstones.iter().map(|it| (it.key, it.time))) {
                let latest = missed.entry(key).or_default();
                *latest = time.max(*latest);
            }
        }
        Self { copy, missed, learnt }
    }

    /// Whether an atom of the slot goes.
    ///
    /// A write that has removed it is later, and is a removal or has left a value. That is in the copy, or was evicted, or was removed in turn.
    pub fn removes(&mut self, db: usize, key: &[u8], kind: Kind, atom: &Atom<'_>) -> bool {
        if !self.copy.lacks(atom.dot) {
            return false;
        }
        let is_of_string = kind == Kind::Expiry || (kind == Kind::Whole && atom.is_value());
        if !is_of_string || !self.learnt.evicted.covers(atom.dot) {
            return true;
        }
        let missed = self.missed.get(&hash_of(db, key)).copied().unwrap_or(0);
        let may_be_dead = atom.dot.time < missed.max(self.learnt.forgotten.latest());
        if may_be_dead {
            // If it is not, this is an eviction, and a third site may still have what the atom has replaced.
            self.learnt.add_tombstone(atom.dot, db, key);
        }
        may_be_dead
    }

    /// What the slot [adds](Absent::extend) to its own knowledge, once it has asked about each of its atoms.
    #[must_use]
    pub fn finish(self) -> Absent {
        self.learnt
    }
}
