//! A value as a record on disk: its shape, and then the bytes of a string, or the type and the elements as in a snapshot.

use kv_disk::Locator;

use super::reader::{Builder, collection};
use super::source::Source;
use super::writer::{Piece, kind_of};
use super::{Dialect, FIRST_OF_VALKEY, Layout, kind};
use crate::keyspace::ValueRef;
use crate::keyspace::value::{Seed, Shape, Value};

/// The types of values, by the tags of their records.
const TYPES: [&str; 7] = ["string", "list", "hash", "set", "zset", "stream", "bloomfltr"];

/// The name of the type of a record, as `TYPE` returns it.
pub(crate) fn type_name(locator: Locator) -> &'static str {
    TYPES.get(usize::from(locator.tag())).unwrap_or(&"none")
}

/// Replaces the content of `out` by the record of a value. Returns its tag.
pub(crate) fn encode(value: ValueRef<'_>, out: &mut Vec<u8>) -> u8 {
    out.clear();
    match Shape::of(value) {
        Shape::Usual => out.push(0),
        Shape::Grown => out.push(1),
        Shape::Table(Seed(seed)) => out.extend(std::iter::once(2).chain(seed.to_le_bytes())),
    }
    let mut piece = Piece { bytes: std::mem::take(out), strings: Vec::new() };
    let layout = Layout::of(value, Dialect::Valkey);
    match value {
        ValueRef::Str { bytes, .. } => piece.bytes.extend_from_slice(bytes),
        ValueRef::Stream(stream) => {
            piece.bytes.push(kind::STREAM_3);
            piece.stream(stream, kind::STREAM_3);
        }
        _ => {
            piece.bytes.push(kind_of(value, layout));
            piece.value(value, layout);
        }
    }
    *out = piece.bytes;
    TYPES.iter().position(|name| *name == value.type_name()).unwrap_or_default() as u8
}

/// Calls `show` with the value of a record, without a copy if it is a string. `None` if the record is not valid.
pub(crate) fn show<R>(locator: Locator, record: &[u8], show: impl FnOnce(ValueRef<'_>) -> R) -> Option<R> {
    match (locator.tag(), record.split_first()?) {
        (0, (shape, bytes)) => Some(show(ValueRef::Str { bytes, edited: *shape != 0 })),
        _ => decode(locator, record).map(|value| show((&value).into())),
    }
}

/// The value of a record. `None` if the record is not valid.
pub(crate) fn decode(locator: Locator, record: &[u8]) -> Option<Value> {
    if locator.tag() == 0 {
        return show(locator, record, |value| value.to_value());
    }
    let (shape, rest) = match record.split_first()? {
        (0, rest) => (Shape::Usual, rest),
        (1, rest) => (Shape::Grown, rest),
        (2, rest) => rest
            .split_first_chunk()
            .map(|(seed, rest)| (Shape::Table(Seed(u64::from_le_bytes(*seed))), rest))?,
        _ => return None,
    };
    let (kind, elements) = rest.split_first()?;
    let (source, builder) = (&mut Source::new(elements), &mut Builder::shaped(shape));
    let mut value =
        collection(source, (*kind, FIRST_OF_VALKEY), &[], &mut Vec::new(), (builder, &mut None)).ok()?;
    shape.after_elements(&mut value);
    Some(value)
}
