//! Reads a snapshot item by item. All input is validated, and errors report the offset of the first invalid
//! byte.

use std::cell::Cell;
use std::io::BufRead;
use std::sync::Arc;

use kv_crdt::{Dot, Wire};
use kv_types::id::Epoch;
use kv_value::page::Stub;

use super::collection::{Builder, collection};
use super::raw::skip_value;
use super::source::{Source, split_plain, split_string};
use super::{
    AuxFields, Dialect, FIRST_OF_VALKEY, FIRST_WITH_CRC, RdbError, RdbErrorKind, chunked, kind, opcode,
};
use crate::keyspace::{ResidentEntry, Usage};
use crate::types;
use crate::value::chunked::ChunkTable;
use crate::value::{LONG, Str, Value, ValueRef};

/// Keys in error messages are truncated to this many bytes.
const MAX_KEY_IN_ERRORS: usize = 128;

/// The name in [`AuxFields::modules`] for metadata that modules attach to keys, which has no module type.
const KEY_METADATA: &str = "key-metadata";

/// The value of a key.
#[derive(Debug)]
#[doc(hidden)]
pub enum SnapshotValue<'a> {
    /// A string.
    Text(&'a [u8]),
    /// Any other value. It may be an empty collection.
    Collection(Value),
}

/// A key with its value.
#[derive(Debug)]
#[doc(hidden)]
pub struct SnapshotKey<'a> {
    /// The database.
    pub db: u64,
    /// The key.
    pub key: &'a [u8],
    /// The value.
    pub content: SnapshotValue<'a>,
    /// Expiry time in Unix milliseconds, or 0 for no expiry.
    pub expire_at: u64,
    /// Access metadata, if the snapshot contains any.
    pub usage: Option<Usage>,
    /// The auxiliary fields of the snapshot that were read so far.
    pub aux: &'a AuxFields,
}

impl SnapshotKey<'_> {
    /// Returns the item as an entry for writing to another snapshot, without its access metadata.
    #[must_use]
    pub fn entry(&self) -> ResidentEntry<'_> {
        let value = match &self.content {
            SnapshotValue::Text(bytes) => ValueRef::Str { bytes, edited: false },
            SnapshotValue::Collection(value) => value.into(),
        };
        ResidentEntry::new(self.key, value, self.expire_at, None)
    }
}

