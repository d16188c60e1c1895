//! The single-value payloads of `DUMP` and `RESTORE`. A payload consists of the type, the value, the RDB
//! version and a checksum. Function libraries use the same framing.
//!
//! Source: `createDumpPayload` and `verifyDumpPayload` in Redis.

use std::io::{self, Read, Seek, SeekFrom};

use super::collection::{Builder, collection};
use super::reader::{KeyHeader, skip_key_meta};
use super::source::Source;
use super::writer::{Piece, kind_of};
use super::{CRC, Dialect, Layout, RdbError, RdbErrorKind, Text, WRITTEN_VERSION, kind, opcode};
use crate::value::{Hash, Value, ValueRef};

/// Why a payload is rejected. The messages start with the corresponding Redis error.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PayloadError {
    /// The payload is truncated or corrupt.
    #[error("ERR DUMP payload version or checksum are wrong")]
    Footer,
    /// The value is not valid.
    #[error("ERR Bad data format")]
    Data,
    /// The value has a known but unsupported type.
    #[error("ERR Bad data format: {0} is not supported{remedy}", remedy = kind::remedy(.0))]
    Unsupported(&'static str),
    /// The value has an unknown type, written by a newer server.
    #[error("ERR Bad data format: type {0} is not supported")]
    UnknownType(u8),
}

/// A value that was read from a payload.
#[derive(Debug)]
#[doc(hidden)]
pub struct Restored {
    /// The value.
    pub value: Value,
    /// Whether every server that reads our snapshots can read this payload, too.
    pub is_common: bool,
}

/// Maximum key length for sending field expiry times as separate commands, each of which repeats the key. For longer
/// keys, the expiry times stay in the payload.
pub const LONGEST_REPEATED_KEY: usize = 1024;

/// Serializes a value as a `DUMP` payload.
#[must_use]
#[doc(hidden)]
pub fn dump(value: ValueRef<'_>) -> Vec<u8> {
    dump_in(Dialect::default(), value)
}

/// Serializes a value as a `DUMP` payload. The dialect only affects streams and hashes with expiring fields.
#[must_use]
#[doc(hidden)]
pub fn dump_in(dialect: Dialect, value: ValueRef<'_>) -> Vec<u8> {
    /// The RDB version that all Valkey releases can read.
    const OF_VALKEY: u16 = 11;
    const OF_REDIS_8_8: u16 = 14;
    let (mut piece, layout) = (Piece::default(), Layout::for_value(value, dialect));
    if let ValueRef::Stream(stream) = value {
        let (kind, version) = match (kind_of(value, layout), dialect) {
            (kind::STREAM_5, _) => (kind::STREAM_5, OF_REDIS_8_8),
            (_, Dialect::Valkey) => (kind::STREAM_3, OF_VALKEY),
            (kind, Dialect::Redis) => (kind, WRITTEN_VERSION),
        };
        piece.bytes.push(kind);
        piece.stream(stream, kind);
        return seal(piece.bytes, version);
    }
    piece.bytes.push(kind_of(value, layout));
    piece.value(value, layout);
    seal(piece.bytes, layout.version())
}

/// Serializes a hash without its field expiry times.
pub(crate) fn dump_without_times(hash: &Hash) -> Vec<u8> {
    let mut piece = Piece::default();
    piece.bytes.push(kind::HASH);
    piece.value(ValueRef::Hash(hash), Layout::PLAIN);
    seal(piece.bytes, WRITTEN_VERSION)
}

/// Serializes function libraries as a `FUNCTION DUMP` payload.
#[must_use]
pub fn dump_libraries(texts: &[Text]) -> Vec<u8> {
    let mut piece = Piece::default();
    piece.libraries(texts);
    seal(piece.bytes, WRITTEN_VERSION)
}

/// Appends the footer: the RDB version and the checksum.
pub(crate) fn seal(mut payload: Vec<u8>, version: u16) -> Vec<u8> {
    payload.extend_from_slice(&version.to_le_bytes());
    let checksum = crc_fast::checksum(CRC, &payload);
    payload.extend_from_slice(&checksum.to_le_bytes());
    payload
}

/// Presents a payload of any size as a snapshot with one key in database 0. The checksum is not verified.
///
/// # Errors
/// If the payload cannot be read or is too short.
#[doc(hidden)]
pub fn as_snapshot<R: Read + Seek>(
    key: &[u8],
    expire_at: u64,
    mut payload: R,
) -> io::Result<impl Read + use<R>> {
    let (mut version, mut first) = ([0; 2], [0]);
    let length = payload.seek(SeekFrom::End(-10))?;
    payload.read_exact(&mut version)?;
    payload.rewind()?;
    payload.read_exact(&mut first)?;
    let version = true_version(first[0], u16::from_le_bytes(version));
    let mut head = match Dialect::of(version) {
        Dialect::Redis => format!("REDIS{version:04}").into_bytes(),
        Dialect::Valkey => format!("VALKEY{version:03}").into_bytes(),
    };
    if expire_at != 0 {
        head.push(opcode::EXPIRE_TIME_MS);
        head.extend(expire_at.to_le_bytes());
    }
    head.extend(first);
    kv_value::module_format::push_length(&mut head, key.len());
    head.extend_from_slice(key);
    let end = io::Cursor::new([opcode::EOF, 0, 0, 0, 0, 0, 0, 0, 0]);
    Ok(io::Cursor::new(head).chain(payload.take(length.saturating_sub(1))).chain(end))
}

