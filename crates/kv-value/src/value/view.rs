//! A borrowed view of a value in the keyspace.

use super::fields::Fields;
use super::{Hash, List, ModuleValue, Set, Str, Stream, Value, ZSet};

/// The names of the built-in types. Disk records identify a type by its index here, so the order is fixed.
pub const BUILT_IN_TYPES: [&str; 6] = ["string", "list", "hash", "set", "zset", "stream"];

/// A reference to a value in memory.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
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
    /// A value of a module type.
    Module(&'a dyn ModuleValue),
}

impl<'a> From<&'a Value> for ValueRef<'a> {
    #[inline]
    fn from(value: &'a Value) -> Self {
        match value {
            Value::Str(value) => Self::Str { bytes: value.bytes(), edited: value.is_edited() },
            Value::List(value) => Self::List(value),
            Value::Hash(value) => Self::Hash(value),
            Value::Set(value) => Self::Set(value),
            Value::ZSet(value) => Self::ZSet(value),
            Value::Stream(value) => Self::Stream(value),
            Value::Module(value) => Self::Module(&**value),
        }
    }
}

impl<'a> ValueRef<'a> {
    /// The contents, if the value is a string.
    #[must_use]
    #[inline]
    pub fn string(self) -> Option<&'a [u8]> {
        if let Self::Str { bytes, .. } = self { Some(bytes) } else { None }
    }

    /// The table of a large hash or set, unless it is chunked.
    #[inline]
    pub fn fields(self) -> Option<&'a Fields> {
        match self {
            Self::Hash(value) => value.fields(),
            Self::Set(value) => value.fields(),
            _ => None,
        }
    }

    /// Number of elements in a collection.
    #[must_use]
    pub fn elements(self) -> usize {
        match self {
            Self::Str { .. } | Self::Module(_) => 0,
            Self::List(value) => value.len(),
            Self::Hash(value) => value.len(),
            Self::Set(value) => value.len(),
            Self::ZSet(value) => value.len(),
            Self::Stream(value) => value.len(),
        }
    }

    /// The value's size in bytes, excluding allocator overhead. Includes all of its chunks, even those on
    /// disk.
    #[must_use]
    pub fn memory(self) -> usize {
        let (inline, beside) = match self {
            Self::Str { bytes, .. } => (0, bytes.len()),
            Self::List(value) => (size_of::<Value>(), value.memory()),
            Self::Hash(value) => (size_of::<Value>(), value.memory()),
            Self::Set(value) => (size_of::<Value>(), value.memory()),
            Self::ZSet(value) => (size_of::<Value>(), value.memory()),
            Self::Stream(value) => (size_of::<Value>(), value.memory()),
            Self::Module(value) => (size_of::<Value>(), value.memory()),
        };
        inline + beside + self.chunked().map_or(0, |chunked| chunked.bytes())
    }

    /// Returns an owned copy.
    #[must_use]
    pub fn to_value(self) -> Value {
        match self {
            Self::Str { bytes, edited } => Value::Str(Str::with_history(bytes, edited)),
            Self::List(value) => Value::from(value.clone()),
            Self::Hash(value) => Value::from(value.clone()),
            Self::Set(value) => Value::from(value.clone()),
            Self::ZSet(value) => Value::from(value.clone()),
            Self::Stream(value) => Value::from(value.clone()),
            Self::Module(value) => Value::Module(value.clone_boxed()),
        }
    }

    /// The name of the type, as `TYPE` returns it.
    #[must_use]
    pub fn type_name(self) -> &'static str {
        let [string, list, hash, set, zset, stream] = BUILT_IN_TYPES;
        match self {
            Self::Str { .. } => string,
            Self::List(_) => list,
            Self::Hash(_) => hash,
            Self::Set(_) => set,
            Self::ZSet(_) => zset,
            Self::Stream(_) => stream,
            Self::Module(value) => value.type_name(),
        }
    }

    /// The name of the encoding, as `OBJECT ENCODING` returns it.
    #[must_use]
    pub fn encoding(self) -> &'static str {
        match self {
            Self::Str { bytes, edited } => Str::encoding_of(bytes, edited),
            Self::List(value) => value.encoding(),
            Self::Hash(value) => value.encoding(),
            Self::Set(value) => value.encoding(),
            Self::ZSet(value) => value.encoding(),
            Self::Stream(value) => value.encoding(),
            Self::Module(_) => "raw",
        }
    }
}
