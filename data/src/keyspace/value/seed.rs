//! What decides a value's encoding and order, apart from its elements. A value that comes back from the disk gets it again, so
//! that a scan continues where it was.

use std::hash::BuildHasher;

use foldhash::SharedSeed;
use foldhash::quality::FoldHasher;

use super::{Hash, Set, Value, ValueRef, ZSet};

/// The seed of the hashes in one table. Each table has its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Seed(pub(crate) u64);

impl Default for Seed {
    fn default() -> Self {
        Self(fastrand::u64(..))
    }
}

impl BuildHasher for Seed {
    type Hasher = FoldHasher<'static>;

    #[inline]
    fn build_hasher(&self) -> Self::Hasher {
        FoldHasher::with_seed(self.0, SharedSeed::global_random())
    }
}

/// The form of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// The one that follows from its elements.
    Usual,
    /// A string that was changed in place, a list that has outgrown the limit, or a set that has had other members than numbers.
    Grown,
    /// A table.
    Table(Seed),
}

impl Shape {
    pub(crate) fn of(value: ValueRef<'_>) -> Self {
        let (seed, is_grown) = match value {
            ValueRef::Str { edited, .. } => (None, edited),
            ValueRef::List(list) => (None, list.is_large()),
            ValueRef::Set(set) => (set.fields().map(|fields| fields.seed()), set.packed().is_some()),
            ValueRef::Hash(hash) => (hash.fields().map(|fields| fields.seed()), false),
            ValueRef::ZSet(set) => (set.seed(), false),
            ValueRef::Stream(_) | ValueRef::Bloom(_) => (None, false),
        };
        seed.map_or(if is_grown { Self::Grown } else { Self::Usual }, Self::Table)
    }

    /// Gives this shape to a set, a hash or a sorted set without elements.
    pub(crate) fn before_elements(self, value: &mut Value) {
        match (self, value) {
            (Self::Table(seed), Value::Hash(hash)) => *hash = Hash::seeded(seed),
            (Self::Table(seed), Value::ZSet(set)) => *set = ZSet::seeded(seed),
            (Self::Table(seed), Value::Set(set)) => *set = Set::seeded(seed),
            (Self::Grown, Value::Set(set)) => *set = Set::of_texts(),
            _ => {}
        }
    }

    /// Gives this shape to a list that has its elements.
    pub(crate) fn after_elements(self, value: &mut Value) {
        if let (Self::Grown, Value::List(list)) = (self, value) {
            list.make_large();
        }
    }
}
