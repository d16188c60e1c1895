//! The Redis and Valkey formats for hashes with expiring fields.
//!
//! | type | dialect | header | each field |
//! |---|---|---|---|
//! | 22 | Valkey | count | field, value, 8-byte expiry time (-1: no TTL) |
//! | 24 | Redis | 8-byte earliest expiry time, count | length-encoded offset from that time plus 1 (0: no TTL), field, value |
//! | 25 | Redis | 8-byte earliest expiry time | in one listpack: field, value, expiry time (0: no TTL) |

use std::io::BufRead;

use kv_value::module_format::push_length;
use kv_value::value::HashLoader;

use super::collection::{Growth, report_growth};
use super::raw::{CHUNK, Sink};
use super::source::Source;
use super::writer::Piece;
use super::{Dialect, RdbError, WRITTEN_VERSION, kind, packed};
use crate::resp::parse_i64;
use crate::value::{Element, Hash, LONG, ValueRef};

/// The latest field expiry time that Redis accepts, in the year 4199. A later time makes Redis reject the
/// whole file.
const LATEST_OF_REDIS: u64 = (1 << 46) - 1;

/// How the elements of one value are written.
#[derive(Clone, Copy, Debug)]
pub struct Layout(Option<(Dialect, u64)>);

impl Layout {
    /// The layout without field expiry times.
    pub(super) const PLAIN: Self = Self(None);

    /// Returns the layout for a value. The dialect only affects hashes with expiring fields.
    #[must_use]
    #[doc(hidden)]
    pub fn for_value(value: ValueRef<'_>, dialect: Dialect) -> Self {
        let earliest = if let ValueRef::Hash(hash) = value { hash.first_expiry() } else { 0 };
        Self((earliest != 0).then_some((dialect, earliest.min(LATEST_OF_REDIS))))
    }

    /// The RDB type, if the value is a hash with expiring fields.
    pub(super) fn kind(self) -> Option<u8> {
        self.0.map(|(dialect, _)| if dialect == Dialect::Redis { kind::HASH_METADATA } else { kind::HASH_2 })
    }

    /// The RDB version for a payload that contains the value.
    pub(super) fn version(self) -> u16 {
        self.0.map_or(WRITTEN_VERSION, |(dialect, _)| dialect.with_expiring_fields().0)
    }

    /// Writes the header fields that precede the element count.
    pub(super) fn begin(self, out: &mut Piece) {
        if let Some((Dialect::Redis, earliest)) = self.0 {
            out.bytes.extend_from_slice(&earliest.to_le_bytes());
        }
    }

    /// Writes an element of the value.
    #[inline]
    pub fn write(self, out: &mut Piece, element: Element<'_>) {
        let Some((dialect, earliest)) = self.0 else { return out.element(element) };
        let time = if let Element::Expiring(.., time) = element { Some(time) } else { None };
        if dialect == Dialect::Redis {
            out.number(time.map_or(0, |time| time.min(LATEST_OF_REDIS).saturating_sub(earliest) + 1));
        }
        out.element(element);
        if dialect == Dialect::Valkey {
            out.bytes.extend_from_slice(&time.unwrap_or(u64::MAX).to_le_bytes());
        }
    }
}

/// Whether `kind` denotes a hash with expiring fields in this RDB version.
pub(crate) fn is_expiring(kind: u8, version: u16) -> bool {
    match kind {
        kind::HASH_2 => Dialect::of(version) == Dialect::Valkey,
        kind::HASH_METADATA | kind::HASH_LISTPACK_EX => Dialect::of(version) == Dialect::Redis,
        _ => false,
    }
}

/// Reads a hash with expiring fields into `hash`, which must be empty. Returns `None` if the data is invalid.
pub(super) fn hash<R: BufRead>(
    source: &mut Source<R>,
    kind: u8,
    text: &mut Vec<u8>,
    mut hash: Hash,
    growth: &mut Growth<'_>,
) -> Result<Option<Hash>, RdbError> {
    let earliest = if kind == kind::HASH_2 { 0 } else { u64::from_le_bytes(source.array()?) };
    if kind == kind::HASH_LISTPACK_EX {
        source.string(text)?;
        return Ok(triples(text, HashLoader::new(hash)));
    }
    let (mut field, count) = (Vec::new(), source.length()?);
    hash.prepare_for_fields(count as usize);
    let mut loader = HashLoader::new(hash);
    for _ in 0..count {
        let distance = if kind == kind::HASH_2 { 0 } else { source.length()? };
        source.string(&mut field)?;
        source.string(text)?;
        let time = match kind {
            kind::HASH_2 => Some(u64::from_le_bytes(source.array()?)).filter(|time| *time != u64::MAX),
            _ => distance.checked_sub(1).map(|distance| earliest.saturating_add(distance)),
        };
        if time.is_some_and(|time| i64::try_from(time).is_err()) {
            return Ok(None);
        }
        let expire_at = time.map_or(0, |time| time.max(1));
        if field.len().max(text.len()) >= LONG {
            loader.table().set_long(std::mem::take(&mut field), std::mem::take(text), expire_at);
        } else {
            loader.add(&field, text, expire_at);
        }
        if let Some(hash) = loader.large() {
            report_growth(growth, hash);
        }
    }
    Ok(Some(loader.finish()))
}

/// Converts a hash from type 22 to type 24, one field at a time. Returns the size of the fields and values.
pub(super) fn copy_as_redis<R: BufRead>(source: &mut Source<R>, sink: Sink<'_>) -> Result<u64, RdbError> {
    // The earliest expiry time is not known yet. With 1 in its place, each offset equals its time.
    let mut head = 1_u64.to_le_bytes().to_vec();
    let count = source.length()?;
    push_length(&mut head, count as usize);
    let (mut field, mut value, mut size) = (Vec::new(), Vec::new(), 0);
    for _ in 0..count {
        source.string(&mut field)?;
        source.string(&mut value)?;
        let time = u64::from_le_bytes(source.array()?);
        push_length(&mut head, if time == u64::MAX { 0 } else { time.max(1) as usize });
        for text in [&field, &value] {
            push_length(&mut head, text.len());
            let sent = sink(&head).and_then(|()| text.chunks(CHUNK).try_for_each(&mut *sink));
            sent.map_err(|kind| source.error(kind))?;
            head.clear();
            size += text.len() as u64;
        }
    }
    sink(&head).map(|()| size).map_err(|kind| source.error(kind))
}

fn triples(listpack: &[u8], mut loader: HashLoader) -> Option<Hash> {
    let (mut pair, mut is_valid) = (Vec::<Vec<u8>>::new(), true);
    packed::listpack(listpack, |entry| {
        let [field, value] = pair.as_slice() else { return pair.push(entry.to_vec()) };
        match parse_i64(entry).and_then(|time| u64::try_from(time).ok()) {
            Some(time) => loader.add(field, value, time),
            None => is_valid = false,
        }
        pair.clear();
    })?;
    (is_valid && pair.is_empty()).then(|| loader.finish())
}
