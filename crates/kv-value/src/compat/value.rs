//! Value types: strings, lists, hashes, sets, sorted sets, streams and Bloom filters.

use std::sync::LazyLock;

pub use crate::bloom::{self, Bloom};
use crate::value as current;
pub use crate::value::{
    Element, ElementCursor as Part, End, Hash, LONG, Limits, List, Set, Sink, Str, Stream, Tap, Text,
    Unexpired, ZSet, listpack, stream,
};

/// Stands in for a value that [`ValueRef`] cannot represent.
pub(super) static PLACEHOLDER: LazyLock<Bloom> = LazyLock::new(Bloom::default);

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

impl Value {
    /// A string value.
    #[must_use]
    pub fn string(bytes: &[u8]) -> Self {
        Self::Str(Str::new(bytes))
    }

    /// The name of the type, as `TYPE` returns it.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        ValueRef::from(self).type_name()
    }

    /// The name of the encoding, as `OBJECT ENCODING` returns it.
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
            Self::Bloom(value) => value.memory(),
        }
    }

    /// Whether the value is an empty collection, which a key must never hold.
    #[must_use]
    pub fn is_empty_collection(&self) -> bool {
        !matches!(self, Self::Str(_) | Self::Stream(_) | Self::Bloom(_))
            && ValueRef::from(self).elements() == 0
    }

    #[doc(hidden)]
    pub fn into_current(self) -> current::Value {
        match self {
            Self::Str(value) => current::Value::Str(value),
            Self::List(value) => current::Value::List(value),
            Self::Hash(value) => current::Value::Hash(value),
            Self::Set(value) => current::Value::Set(value),
            Self::ZSet(value) => current::Value::ZSet(value),
            Self::Stream(value) => current::Value::Stream(value),
            Self::Bloom(value) => value.into(),
        }
    }

    /// Takes the contents of `value`. Returns `None` and leaves it unchanged if its type has no variant here.
    #[doc(hidden)]
    pub fn take(value: &mut current::Value) -> Option<Self> {
        Some(match value {
            current::Value::Str(value) => Self::Str(std::mem::take(value)),
            current::Value::List(value) => Self::List(std::mem::take(value)),
            current::Value::Hash(value) => Self::Hash(std::mem::take(value)),
            current::Value::Set(value) => Self::Set(std::mem::take(value)),
            current::Value::ZSet(value) => Self::ZSet(std::mem::take(value)),
            current::Value::Stream(value) => Self::Stream(std::mem::take(value)),
            current::Value::Module(_) => Self::Bloom(std::mem::take(current::Kind::of_mut(value)?)),
        })
    }
}

/// A reference to a value in the keyspace.
#[derive(Clone, Copy, Debug)]
pub enum ValueRef<'a> {
    /// A string.
    Str {
        /// The string's contents.
        bytes: &'a [u8],
        /// Whether the string was modified in place.
        edited: bool,
    },
    /// A list.
    List(&'a List),
    /// A hash.
    Hash(&'a Hash),
    /// A set.
    Set(&'a Set),
    /// A sorted set.
    ZSet(&'a ZSet),
    /// A stream.
    Stream(&'a Stream),
    /// A Bloom filter.
    Bloom(&'a Bloom),
}

impl<'a> From<&'a Value> for ValueRef<'a> {
    fn from(value: &'a Value) -> Self {
        match value {
            Value::Str(value) => Self::Str { bytes: value.bytes(), edited: value.is_edited() },
            Value::List(value) => Self::List(value),
            Value::Hash(value) => Self::Hash(value),
            Value::Set(value) => Self::Set(value),
            Value::ZSet(value) => Self::ZSet(value),
            Value::Stream(value) => Self::Stream(value),
            Value::Bloom(value) => Self::Bloom(value),
        }
    }
}

impl<'a> ValueRef<'a> {
    /// The contents, if the value is a string.
    #[must_use]
    pub fn string(self) -> Option<&'a [u8]> {
        self.current().string()
    }

    /// Number of elements in a collection.
    #[must_use]
    pub fn elements(self) -> usize {
        self.current().elements()
    }

    /// The value's size in bytes, including chunks on disk.
    #[must_use]
    pub fn memory(self) -> usize {
        self.current().memory()
    }

    /// Whether the value is a collection split into chunks, each of which may be on disk.
    #[must_use]
    pub fn is_in_parts(self) -> bool {
        self.current().is_chunked()
    }

    /// The name of the type, as `TYPE` returns it.
    #[must_use]
    pub fn type_name(self) -> &'static str {
        self.current().type_name()
    }

    /// The name of the encoding, as `OBJECT ENCODING` returns it.
    #[must_use]
    pub fn encoding(self) -> &'static str {
        self.current().encoding()
    }

    /// Returns an owned copy.
    #[must_use]
    pub fn to_value(self) -> Value {
        or_placeholder(self.current().to_value())
    }

    #[doc(hidden)]
    pub fn current(self) -> current::ValueRef<'a> {
        match self {
            Self::Str { bytes, edited } => current::ValueRef::Str { bytes, edited },
            Self::List(value) => current::ValueRef::List(value),
            Self::Hash(value) => current::ValueRef::Hash(value),
            Self::Set(value) => current::ValueRef::Set(value),
            Self::ZSet(value) => current::ValueRef::ZSet(value),
            Self::Stream(value) => current::ValueRef::Stream(value),
            Self::Bloom(value) => current::ValueRef::Module(value),
        }
    }

    #[doc(hidden)]
    pub fn of(value: current::ValueRef<'a>) -> Option<Self> {
        Some(match value {
            current::ValueRef::Str { bytes, edited } => Self::Str { bytes, edited },
            current::ValueRef::List(value) => Self::List(value),
            current::ValueRef::Hash(value) => Self::Hash(value),
            current::ValueRef::Set(value) => Self::Set(value),
            current::ValueRef::ZSet(value) => Self::ZSet(value),
            current::ValueRef::Stream(value) => Self::Stream(value),
            current::ValueRef::Module(_) => Self::Bloom(current::Collection::of_ref(value)?),
        })
    }
}

#[doc(hidden)]
pub fn or_placeholder(mut value: current::Value) -> Value {
    Value::take(&mut value).unwrap_or_else(|| PLACEHOLDER.clone().into())
}

/// A concrete value type.
pub trait Kind: Default {
    /// The value, if it is of this type.
    fn of(value: &Value) -> Option<&Self>;

    /// A mutable reference to the value, if it is of this type.
    fn of_mut(value: &mut Value) -> Option<&mut Self>;

    /// This value as a [`Value`].
    fn into_value(self) -> Value;
}

/// A value type that is always stored out of line and modified in place. This is every type except strings.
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
