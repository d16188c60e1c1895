//! Converts a snapshot into chunks while reading it.

use std::io::{self, BufRead, BufReader, Read, Seek, Write};
use std::path::Path;

use tempfile::SpooledTempFile;

use super::entries::{push_elements, push_expiry, push_removal};
use super::large::string_part;
use super::{CHUNK, snapshot_stream};
use crate::keyspace::{ResidentEntry, Usage};
use crate::rdb::collection::{Builder, collection};
use crate::rdb::fields::is_expiring;
use crate::rdb::module::WithoutBulkData;
use crate::rdb::payload::{LONGEST_REPEATED_KEY, seal};
use crate::rdb::raw::{Sink, copy_value};
use crate::rdb::reader::{KeyHeader, read_headers};
use crate::rdb::source::Source;
use crate::rdb::streams::is_stream;
use crate::rdb::{AuxFields, RdbError, RdbErrorKind, kind, module_name};
use crate::resp::{Protocol, Reply, encode, format_float};
use crate::types;
use crate::value::{List, Value, ZSet};

/// A spooled value of up to this many bytes stays in memory and becomes a single `RESTORE`.
const SMALL: usize = 1024 * 1024;

/// Commands that recreate a key or a part of it. They must be applied in order, without expiring keys.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Chunk<'a> {
    pub db: u64,
    pub key: &'a [u8],
    /// Complete RESP commands. The first chunk replaces any existing value, and the last sets the expiry. The
    /// last chunk may be empty.
    pub commands: &'a [u8],
    pub is_first: bool,
    pub is_last: bool,
    /// Expiry time in Unix milliseconds, or 0 for no expiry.
    pub expire_at: u64,
    pub usage: Option<Usage>,
    pub aux: &'a AuxFields,
}

/// Like [`read_keys`](crate::rdb::read_keys), but passes each key as one or more chunks. A large stream or
/// module value is spooled to the directory `scratch`, because its metadata follows its contents.
///
/// # Errors
/// If the snapshot is invalid, spooling fails or `visit` fails. The caller must then discard the chunks already
/// received.
pub fn read_chunks(
    input: impl BufRead,
    scratch: &Path,
    visit: impl FnMut(Chunk<'_>) -> Result<(), RdbErrorKind>,
) -> Result<AuxFields, RdbError> {
    read_supported_chunks(input, scratch, |_, _, _| false, visit)
}

/// Like [`read_chunks`], but calls `may_skip` with the database, key and type name of each unsupported module value.
///
/// # Errors
/// As for [`read_chunks`], and if `may_skip` returns false.
#[doc(hidden)]
pub fn read_supported_chunks(
    input: impl BufRead,
    scratch: &Path,
    mut may_skip: impl FnMut(u64, &[u8], &str) -> bool,
    mut visit: impl FnMut(Chunk<'_>) -> Result<(), RdbErrorKind>,
) -> Result<AuxFields, RdbError> {
    let (mut commands, mut text) = (Vec::new(), Vec::new());
    read_headers(input, &mut |source, header| {
        let KeyHeader { key, kind, version, expire_at, .. } = header;
        let out = &mut Output { header, commands: &mut commands, is_first: true, visit: &mut visit };
        if kind == kind::STRING {
            string(source, &mut text, out)?;
        } else {
            push_removal(out.commands, key);
            let repeats_long_key = is_expiring(kind, version) && key.len() > LONGEST_REPEATED_KEY;
            if kind == kind::MODULE || is_stream(kind, version) || repeats_long_key {
                let mut spool = Spool(SpooledTempFile::new_in(SMALL, scratch));
                let size = copy_value(source, header, &mut |bytes| {
                    spool.0.write_all(bytes).map_err(RdbErrorKind::Io)
                })?;
                if kind == kind::MODULE {
                    let id = spool.open()?.length()?;
                    if types::by_rdb_id(id).is_none() && may_skip(header.db, key, &module_name(id)) {
                        out.commands.clear();
                        return Ok(());
                    }
                }
                spooled(&mut spool, size, scratch, out).map_err(|error| source.error(error.kind))?;
            } else {
                elements(source, out)?;
            }
            push_expiry(out.commands, key, expire_at);
        }
        out.send(true).map_err(|kind| source.error(kind))
    })
}

/// Collects the commands for one key.
pub(super) struct Output<'a> {
    pub header: KeyHeader<'a>,
    pub commands: &'a mut Vec<u8>,
    is_first: bool,
    visit: &'a mut dyn FnMut(Chunk<'_>) -> Result<(), RdbErrorKind>,
}

