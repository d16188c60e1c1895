//! Value types: strings, lists, hashes, sets, sorted sets, streams and module values. Their memory layout is
//! private to these modules. External programs should use the stable interface in `keyspace::value`.
//!
//! | type | small encoding | large encoding |
//! |---|---|---|
//! | list | one block of packed elements | a sequence of such blocks, about 1 kB each |
//! | hash | one block of packed pairs, with expiry times once a field has a TTL or is long | pages, as in the keyspace |
//! | set | one block of integers or packed elements | pages, as in the keyspace |
//! | sorted set | one block of sorted packed pairs | a member array, a name index and a score tree |
//! | stream | a sequence of blocks with a few dozen entries each | the same |
//!
//! Directives set the size limits of the small encodings ([`Limits`]). Only lists convert back to the small
//! encoding when they shrink. Modifying a large value moves at most a few hundred elements. With tiering, the largest
//! collections are [split into chunks](chunked).

#[doc(hidden)]
pub mod chunked;
#[doc(hidden)]
pub mod compaction;
mod counts;
mod deadlines;
mod element;
mod fields;
mod hash;
mod intset;
mod large;
mod limits;
mod list;
pub mod listpack;
mod module;
mod name;
mod packed;
mod ring;
mod scored;
mod seed;
mod set;
mod snapshot;
pub mod stream;
mod string;
mod table;
mod text;
mod timed;
mod traversal;
mod tree;
mod unexpired;
mod unreadable;
mod view;
mod zset;

#[cfg(test)]
mod boundaries;
#[cfg(test)]
mod tests;

pub use hash::Hash;
#[doc(hidden)]
pub use hash::HashLoader;
pub use limits::Limits;
pub use list::{End, List};
pub use module::{MigrationChunks, ModuleValue};
#[doc(hidden)]
pub use seed::{Seed, Shape};
pub use set::Set;
pub use snapshot::Step;
#[doc(hidden)]
pub use snapshot::{Snapshot, StringSnapshot};
pub use stream::Stream;
#[doc(hidden)]
pub use string::move_tail;
pub use string::{LONG, Str};
pub use text::Text;
pub use traversal::{Element, ElementCursor, ReadMode, Sink, Tap};
#[doc(hidden)]
pub use traversal::{Location, Reader};
pub use unexpired::Unexpired;
pub use unreadable::Unreadable;
#[doc(hidden)]
pub use view::BUILT_IN_TYPES;
pub use view::ValueRef;
pub use zset::ZSet;

use compaction::{Mover, Progress, Within};

/// When more than 1/`WALK_FROM` of the elements are selected, one full iteration is faster than a lookup per position.
const WALK_FROM: usize = 8;

/// The value of a key.
#[derive(Clone, Debug)]
#[doc(hidden)]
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
    /// A value of a module type.
    Module(Box<dyn ModuleValue>),
}

/// A concrete value type.
#[doc(hidden)]
pub trait Kind: Default {
    /// The value, if it is of this type.
    fn of(value: &Value) -> Option<&Self>;

    /// A mutable reference to the value, if it is of this type.
    fn of_mut(value: &mut Value) -> Option<&mut Self>;

    /// This value as a [`Value`].
    fn into_value(self) -> Value;
}

/// A value type that is always stored out of line and modified in place. This is every type except strings.
#[doc(hidden)]
pub trait Collection: Kind {
    /// The value, if it is of this type.
    fn of_ref(value: ValueRef<'_>) -> Option<&Self>;
}

macro_rules! collections {
    ($($type:ident)*) => {$(
        impl Collection for $type {
            #[inline]
            fn of_ref(value: ValueRef<'_>) -> Option<&Self> {
                if let ValueRef::$type(value) = value { Some(value) } else { None }
            }
        }
    )*};
}

collections! { List Hash Set ZSet Stream }

macro_rules! kinds {
    ($($variant:ident($type:ty);)*) => {$(
        impl Kind for $type {
            #[inline]
            fn of(value: &Value) -> Option<&Self> {
                if let Value::$variant(value) = value { Some(value) } else { None }
            }

            #[inline]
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
}

impl Value {
    /// A string value.
    #[must_use]
    pub fn string(bytes: &[u8]) -> Self {
        Self::Str(Str::new(bytes))
    }

    /// Prefetches the start of a string or small collection into the CPU cache.
    #[inline]
    pub fn warm(&self) {
        /// The hardware prefetcher takes over if a command reads further.
        const START: usize = 256;
        let bytes = match self {
            Self::Str(value) => Some(value.bytes()),
            Self::Hash(value) => value.block(),
            Self::Set(value) => value.packed().map(packed::Packed::block),
            Self::ZSet(value) => value.packed().map(packed::Packed::block),
            _ => None,
        };
        crate::prefetch::start(bytes.unwrap_or_default(), START);
    }

    /// The name of the type, as `TYPE` returns it.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        ValueRef::from(self).type_name()
    }

    /// The encoding name that `OBJECT ENCODING` returns. It depends on the thresholds in redis.conf.
    #[must_use]
    pub fn encoding(&self) -> &'static str {
        ValueRef::from(self).encoding()
    }

    /// Memory used in addition to the `Value` itself, in bytes, excluding allocator overhead.
    #[must_use]
    pub fn memory(&self) -> usize {
        match self {
            Self::Str(value) => value.memory(),
            Self::List(value) => value.memory(),
            Self::Hash(value) => value.memory(),
            Self::Set(value) => value.memory(),
            Self::ZSet(value) => value.memory(),
            Self::Stream(value) => value.memory(),
            Self::Module(value) => value.memory(),
        }
    }

    /// Approximate number of allocations to free when the value is dropped.
    pub fn blocks(&self) -> usize {
        /// The allocator returns larger blocks to the OS page by page, which is also slow.
        const LARGE: usize = 16 * 1024;
        let blocks = match self {
            Self::Str(_) => 1,
            Self::List(value) => value.blocks(),
            Self::Hash(value) => value.blocks(),
            Self::Set(value) => value.blocks(),
            Self::ZSet(value) => value.blocks(),
            Self::Stream(value) => value.blocks(),
            Self::Module(value) => value.allocations(),
        };
        blocks.max(self.memory() / LARGE)
    }

    /// The earliest field expiry time of a hash. 0 if no field has a TTL or the value is not a hash.
    #[inline]
    pub fn first_expiry(&self) -> u64 {
        if let Self::Hash(hash) = self { hash.first_expiry() } else { 0 }
    }

    /// Whether the value is an empty collection, which a key must never hold.
    #[must_use]
    pub fn is_empty_collection(&self) -> bool {
        match self {
            Self::Str(_) | Self::Stream(_) | Self::Module(_) => false,
            Self::List(value) => value.is_empty(),
            Self::Hash(value) => value.is_empty(),
            Self::Set(value) => value.is_empty(),
            Self::ZSet(value) => value.is_empty(),
        }
    }

    /// Resumes defragmenting the value.
    pub(crate) fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        match self {
            Self::Str(value) => value.compact(mover),
            Self::List(value) => value.compact(at, mover)?,
            Self::Hash(value) => value.compact(at, mover)?,
            Self::Set(value) => value.compact(at, mover)?,
            Self::ZSet(value) => value.compact(at, mover)?,
            Self::Stream(value) => value.compact(at, mover)?,
            Self::Module(value) => module::compact(value, at, mover)?,
        }
        Progress::Continue(())
    }
}
