//! Hashes whose fields expire, in the formats of Redis and of Valkey.
//!
//! | type | of | head | each field |
//! |---|---|---|---|
//! | 22 | Valkey | count | field, value, time in 8 bytes (-1: never) |
//! | 24 | Redis | earliest time in 8 bytes, count | 1 + the distance from that time as a length (0: never), field, value |
//! | 25 | Redis | earliest time in 8 bytes | in one listpack: field, value, time (0: never) |

use std::io::BufRead;

use super::reader::{Growth, tell_growth};
use super::source::Source;
use super::writer::Piece;
use super::{Dialect, RdbError, WRITTEN_VERSION, kind, packed};
use crate::keyspace::ValueRef;
use crate::keyspace::value::{Element, Hash};
use crate::resp::parse_i64;

/// The latest time that Redis accepts for a field, in the year 4199. It refuses a whole file with a later one.
const LATEST_OF_REDIS: u64 = (1 << 46) - 1;

/// How the elements of one value are written.
#[derive(Clone, Copy, Debug)]
pub struct Layout(Option<(Dialect, u64)>);

impl Layout {
    /// The layout without times.
    pub(super) const PLAIN: Self = Self(None);

    /// The layout of this value. The dialect matters only for a hash whose fields expire.
    #[must_use]
    pub fn of(value: ValueRef<'_>, dialect: Dialect) -> Self {
        let earliest = if let ValueRef::Hash(hash) = value { hash.first_expiry() } else { 0 };
        Self((earliest != 0).then_some((dialect, earliest.min(LATEST_OF_REDIS))))
    }

    /// The type of the value, if it is a hash whose fields expire.
    pub(super) fn kind(self) -> Option<u8> {
        self.0.map(|(dialect, _)| if dialect == Dialect::Redis { kind::HASH_METADATA } else { kind::HASH_2 })
    }

    /// The version of a payload with the value.
    pub(super) fn version(self) -> u16 {
        self.0.map_or(WRITTEN_VERSION, |(dialect, _)| dialect.with_expiring_fields().0)
    }

    /// Writes what comes before the count.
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

/// Whether a type means such a hash in data of this version.
pub(super) fn is_expiring(kind: u8, version: u16) -> bool {
    match kind {
        kind::HASH_2 => Dialect::of(version) == Dialect::Valkey,
        kind::HASH_METADATA | kind::HASH_LISTPACK_EX => Dialect::of(version) == Dialect::Redis,
        _ => false,
    }
}

/// Reads a hash of one of these types into the empty `hash`. Returns `None` if it is not valid.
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
        return Ok(triples(text));
    }
    let mut field = Vec::new();
    for _ in 0..source.length()? {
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
        hash.set_expiring(&field, text, time.map_or(0, |time| time.max(1)));
        tell_growth(growth, &mut hash);
    }
    Ok(Some(hash))
}

fn triples(listpack: &[u8]) -> Option<Hash> {
    let (mut hash, mut pair, mut is_valid) = (Hash::default(), Vec::<Vec<u8>>::new(), true);
    packed::listpack(listpack, |entry| {
        let [field, value] = pair.as_slice() else { return pair.push(entry.to_vec()) };
        match parse_i64(entry).and_then(|time| u64::try_from(time).ok()) {
            Some(time) => _ = hash.set_expiring(field, value, time),
            None => is_valid = false,
        }
        pair.clear();
    })?;
    (is_valid && pair.is_empty()).then_some(hash)
}