/// Reads a whole snapshot, verifies its checksum and passes every item to `visit`. Returns the auxiliary
/// fields. No input past the end of the snapshot is consumed. For an active-active site, only client-visible
/// keys are passed.
///
/// # Errors
/// If the snapshot is invalid or `visit` rejects an item. The caller must then discard the items already
/// received.
#[doc(hidden)]
pub fn read_keys(
    input: impl BufRead,
    mut visit: impl FnMut(SnapshotKey<'_>) -> Result<(), RdbErrorKind>,
) -> Result<AuxFields, RdbError> {
    let mut shown = u64::MAX;
    read_all(
        Source::new(input),
        None,
        |_| false,
        |found| match found {
            Found::Item(item) if item.db < shown => visit(item),
            Found::Contexts(databases, _) => {
                shown = databases as u64;
                Ok(())
            }
            Found::Begin(_) | Found::Item(_) | Found::Dot(_) | Found::End => Ok(()),
            _ => Err(NO_DISK),
        },
    )
}

/// The error for a snapshot that refers to values on disk when no value log is available.
pub(super) const NO_DISK: RdbErrorKind =
    RdbErrorKind::Unsupported("a file with values on disk (kv-tiering) without its \"values\" directory");

/// The information needed to decompress a string later.
#[derive(Clone, Copy)]
pub(super) struct Packing {
    /// The decompressed length.
    pub(super) len: usize,
    /// The string's end offset in the snapshot, for error reporting.
    pub(super) offset: u64,
}

/// An event produced while reading a snapshot.
pub(super) enum Found<'a> {
    Item(SnapshotKey<'a>),
    /// An item whose string is still compressed.
    Packed(SnapshotKey<'a>, Packing),
    /// The snapshot comes from an active-active site with this many client-visible databases.
    Contexts(usize, crate::keyspace::StoredSlots),
    /// The active-active write ID of the next key.
    Dot(Dot),
    Segment {
        number: u64,
        id: u64,
    },
    /// A value that may be large is about to be read. These are the auxiliary fields so far.
    Begin(&'a AuxFields),
    /// The collection being read has grown. The receiver may split it into chunks.
    Growing(Option<&'a mut Value>),
    Cold {
        db: u64,
        key: &'a [u8],
        stub: Stub,
        expire_at: u64,
        usage: Option<Usage>,
    },
    /// The snapshot is complete and its checksum is valid.
    End,
}

/// Like [`read_keys`], for a snapshot that may refer to values on disk. Growth is only reported if `chunks` is
/// given. `takes_packed` selects the keys whose strings may be passed on still compressed or, if they are long,
/// as a [`Value`].
pub(super) fn read_all(
    source: Source<impl BufRead>,
    chunks: Option<&Arc<ChunkTable>>,
    takes_packed: impl Fn(&[u8]) -> bool,
    visit: impl FnMut(Found<'_>) -> Result<(), RdbErrorKind>,
) -> Result<AuxFields, RdbError> {
    read_items(source, chunks, takes_packed, None, visit)
}

/// Everything that precedes a value in a snapshot.
#[derive(Clone, Copy)]
pub(crate) struct KeyHeader<'a> {
    pub db: u64,
    pub key: &'a [u8],
    pub expire_at: u64,
    pub usage: Option<Usage>,
    pub aux: &'a AuxFields,
    pub kind: u8,
    pub version: u16,
}

impl KeyHeader<'_> {
    pub(crate) fn corrupt(&self, what: &'static str) -> RdbErrorKind {
        RdbErrorKind::CorruptValue { key: shown(self.key), what }
    }

    pub(crate) fn unsupported(&self) -> RdbErrorKind {
        RdbErrorKind::UnsupportedType { key: shown(self.key), kind: self.kind }
    }
}

/// Consumes the value that follows a header.
type ValueReader<'a, R> = &'a mut dyn FnMut(&mut Source<R>, KeyHeader<'_>) -> Result<(), RdbError>;

/// Like [`read_keys`], but leaves the reading of each value to the caller.
pub(crate) fn read_headers<R: BufRead>(input: R, read: ValueReader<'_, R>) -> Result<AuxFields, RdbError> {
    read_stored_headers(input, |source, header, metadata| {
        if metadata.is_hidden { skip_value(source, header).map(drop) } else { read(source, header) }
    })
}

/// What the snapshot of an active-active site records about a key.
pub(super) struct SiteMetadata {
    /// Whether the key is in a database that clients cannot see.
    is_hidden: bool,
    pub(super) dot: Option<Dot>,
}

/// Like [`read_headers`], but includes the hidden databases of an active-active site.
pub(super) fn read_stored_headers<R: BufRead>(
    input: R,
    mut read: impl FnMut(&mut Source<R>, KeyHeader<'_>, SiteMetadata) -> Result<(), RdbError>,
) -> Result<AuxFields, RdbError> {
    let (visible, dot) = (Cell::new(u64::MAX), Cell::new(None));
    let mut read = |source: &mut Source<R>, header: KeyHeader<'_>| {
        read(source, header, SiteMetadata { is_hidden: header.db >= visible.get(), dot: dot.take() })
    };
    let visit = |found: Found<'_>| {
        match found {
            Found::Contexts(databases, _) => visible.set(databases as u64),
            Found::Dot(next) => dot.set(Some(next)),
            Found::End => {}
            _ => return Err(NO_DISK),
        }
        Ok(())
    };
    read_items(Source::new(input), None, |_| false, Some(&mut read), visit)
}

fn read_items<R: BufRead>(
    mut source: Source<R>,
    chunks: Option<&Arc<ChunkTable>>,
    takes_packed: impl Fn(&[u8]) -> bool,
    mut values: Option<ValueReader<'_, R>>,
    mut visit: impl FnMut(Found<'_>) -> Result<(), RdbErrorKind>,
) -> Result<AuxFields, RdbError> {
    let version = header(&mut source)?;
    let dialect = Dialect::of(version);
    let mut aux = AuxFields::default();
    let (mut db, mut expire_at, mut usage) = (0, 0, None);
    let (mut key, mut text, mut builder) = (Vec::new(), Vec::new(), Builder::default());
    loop {
        match source.byte()? {
            opcode::EOF => break,
            opcode::SELECT_DB => db = source.length()?,
            opcode::EXPIRE_TIME_MS => expire_at = expiry(i64::from_le_bytes(source.array()?)),
            opcode::EXPIRE_TIME => expire_at = expiry(i64::from(i32::from_le_bytes(source.array()?)) * 1000),
            opcode::IDLE => usage = Some(Usage::Idle(source.length()?)),
            opcode::FREQ => usage = Some(Usage::Frequency(source.byte()?)),
            opcode::AUX => {
                let (name, value) = (source.short_string()?, source.short_string()?);
                note_aux(&mut aux, &name, &value);
            }
            opcode::FUNCTION2 => aux.functions.push(source.short_string()?.into()),
            opcode::KEY_META if dialect == Dialect::Redis => {
                skip_key_meta(&mut source)?;
                note_skipped_key_meta(&mut aux);
            }
            opcode::CONTEXTS | opcode::CONTEXTS_WITH_FLOORS => {
                source.string(&mut text)?;
                let (databases, contexts) =
                    Wire::decode(&text).map_err(|_| source.corrupt("the slot contexts are invalid"))?;
                visit(Found::Contexts(databases, contexts)).map_err(|kind| source.error(kind))?;
            }
            opcode::DOT => {
                visit(Found::Dot(Dot::from_bytes(source.array()?))).map_err(|kind| source.error(kind))?
            }
            opcode::SEGMENT if aux.aof_base => {
                let (number, id) = (source.length()?, u64::from_le_bytes(source.array()?));
                visit(Found::Segment { number, id }).map_err(|kind| source.error(kind))?;
            }
            opcode::COLD_KEY if aux.aof_base => {
                source.string(&mut key)?;
                source.string(&mut text)?;
                let stub = Stub::from_bytes(&text)
                    .ok_or_else(|| source.corrupt("the disk location of a value is invalid"))?;
                let (expire_at, usage) = (std::mem::take(&mut expire_at), usage.take());
                visit(Found::Cold { db, key: &key, stub, expire_at, usage })
                    .map_err(|kind| source.error(kind))?;
            }
            opcode::CHUNKED_KEY if aux.aof_base => {
                source.string(&mut key)?;
                let chunks = chunks.ok_or_else(|| source.error(NO_DISK))?;
                let content = SnapshotValue::Collection(chunked::read(&mut source, chunks, &mut visit)?);
                let (expire_at, usage) = (std::mem::take(&mut expire_at), usage.take());
                visit(Found::Item(SnapshotKey { db, key: &key, content, expire_at, usage, aux: &aux }))
                    .map_err(|kind| source.error(kind))?;
            }
            opcode::MODULE_AUX => skip_module_aux(&mut source, &mut aux)?,
            opcode @ opcode::FIRST..=opcode::RESIZE_DB => skip(&mut source, opcode)?,
            kind => {
                let (expire_at, usage) = (std::mem::take(&mut expire_at), usage.take());
                let header = KeyHeader { db, key: &[], expire_at, usage, aux: &aux, kind, version };
                if let Some(read) = &mut values {
                    source.string(&mut key)?;
                    read(&mut source, KeyHeader { key: &key, ..header })?;
                    continue;
                }
                if kind == kind::STRING
                    && visit_buffered_string(&mut source, header, &takes_packed, &mut visit)?
                {
                    continue;
                }
                visit(Found::Begin(&aux)).map_err(|kind| source.error(kind))?;
                source.string(&mut key)?;
                let content = if kind == kind::STRING {
                    source.string(&mut text)?;
                    if text.len() >= LONG && takes_packed(&key) {
                        SnapshotValue::Collection(Str::from_buffer(std::mem::take(&mut text)).into())
                    } else {
                        SnapshotValue::Text(&text)
                    }
                } else {
                    let header = KeyHeader { key: &key, ..header };
                    let buffers = (&mut text, &mut builder);
                    SnapshotValue::Collection(read_collection(
                        &mut source,
                        header,
                        buffers,
                        chunks.is_some(),
                        &mut visit,
                    )?)
                };
                let item = SnapshotKey { db, key: &key, content, expire_at, usage, aux: &aux };
                visit(Found::Item(item)).map_err(|kind| source.error(kind))?;
            }
        }
    }
    if version >= FIRST_WITH_CRC {
        check(&mut source)?;
    }
    source.settle();
    visit(Found::End).map_err(|kind| source.error(kind))?;
    Ok(aux)
}

/// The fast path for strings: visits the next key without copying it, if the key and its value are fully buffered.
/// Returns whether they were.
#[inline]
fn visit_buffered_string<R: BufRead>(
    source: &mut Source<R>,
    KeyHeader { db, expire_at, usage, aux, .. }: KeyHeader<'_>,
    takes_packed: impl Fn(&[u8]) -> bool,
    visit: &mut impl FnMut(Found<'_>) -> Result<(), RdbErrorKind>,
) -> Result<bool, RdbError> {
    let (start, ready) = (source.offset(), source.peek());
    let Some((key, rest)) = split_plain(ready) else { return Ok(false) };
    let Some((text, len, rest)) = split_string(rest) else { return Ok(false) };
    if len.is_some_and(|len| len >= LONG || !takes_packed(key)) {
        return Ok(false);
    }
    let taken = ready.len() - rest.len();
    let item = SnapshotKey { db, key, content: SnapshotValue::Text(text), expire_at, usage, aux };
    let outcome = visit(match len {
        Some(len) => Found::Packed(item, Packing { len, offset: start + taken as u64 }),
        None => Found::Item(item),
    });
    source.skip(taken);
    outcome.map(|()| true).map_err(|kind| source.error(kind))
}

/// Reads a value other than a string. With tiering, `visit` also sees the value as it grows.
fn read_collection<R: BufRead>(
    source: &mut Source<R>,
    KeyHeader { key, kind, version, .. }: KeyHeader<'_>,
    (text, builder): (&mut Vec<u8>, &mut Builder),
    is_tiered: bool,
    visit: &mut impl FnMut(Found<'_>) -> Result<(), RdbErrorKind>,
) -> Result<Value, RdbError> {
    let mut outcome = Ok(());
    let mut report = |value: &mut Value| {
        if outcome.is_ok() {
            outcome = visit(Found::Growing(Some(value)));
        }
        if outcome.is_err() {
            // There is no memory for the rest of the value, so read and discard it.
            *value = Value::string(b"");
        }
    };
    let growth = &mut is_tiered.then_some(&mut report as _);
    let value = collection(source, (kind, version), key, text, (builder, growth));
    outcome.map_err(|kind| source.error(kind))?;
    if text.capacity() >= LONG {
        *text = Vec::new();
    }
    value
}

fn header<R: BufRead>(source: &mut Source<R>) -> Result<u16, RdbError> {
    let head: [u8; 9] = source.array()?;
    let families = [(&b"REDIS"[..], 1..FIRST_OF_VALKEY), (b"VALKEY", FIRST_OF_VALKEY..u16::MAX)];
    let found = families.iter().find_map(|(magic, versions)| Some((versions, head.strip_prefix(*magic)?)));
    let Some((versions, digits)) = found.filter(|(_, digits)| digits.iter().all(u8::is_ascii_digit)) else {
        return Err(source.error(RdbErrorKind::NotRdb));
    };
    let version = digits.iter().fold(0, |number, digit| number * 10 + u16::from(digit - b'0'));
    if !versions.contains(&version) {
        return Err(source.error(RdbErrorKind::Version(version)));
    }
    Ok(version)
}

fn check<R: BufRead>(source: &mut Source<R>) -> Result<(), RdbError> {
    let expected = source.checksum();
    let found = u64::from_le_bytes(source.array()?);
    // A checksum of 0 means that the writer had `rdbchecksum no` set.
    if found != 0 && found != expected {
        return Err(source.error(RdbErrorKind::Checksum { expected, found }));
    }
    Ok(())
}

/// Converts an expiry. 0 means "never" in the keyspace, so times before 1970 become 1.
fn expiry(millis: i64) -> u64 {
    u64::try_from(millis).unwrap_or(1).max(1)
}

fn note_aux(aux: &mut AuxFields, name: &[u8], value: &[u8]) {
    let Ok(text) = std::str::from_utf8(value) else { return };
    match name {
        b"redis-ver" | b"valkey-ver" => aux.redis_ver = Some(text.to_owned()),
        b"ctime" => aux.ctime = text.parse().ok(),
        b"used-mem" => aux.used_mem = text.parse().ok(),
        b"repl-id" => aux.repl_id = Some(text.to_owned()),
        b"repl-offset" => aux.repl_offset = text.parse().ok(),
        b"repl-stream-db" => aux.repl_stream_db = text.parse().ok(),
        b"kv-write-epoch" => aux.write_epoch = text.parse().ok().map(Epoch),
        b"kv-site" if value.starts_with(super::SITE_RECORD) => aux.site_record = Some(value.into()),
        b"aof-base" => aux.aof_base = text == "1",
        _ => {}
    }
}

/// Skips a module's auxiliary data, and notes the module if anything of value is lost. A module that has no indexes
/// or similar objects writes only numbers.
fn skip_module_aux<R: BufRead>(source: &mut Source<R>, aux: &mut AuxFields) -> Result<(), RdbError> {
    const MAX_NAMES: usize = 64;
    let id = source.length()?;
    let (has_strings, name) = (skip_module_data(source)? > 0, super::module_name(id));
    if types::by_rdb_id(id).is_none() {
        aux.left_out = aux.left_out.saturating_add(1);
        if has_strings && aux.modules.len() < MAX_NAMES && !aux.modules.contains(&name) {
            aux.modules.push(name);
        }
    }
    Ok(())
}

/// Skips size hints, and rejects unsupported opcodes.
fn skip<R: BufRead>(source: &mut Source<R>, opcode: u8) -> Result<(), RdbError> {
    match opcode {
        opcode::SLOT_INFO => (0..3).try_for_each(|_| source.length().map(drop)),
        opcode::RESIZE_DB => (0..2).try_for_each(|_| source.length().map(drop)),
        opcode::FUNCTION_PRE_GA => {
            Err(source.error(RdbErrorKind::Unsupported("a function from a Redis 7 release candidate")))
        }
        opcode::HASH_TEMPLATES => Err(source.error(RdbErrorKind::Unsupported(kind::TEMPLATE_HASH))),
        opcode::SLOT_IMPORT => Err(source.error(RdbErrorKind::Unsupported("an unfinished slot import"))),
        _ => Err(source.error(RdbErrorKind::UnsupportedOperation(opcode))),
    }
}

fn note_skipped_key_meta(aux: &mut AuxFields) {
    if !aux.modules.iter().any(|name| name == KEY_METADATA) {
        aux.modules.push(KEY_METADATA.to_owned());
    }
    aux.left_out = aux.left_out.saturating_add(1);
}

/// Skips the module metadata attached to the next key. Each item is a four-byte identifier followed by its
/// data.
pub(super) fn skip_key_meta<R: BufRead>(source: &mut Source<R>) -> Result<(), RdbError> {
    (0..source.length()?)
        .try_for_each(|_| source.array::<4>().and_then(|_| skip_module_data(source).map(drop)))
}

/// Returns the uncompressed size of the strings in the data.
pub(super) fn skip_module_data<R: BufRead>(source: &mut Source<R>) -> Result<u64, RdbError> {
    let mut size = 0_u64;
    loop {
        match source.length()? {
            0 => return Ok(size),
            1 | 2 => source.length().map(drop)?,
            3 => source.array::<4>().map(drop)?,
            4 => source.array::<8>().map(drop)?,
            5 => size = size.saturating_add(source.skip_string()?),
            _ => return Err(source.corrupt("unknown type in module data")),
        }
    }
}

pub(super) fn shown(key: &[u8]) -> String {
    String::from_utf8_lossy(key.get(..MAX_KEY_IN_ERRORS).unwrap_or(key)).into_owned()
}