/// Verifies a payload's footer. Returns the payload's body and RDB version.
fn unseal(payload: &[u8]) -> Result<(&[u8], u16), PayloadError> {
    let (body, checksum) = payload.split_last_chunk().ok_or(PayloadError::Footer)?;
    let (value, version) = body.split_last_chunk().ok_or(PayloadError::Footer)?;
    let version = u16::from_le_bytes(*version);
    if version == 0 || crc_fast::checksum(CRC, body) != u64::from_le_bytes(*checksum) {
        return Err(PayloadError::Footer);
    }
    Ok((value, version))
}

/// The name in the first line of a library, such as `#!lua name=cart`.
#[doc(hidden)]
#[must_use]
pub fn library_name(text: &[u8]) -> Vec<u8> {
    let line = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let words = line
        .split(u8::is_ascii_whitespace)
        .map(|word| word.iter().copied().filter(|byte| !b"\"'".contains(byte)));
    let mut words = words.map(|word| word.collect::<Vec<_>>());
    let named = words.find(|word| word.get(..5).is_some_and(|head| head.eq_ignore_ascii_case(b"name=")));
    named.map(|mut word| word.split_off(5)).unwrap_or_default()
}

/// Returns the source code of the libraries in a payload.
///
/// # Errors
/// If the payload is corrupt or contains anything other than libraries.
pub fn restore_libraries(payload: &[u8]) -> Result<Vec<Text>, PayloadError> {
    let (mut rest, _) = unseal(payload)?;
    let mut texts = Vec::new();
    while let Some((first, after)) = rest.split_first() {
        if *first != opcode::FUNCTION2 {
            return Err(PayloadError::Data);
        }
        rest = after;
        let mut source = Source::new(&mut rest);
        let text = source.short_string().map_err(|_| PayloadError::Data);
        source.settle();
        texts.push(text?.into());
    }
    Ok(texts)
}

/// Estimates the memory of a payload's value without decoding it. Because of compression and per-element overhead, the
/// value can be far larger than the payload. Returns `None` if the payload is invalid.
pub(crate) fn decoded_bytes(payload: &[u8]) -> Option<usize> {
    const PER_ELEMENT: u64 = 32;
    let (mut value, &[low, high, ..]) = payload.split_last_chunk::<10>()?;
    let version = true_version(*value.first()?, u16::from_le_bytes([low, high]));
    let mut source = Source::new(&mut value);
    let kind = read_kind(&mut source, version).ok()?;
    let has_table = matches!(kind, kind::SET..=kind::ZSET_2) || super::fields::is_expiring(kind, version);
    let mut rest = source.peek();
    if kind == kind::HASH_METADATA {
        rest = rest.get(8..)?; // the earliest expiry time
    }
    let count =
        if has_table && kind != kind::HASH_LISTPACK_EX { Source::new(rest).length().ok()? } else { 0 };
    let aux = &super::AuxFields::default();
    let header = KeyHeader { db: 0, key: &[], expire_at: 0, usage: None, aux, kind, version };
    let bytes = super::raw::skip_value(&mut source, header).ok()?;
    usize::try_from(bytes.saturating_add(count.saturating_mul(PER_ELEMENT)))
        .ok()
        .map(|bytes| bytes.max(payload.len()))
}

/// Decodes and fully validates a payload.
///
/// # Errors
/// If the payload is corrupt or its value has an unsupported type.
#[doc(hidden)]
pub fn restore(payload: &[u8]) -> Result<Restored, PayloadError> {
    let (mut value, version) = unseal(payload)?;
    let version = value.first().map_or(version, |&kind| true_version(kind, version));
    let mut source = Source::new(&mut value);
    let read = read(&mut source, version);
    source.settle();
    match read {
        // No key may hold an empty collection.
        Ok(read) if value.is_empty() && !read.is_empty_collection() => {
            Ok(Restored { value: read, is_common: version <= WRITTEN_VERSION })
        }
        Ok(_) => Err(PayloadError::Data),
        Err(RdbErrorKind::UnsupportedType { kind, .. }) if kind::is_known(kind) => {
            Err(PayloadError::Unsupported(kind::describe(kind)))
        }
        Err(RdbErrorKind::UnsupportedType { kind, .. }) if version > WRITTEN_VERSION => {
            Err(PayloadError::UnknownType(kind))
        }
        Err(_) => Err(PayloadError::Data),
    }
}

