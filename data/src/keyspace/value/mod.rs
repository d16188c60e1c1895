//! Values: strings, lists, hashes, sets, sorted sets, streams and Bloom filters. Only these modules know how values are laid out.
//!
//! | type | small | large |
//! |---|---|---|
//! | list | one block of packed elements | a row of such blocks of about a kilobyte |
//! | hash | one block of packed pairs | pages, like those of the keys |
//! | set | one block of numbers, or of packed elements | pages, like those of the keys |
//! | sorted set | one block of packed pairs in order | a row of members, an index of names, a tree of scores |
//! | stream | a row of blocks with some dozens of entries each | the same |
//!
//! Directives set the limits of a small value ([`Limits`]). Lists become small again; the other types stay large. A hash
//! is large as soon as one of its fields expires. A
//! change of a large value moves a few hundred elements at most. With tiering, the largest are [in parts](parted).

pub mod bloom;
mod counts;
mod element;
mod fields;
mod hash;
mod intset;
mod large;
mod limits;
mod list;
pub mod listpack;
mod name;
mod packed;
mod part;
pub(crate) mod parted;
mod scored;
mod seed;
mod set;
pub mod stream;
mod string;
mod table;
mod text;
mod tree;
mod unexpired;
mod view;
mod zset;

#[cfg(test)]
mod boundaries;
#[cfg(test)]
mod tests;

pub use bloom::Bloom;
pub use hash::Hash;
pub use limits::Limits;
pub use list::{End, List};
pub(super) use name::Name;
pub use part::{Element, Part, Sink, Tap};
pub(super) use part::{Reader, Whereabouts};
pub(crate) use seed::{Seed, Shape};
pub use set::Set;
pub use stream::Stream;
pub use string::{LONG, Str};
pub use text::Text;
pub use unexpired::Unexpired;
pub use view::ValueRef;
pub use zset::ZSet;

use super::compaction::{Mover, Progress, Within};

/// To pick more than one element in this many, it is faster to walk over all of them than to look up each position.
const WALK_FROM: usize = 8;

/// The value of a key.
#[derive(Clone, Debug)]
pub enum Value {
    /// A string.
    Str(Str),
    /// A list.
    List(List),
    /// A hash.
    Hash(Hash),
    /// A set.
    Set(Set),
    /// A sorted set.
    ZSet(ZSet),
    /// A stream.
    Stream(Stream),
    /// A Bloom filter.
    Bloom(Bloom),
}

/// One of the types of values.
pub trait Kind: Default {
    /// The value, if it is of this type.
    fn of(value: &Value) -> Option<&Self>;

    /// The value to be changed, if it is of this type.
    fn of_mut(value: &mut Value) -> Option<&mut Self>;

    /// This value as a [`Value`].
    fn into_value(self) -> Value;
}

/// A type whose values are stored beside the pages of keys and changed in place: every type but strings.
pub trait Collection: Kind {
    /// The value, if it is of this type.
    fn of_ref(value: ValueRef<'_>) -> Option<&Self>;
}

macro_rules! collections {
    ($($type:ident)*) => {$(
        impl Collection for $type {
            fn of_ref(value: ValueRef<'_>) -> Option<&Self> {
                if let ValueRef::$type(value) = value { Some(value) } else { None }
            }
        }
    )*};
}

collections! { List Hash Set ZSet Stream Bloom }

macro_rules! kinds {
    ($($variant:ident($type:ty);)*) => {$(
        impl Kind for $type {
            fn of(value: &Value) -> Option<&Self> {
                if let Value::$variant(value) = value { Some(value) } else { None }
            }

            fn of_mut(value: &mut Value) -> Option<&mut Self> {
                if let Value::$variant(value) = value { Some(value) } else { None }
            }

            fn into_value(self) -> Value {
                Value::$variant(self)
            }
        }

        impl From<$type> for Value {
            fn from(value: $type) -> Self {
                value.into_value()
            }
        }
    )*};
}

kinds! {
    Str(Str);
    List(List);
    Hash(Hash);
    Set(Set);
    ZSet(ZSet);
    Stream(Stream);
    Bloom(Bloom);
}

impl Value {
    /// A string value.
    #[must_use]
    pub fn string(bytes: &[u8]) -> Self {
        Self::Str(Str::new(bytes))
    }

    /// Begins to load a small collection, or the start of a string, into the processor's caches.
    #[inline]
    pub(super) fn warm(&self) {
        /// The processor continues by itself when a command reads further.
        const START: usize = 256;
        let bytes = match self {
            Self::Str(value) => Some(value.bytes()),
            Self::Hash(value) => value.packed().map(packed::Packed::block),
            Self::Set(value) => value.packed().map(packed::Packed::block),
            Self::ZSet(value) => value.packed().map(packed::Packed::block),
            _ => None,
        };
        super::prefetch::start(bytes.unwrap_or_default(), START);
    }

    /// The name of the type, as `TYPE` returns it.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        ValueRef::from(self).type_name()
    }

    /// The name of the encoding, as `OBJECT ENCODING` returns it. It depends on the thresholds of redis.conf.
    #[must_use]
    pub fn encoding(&self) -> &'static str {
        ValueRef::from(self).encoding()
    }

    /// The bytes that the value takes beside the `Value` itself, without what the allocator adds.
    #[must_use]
    pub fn memory(&self) -> usize {
        match self {
            Self::Str(value) => value.memory(),
            Self::List(value) => value.memory(),
            Self::Hash(value) => value.memory(),
            Self::Set(value) => value.memory(),
            Self::ZSet(value) => value.memory(),
            Self::Stream(value) => value.memory(),
            Self::Bloom(value) => value.memory(),
        }
    }

    /// About how many blocks of memory have to be freed with the value.
    pub(super) fn blocks(&self) -> usize {
        /// The allocator gives larger blocks back to the system page by page, which takes time, too.
        const LARGE: usize = 16 * 1024;
        let blocks = match self {
            Self::Str(_) => 1,
            Self::List(value) => value.blocks(),
            Self::Hash(value) => value.blocks(),
            Self::Set(value) => value.blocks(),
            Self::ZSet(value) => value.blocks(),
            Self::Stream(value) => value.blocks(),
            Self::Bloom(value) => value.layers().len(),
        };
        blocks.max(self.memory() / LARGE)
    }

    /// When the first field of a hash expires; 0 if none does, or if this is no hash.
    #[inline]
    pub(super) fn first_expiry(&self) -> u64 {
        if let Self::Hash(hash) = self { hash.first_expiry() } else { 0 }
    }

    /// Whether the value is a collection without elements. No key may hold one.
    #[must_use]
    pub fn is_empty_collection(&self) -> bool {
        match self {
            Self::Str(_) | Self::Stream(_) | Self::Bloom(_) => false,
            Self::List(value) => value.is_empty(),
            Self::Hash(value) => value.is_empty(),
            Self::Set(value) => value.is_empty(),
            Self::ZSet(value) => value.is_empty(),
        }
    }

    /// Continues to compact the value.
    pub(super) fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        match self {
            Self::Str(value) => value.compact(mover),
            Self::List(value) => value.compact(at, mover)?,
            Self::Hash(value) => value.compact(at, mover)?,
            Self::Set(value) => value.compact(at, mover)?,
            Self::ZSet(value) => value.compact(at, mover)?,
            Self::Stream(value) => value.compact(at, mover)?,
            Self::Bloom(value) => value.compact(at, mover)?,
        }
        Progress::Continue(())
    }
}
