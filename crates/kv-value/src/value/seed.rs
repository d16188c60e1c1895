//! The state, other than its elements, that determines a value's encoding and iteration order. It is restored
//! when a value is loaded from disk, so that scan cursors stay valid.

use std::hash::BuildHasher;

use foldhash::SharedSeed;
use foldhash::quality::FoldHasher;

use super::{Hash, Set, Value, ValueRef, ZSet};

/// A per-table hash seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seed(pub u64);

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

/// How a value is encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// The default encoding for the value's elements.
    Usual,
    /// A string that was modified in place, a list that has exceeded the small-list limit, a set that has
    /// held non-integer members, or a small hash that has had a field TTL.
    Grown,
    /// A hash table with the given seed.
    Table(Seed),
}

impl Shape {
    pub fn of(value: ValueRef<'_>) -> Self {
        let (seed, is_grown) = match value {
            ValueRef::Str { edited, .. } => (None, edited),
            ValueRef::List(list) => (None, list.is_large()),
            ValueRef::Set(set) => (set.fields().map(|fields| fields.seed()), set.packed().is_some()),
            ValueRef::Hash(hash) => return hash.shape(),
            ValueRef::ZSet(set) => (set.seed(), false),
            ValueRef::Stream(_) | ValueRef::Module(_) => (None, false),
        };
        seed.map_or(if is_grown { Self::Grown } else { Self::Usual }, Self::Table)
    }

    /// Gives an empty set, hash or sorted set this encoding, before its elements are added.
    pub fn before_elements(self, value: &mut Value) {
        match (self, value) {
            (_, Value::Hash(hash)) => *hash = Hash::shaped(self),
            (Self::Table(seed), Value::ZSet(set)) => *set = ZSet::seeded(seed),
            (Self::Table(seed), Value::Set(set)) => *set = Set::seeded(seed),
            (Self::Grown, Value::Set(set)) => *set = Set::of_texts(),
            _ => {}
        }
    }

    /// Gives a list this encoding, after its elements have been added.
    pub fn after_elements(self, value: &mut Value) {
        if let (Self::Grown, Value::List(list)) = (self, value) {
            list.make_large();
        }
    }
}