impl Output<'_> {
    pub(super) fn send_if_full(&mut self) -> Result<(), RdbErrorKind> {
        if self.commands.len() >= CHUNK { self.send(false) } else { Ok(()) }
    }

    fn send(&mut self, is_last: bool) -> Result<(), RdbErrorKind> {
        let KeyHeader { db, key, expire_at, usage, aux, .. } = self.header;
        let is_first = std::mem::take(&mut self.is_first);
        (self.visit)(Chunk { db, key, commands: self.commands, is_first, is_last, expire_at, usage, aux })?;
        self.commands.clear();
        self.commands.shrink_to(4 * CHUNK);
        Ok(())
    }

    /// Inserts arguments at `at`. Commands are built in place, so that a large element is in memory only once.
    fn insert(&mut self, at: usize, write: impl FnOnce(&mut Reply<'_>)) {
        let end = self.commands.len();
        write(&mut Reply::new(self.commands, Protocol::Resp2));
        let added = self.commands.len() - end;
        self.commands.split_at_mut(at).1.rotate_right(added);
    }

    /// Appends the next string of the snapshot as an argument.
    fn argument<R: BufRead>(&mut self, source: &mut Source<R>) -> Result<(), RdbError> {
        let start = self.commands.len();
        source.string_in_parts(|len, part| {
            if self.commands.len() == start {
                write!(self.commands, "${len}\r\n").map_err(RdbErrorKind::Io)?;
            }
            self.commands.extend_from_slice(part);
            Ok(())
        })?;
        self.commands.extend_from_slice(b"\r\n");
        Ok(())
    }
}

fn string<R: BufRead>(
    source: &mut Source<R>,
    text: &mut Vec<u8>,
    out: &mut Output<'_>,
) -> Result<(), RdbError> {
    let KeyHeader { key, expire_at, .. } = out.header;
    text.clear();
    source.string_in_parts(|len, part| {
        text.extend_from_slice(part);
        let size = string_part(len);
        while text.len() > size {
            if out.is_first {
                push_removal(out.commands, key);
            }
            encode(out.commands, &[b"APPEND", key, text.drain(..size).as_slice()]);
            out.send(false)?;
        }
        Ok(())
    })?;
    encode(out.commands, &[if out.is_first { b"SET" } else { b"APPEND" }, key, text]);
    push_expiry(out.commands, key, expire_at);
    Ok(())
}

/// Converts a list, set, sorted set or hash.
fn elements<R: BufRead>(source: &mut Source<R>, out: &mut Output<'_>) -> Result<(), RdbError> {
    let KeyHeader { key, kind, version, .. } = out.header;
    let (name, width): (&[u8], _) = match kind {
        kind::LIST => (b"RPUSH", 1),
        kind::SET => (b"SADD", 1),
        kind::ZSET_2 => (b"ZADD", 2),
        kind::HASH => (b"HSET", 2),
        kind::HASH_2 | kind::HASH_METADATA if is_expiring(kind, version) => (b"HSET", 2),
        _ => return packed(source, out),
    };
    let earliest = if kind == kind::HASH_METADATA { u64::from_le_bytes(source.array()?) } else { 0 };
    let (mut left, mut expiries) = (source.length()?, Vec::new());
    while left > 0 {
        let (start, mut count) = (out.commands.len(), 0);
        while left > 0 && out.commands.len() - start + expiries.len() < CHUNK.max(key.len()) {
            match kind {
                kind::LIST | kind::SET => out.argument(source)?,
                kind::ZSET_2 => scored_member(source, out)?,
                _ => field(source, earliest, &mut expiries, out)?,
            }
            (left, count) = (left - 1, count + width);
        }
        out.insert(start, |command| {
            command.array(2 + count);
            command.bulk(name);
            command.bulk(key);
        });
        out.commands.append(&mut expiries);
        out.send_if_full().map_err(|kind| source.error(kind))?;
    }
    Ok(())
}

fn scored_member<R: BufRead>(source: &mut Source<R>, out: &mut Output<'_>) -> Result<(), RdbError> {
    let start = out.commands.len();
    out.argument(source)?;
    let score = f64::from_le_bytes(source.array()?);
    if score.is_nan() {
        return Err(source.error(out.header.corrupt("a score is not a number")));
    }
    out.insert(start, |command| command.bulk(format_float(score).as_bytes()));
    Ok(())
}

