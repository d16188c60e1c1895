//! The disk record format of a value: its shape, followed by either the raw string or the RDB type and
//! elements.

use kv_disk::Locator;
use kv_value::disk_tags;

use super::collection::{Builder, collection};
use super::source::Source;
use super::writer::{Piece, kind_of};
use super::{Dialect, FIRST_OF_VALKEY, Layout, kind, streams};
use crate::value::{Seed, Shape, Value, ValueRef};

/// Encodes a value into `out`, replacing its contents. Returns the record tag, or `None` if the type is not
/// registered and could therefore not be decoded.
pub(crate) fn encode(value: ValueRef<'_>, out: &mut Vec<u8>) -> Option<u8> {
    out.clear();
    match Shape::of(value) {
        Shape::Usual => out.push(0),
        Shape::Grown => out.push(1),
        Shape::Table(Seed(seed)) => out.extend(std::iter::once(2).chain(seed.to_le_bytes())),
    }
    let mut piece = Piece { bytes: std::mem::take(out), ..Piece::default() };
    let layout = Layout::for_value(value, Dialect::Valkey);
    match value {
        ValueRef::Str { bytes, .. } => piece.bytes.extend_from_slice(bytes),
        ValueRef::Stream(stream) => {
            let kind = streams::kind_for(stream, kind::STREAM_3);
            piece.bytes.push(kind);
            piece.stream(stream, kind);
        }
        _ => {
            piece.bytes.push(kind_of(value, layout));
            piece.value(value, layout);
        }
    }
    *out = piece.bytes;
    disk_tags::of(value.type_name())
}

/// Calls `visit` with a record's value, without copying it if it is a string. Returns `None` if the record is
/// invalid.
pub(crate) fn visit<R>(locator: Locator, record: &[u8], visit: impl FnOnce(ValueRef<'_>) -> R) -> Option<R> {
    match (locator.tag(), record.split_first()?) {
        (0, (shape, bytes)) => Some(visit(ValueRef::Str { bytes, edited: *shape != 0 })),
        _ => decode(locator, record).map(|value| visit((&value).into())),
    }
}

/// Returns a record's value in RDB format, without its type, if it is a module value.
pub(super) fn module_body(locator: Locator, record: &[u8]) -> Option<&[u8]> {
    record.strip_prefix(&[0, kind::MODULE]).filter(|_| locator.tag() != 0)
}

/// Decodes a record. Returns `None` if it is invalid.
pub(crate) fn decode(locator: Locator, record: &[u8]) -> Option<Value> {
    if locator.tag() == 0 {
        return visit(locator, record, |value| value.to_value());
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