/// Infers a payload's actual RDB version from its value type. RedisShake labels every snapshot value as
/// version 6, but hashes with expiring fields did not exist before version 12, so their type identifies the
/// dialect.
fn true_version(kind: u8, label: u16) -> u16 {
    let first_of = |dialect: Dialect| dialect.with_expiring_fields().0;
    match kind {
        _ if label >= first_of(Dialect::Redis) => label,
        kind::HASH_2 => first_of(Dialect::Valkey),
        kind::HASH_METADATA | kind::HASH_LISTPACK_EX => first_of(Dialect::Redis),
        _ => label,
    }
}

/// Reads the type code of the value.
fn read_kind(source: &mut Source<&mut &[u8]>, version: u16) -> Result<u8, RdbError> {
    let first = source.byte()?;
    if (first, Dialect::of(version)) == (opcode::KEY_META, Dialect::Redis) {
        return skip_key_meta(source).and_then(|()| source.byte());
    }
    Ok(first)
}

fn read(source: &mut Source<&mut &[u8]>, version: u16) -> Result<Value, RdbErrorKind> {
    let mut text = Vec::new();
    let value = match read_kind(source, version).map_err(|error| error.kind)? {
        kind::STRING => source.string(&mut text).map(|()| Value::string(&text)),
        kind => collection(source, (kind, version), &[], &mut text, (&mut Builder::default(), &mut None)),
    };
    value.map_err(|error| error.kind)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::keyspace::{At, Expire, Keyspace};

    const AT: At = At { db: 0, now: 1 };

    fn value_of(payload: &[u8]) -> Result<Value, PayloadError> {
        restore(payload).map(|restored| restored.value)
    }

    fn sealed(body: &[u8], version: u16) -> Vec<u8> {
        let mut payload = body.to_vec();
        payload.extend(version.to_le_bytes());
        let checksum = crc_fast::checksum(CRC, &payload);
        payload.extend(checksum.to_le_bytes());
        payload
    }

    #[test]
    fn payloads_of_redis_are_read() {
        // These are the replies to DUMP after SET k v and RPUSH l a 1 on Redis 7.0.
        let text = value_of(b"\x00\x01v\n\x00\x91\x08\xce\xb2\x198\x8a\xce").unwrap();
        assert!(matches!(text, Value::Str(text) if text.bytes() == b"v"));
        let list =
            b"\x12\x01\x02\x0c\x0c\x00\x00\x00\x02\x00\x81a\x02\x01\x01\xff\n\x00\x94\x96+#\xac\x17\xaa\x85";
        let list = restore(list).unwrap();
        assert!(!list.is_common, "Redis 5 knows no listpacks of lists");
        assert!(matches!(list.value, Value::List(list) if list.len() == 2));
    }

    #[test]
    fn what_is_malformed_is_told_apart() {
        assert_eq!(value_of(b"").unwrap_err(), PayloadError::Footer);
        assert_eq!(value_of(&sealed(b"\x00\x01v", 0)).unwrap_err(), PayloadError::Footer);
        for version in [13, 14, 79, 80, 81] {
            assert!(value_of(&sealed(b"\x00\x01v", version)).is_ok());
            assert_eq!(value_of(&sealed(b"\x63\x01v", version)).unwrap_err(), PayloadError::UnknownType(99));
        }
        assert!(
            value_of(&sealed(b"\xf3\x01name\x02\x05\x00\x00\x01v", 13)).is_ok(),
            "data of a module at the key"
        );
        for body in [&b""[..], b"\x00", b"\x00\x05v", b"\x00\x01vv", b"\x01\x00", b"\xff", b"\xfa\x01a\x01b"]
        {
            assert_eq!(value_of(&sealed(body, 9)).unwrap_err(), PayloadError::Data, "{body:?}");
        }
        assert_eq!(
            value_of(&sealed(b"\x1c\x00", 14)).unwrap_err(),
            PayloadError::Unsupported("a Redis array")
        );
    }

    #[test]
    fn times_of_fields_are_read_under_an_older_version_and_are_not_common() {
        let mut hash = Hash::default();
        hash.set_expiring(b"f", b"v", 4_102_444_800_000);
        for dialect in [Dialect::Redis, Dialect::Valkey] {
            let payload = dump_in(dialect, ValueRef::Hash(&hash));
            let restored = restore(&sealed(unseal(&payload).unwrap().0, 6)).unwrap();
            assert!(!restored.is_common);
        }
    }

    #[test]
    fn a_changed_byte_is_noticed() {
        let mut keyspace = Keyspace::new(1);
        keyspace.set_str(AT, b"k", &b"text ".repeat(20), Expire::Never);
        let good = dump(keyspace.peek_entry(AT, b"k").unwrap().value.resident().unwrap());
        assert!(restore(&good).unwrap().is_common);
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            assert_eq!(value_of(&bad).unwrap_err(), PayloadError::Footer, "byte {at}");
        }
    }

    proptest! {
        #[test]
        fn no_bytes_panic(body in prop::collection::vec(any::<u8>(), 0..200), kind in 0u8..26) {
            let _ = restore(&sealed(&body, 11));
            let typed: Vec<u8> = std::iter::once(kind).chain(body).collect();
            let _ = restore(&sealed(&typed, 11));
        }
    }
}