/// Appends a field and its value. If the field has a TTL, also appends a command to `expiries`.
fn field<R: BufRead>(
    source: &mut Source<R>,
    earliest: u64,
    expiries: &mut Vec<u8>,
    out: &mut Output<'_>,
) -> Result<(), RdbError> {
    let KeyHeader { key, kind, .. } = out.header;
    let distance = if kind == kind::HASH_METADATA { source.length()? } else { 0 };
    let start = out.commands.len();
    out.argument(source)?;
    let name = start..out.commands.len();
    out.argument(source)?;
    let time = match kind {
        kind::HASH_2 => Some(u64::from_le_bytes(source.array()?)).filter(|time| *time != u64::MAX),
        _ => distance.checked_sub(1).map(|distance| earliest.saturating_add(distance)),
    };
    let Some(time) = time else { return Ok(()) };
    let time = i64::try_from(time.max(1))
        .map_err(|_| source.error(out.header.corrupt("the expiry time of a field is invalid")))?;
    let mut command = Reply::new(expiries, Protocol::Resp2);
    command.array(6);
    for word in [&b"HPEXPIREAT"[..], key, itoa::Buffer::new().format(time).as_bytes(), b"FIELDS", b"1"] {
        command.bulk(word);
    }
    command.raw(out.commands.get(name).unwrap_or_default());
    Ok(())
}

/// Converts a collection in an encoding that only Redis and Valkey write. Of these, only lists and sorted sets
/// can be large.
fn packed<R: BufRead>(source: &mut Source<R>, out: &mut Output<'_>) -> Result<(), RdbError> {
    let KeyHeader { key, kind, version, .. } = out.header;
    let mut outcome = Ok(());
    let mut send = |value: Value| {
        if outcome.is_ok() {
            push_elements(out.commands, &ResidentEntry::new(key, (&value).into(), 0, None));
            outcome = out.send_if_full();
        }
    };
    let mut drain = |value: &mut Value| match value {
        _ if value.memory() < CHUNK => {}
        Value::List(_) => send(std::mem::replace(value, List::default().into())),
        Value::ZSet(_) => send(std::mem::replace(value, ZSet::default().into())),
        _ => {}
    };
    let state = (&mut Builder::default(), &mut Some(&mut drain as _));
    let rest = collection(source, (kind, version), key, &mut Vec::new(), state)?;
    send(rest);
    outcome.map_err(|kind| source.error(kind))
}

/// The RDB encoding of a value that must be read more than once.
pub(super) struct Spool(SpooledTempFile);

impl Spool {
    /// Starts reading from the beginning.
    pub(super) fn open(&mut self) -> Result<Source<impl BufRead>, RdbError> {
        self.0.rewind().map_err(spool_error)?;
        Ok(Source::new(BufReader::new(&mut self.0)))
    }

    fn restore(&mut self, out: &mut Output<'_>) -> Result<(), RdbError> {
        let mut payload = vec![out.header.kind];
        self.0.rewind().and_then(|()| self.0.read_to_end(&mut payload)).map_err(spool_error)?;
        encode(out.commands, &[b"RESTORE", out.header.key, b"0", &seal(payload, out.header.version)]);
        Ok(())
    }
}

fn spool_error(error: io::Error) -> RdbError {
    RdbError { offset: 0, kind: RdbErrorKind::Io(error) }
}

fn spooled(spool: &mut Spool, size: u64, scratch: &Path, out: &mut Output<'_>) -> Result<(), RdbError> {
    match out.header.kind {
        kind::MODULE => module(spool, out),
        _ if size <= SMALL as u64 => spool.restore(out),
        kind if is_stream(kind, out.header.version) => snapshot_stream::convert(spool, scratch, out),
        _ => elements(&mut spool.open()?, out),
    }
}

fn module(spool: &mut Spool, out: &mut Output<'_>) -> Result<(), RdbError> {
    let header = out.header;
    let mut read = |visit: Sink<'_>| {
        let source = &mut spool.open()?;
        let id = source.length()?;
        let module = types::by_rdb_id(id).ok_or_else(|| source.error(header.unsupported()))?;
        let value = (module.read)(id, &mut WithoutBulkData { source, visit })?;
        value.ok_or_else(|| source.error(header.corrupt(module.invalid)))
    };
    let chunks = match read(&mut |_| Ok(()))? {
        Value::Module(value) => value.migration_chunks(header.key, CHUNK),
        _ => None,
    };
    let Some(mut chunks) = chunks else { return spool.restore(out) };
    read(&mut |data| {
        chunks.send_bulk_data(data, &mut |command| encode(out.commands, command));
        out.send_if_full()
    })?;
    // A type without bulk data has been read completely, and has sent nothing yet.
    while chunks.send_next(&mut |command| encode(out.commands, command)) {
        out.send_if_full().map_err(|kind| RdbError { offset: 0, kind })?;
    }
    Ok(())
}
