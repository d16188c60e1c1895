//! The value types under their released paths.

pub use crate::value::{
    Bloom, Collection, Element, ElementCursor as Part, End, Hash, Kind, LONG, Limits, List, Set, Sink, Str,
    Stream, Tap, Text, Unexpired, Value, ValueRef, ZSet, bloom, listpack, stream,
};
