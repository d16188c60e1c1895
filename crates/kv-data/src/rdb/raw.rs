//! Copies or skips the values of a snapshot in constant memory, without decoding them.

use std::io::{self, BufRead, Read};

use kv_crdt::Dot;

use super::collection::{Builder, collection, text_score};
use super::reader::{KeyHeader, SiteMetadata, read_headers, read_stored_headers, skip_module_data};
use super::source::{Source, split_plain};
use super::{AuxFields, Dialect, RdbError, RdbErrorKind, fields, kind, lzf, streams};
use crate::keyspace::Usage;
use crate::types;
use crate::value::Value;

/// Approximate size of a chunk in bytes.
pub const CHUNK: usize = 64 * 1024;

/// Receives bytes in parts.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), RdbErrorKind>;

/// A part of a value in its RDB encoding.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct RawChunk<'a> {
    pub db: u64,
    pub key: &'a [u8],
    /// Expiry time in Unix milliseconds, or 0 for no expiry.
    pub expire_at: u64,
    pub usage: Option<Usage>,
    pub aux: &'a AuxFields,
    /// The RDB type code.
    pub kind: u8,
    /// For a hash with expiring fields, the dialect that a snapshot containing it must have.
    pub dialect: Option<Dialect>,
    pub bytes: &'a [u8],
    pub is_first: bool,
    pub is_last: bool,
    /// The key's write ID at an active-active site.
    pub dot: Option<Dot>,
    version: u16,
    /// In the last chunk, approximately how many bytes compression has saved in the whole value.
    saved: u64,
}

impl<'a> RawChunk<'a> {
    fn whole(header: KeyHeader<'a>, dot: Option<Dot>, bytes: &'a [u8]) -> Self {
        let KeyHeader { db, key, expire_at, usage, aux, kind, version } = header;
        let dialect = fields::is_expiring(kind, version).then(|| Dialect::of(version));
        let (is_first, is_last, saved) = (true, true, 0);
        Self { db, key, expire_at, usage, aux, kind, dialect, bytes, is_first, is_last, dot, version, saved }
    }
}

impl RawChunk<'_> {
    /// Whether the value is neither a string nor a module value.
    #[must_use]
    pub fn is_collection(&self) -> bool {
        !matches!(self.kind, kind::STRING | kind::MODULE)
    }

    /// The module type ID, if this is the first chunk of a module value that a node cannot load.
    #[must_use]
    pub fn unsupported_module(&self) -> Option<u64> {
        let id = (self.kind == kind::MODULE && self.is_first).then(|| Source::new(self.bytes).length())?;
        id.ok().filter(|id| types::by_rdb_id(*id).is_none())
    }

    /// The bytes of a string that consists of this chunk alone, unless it is compressed or integer-encoded.
    #[must_use]
    pub fn plain_string(&self) -> Option<&[u8]> {
        let is_whole_string = self.kind == kind::STRING && self.is_first && self.is_last;
        Some(split_plain(self.bytes).filter(|_| is_whole_string)?.0)
    }

    /// Decodes a value that consists of this chunk alone.
    ///
    /// # Errors
    /// If the value is invalid or incomplete.
    pub fn decode(&self) -> Result<Value, RdbError> {
        let (source, text) = (&mut Source::new(self.bytes), &mut Vec::new());
        match self.kind {
            kind::STRING => source.string(text).map(|()| Value::string(text)),
            kind => {
                collection(source, (kind, self.version), self.key, text, (&mut Builder::default(), &mut None))
            }
        }
    }

    /// Summed over the chunks of a large value, estimates its memory usage in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        // The offset of the element count, and the memory per element in addition to its encoding.
        let (count_at, overhead) = match self.kind {
            _ if !self.is_first => return self.bytes.len() + self.saved as usize,
            kind::LIST => (0, 1),
            kind::SET | kind::HASH | kind::HASH_2 => (0, 5),
            kind::HASH_METADATA => (8, 5),
            kind::ZSET_2 => (0, 40),
            _ => return self.bytes.len(),
        };
        let count = Source::new(self.bytes.get(count_at..).unwrap_or_default()).length().unwrap_or(0);
        self.bytes.len() + overhead * count.min(u32::MAX.into()) as usize
    }
}

/// Like [`read_keys`](super::read_keys), but passes each value in undecoded parts. Only the structure of the
/// values and the checksum are verified. The hidden databases of an active-active site are included.
///
/// # Errors
/// If the snapshot is invalid or `visit` fails. The caller must then discard the chunks already received.
pub fn read_raw(
    input: impl BufRead,
    mut visit: impl FnMut(RawChunk<'_>) -> Result<(), RdbErrorKind>,
) -> Result<AuxFields, RdbError> {
    let mut buffer = Vec::new();
    read_stored_headers(input, |source, header, SiteMetadata { dot, .. }| {
        if let Some(bytes) = buffered_string(source.peek(), header) {
            let (count, outcome) = (bytes.len(), visit(RawChunk::whole(header, dot, bytes)));
            source.skip(count);
            return outcome.map_err(|kind| source.error(kind));
        }
        let copy = |source: &mut _, sink: Sink<'_>| copy_value(source, header, sink);
        visit_chunks(source, (header, dot), &mut buffer, copy, &mut visit)
    })
}

/// Like [`read_raw`], but converts all values to the Redis dialect, so that snapshots of different servers can be merged.
/// The metadata of an active-active site is omitted.
///
/// # Errors
/// If the snapshot is invalid or `visit` fails. The caller must then discard the chunks already received.
#[doc(hidden)]
pub fn read_raw_as_redis(
    input: impl BufRead,
    mut visit: impl FnMut(RawChunk<'_>) -> Result<(), RdbErrorKind>,
) -> Result<AuxFields, RdbError> {
    let mut buffer = Vec::new();
    read_headers(input, &mut |source, header| {
        if header.kind == kind::HASH_2 && fields::is_expiring(header.kind, header.version) {
            let version = Dialect::Redis.with_expiring_fields().0;
            let header = KeyHeader { kind: kind::HASH_METADATA, version, ..header };
            return visit_chunks(source, (header, None), &mut buffer, fields::copy_as_redis, &mut visit);
        }
        let copy = |source: &mut _, sink: Sink<'_>| copy_value(source, header, sink);
        visit_chunks(source, (header, None), &mut buffer, copy, &mut visit)
    })
}

/// Divides the output of `copy`, which works like [`copy_value`], into chunks.
fn visit_chunks<R: BufRead>(
    source: &mut Source<R>,
    (header, dot): (KeyHeader<'_>, Option<Dot>),
    buffer: &mut Vec<u8>,
    copy: impl FnOnce(&mut Source<R>, Sink<'_>) -> Result<u64, RdbError>,
    mut visit: impl FnMut(RawChunk<'_>) -> Result<(), RdbErrorKind>,
) -> Result<(), RdbError> {
    let mut sent = 0;
    let mut send = |bytes: &mut Vec<u8>, size: Option<u64>| {
        let (is_first, is_last) = (sent == 0, size.is_some());
        sent += bytes.len() as u64;
        // The size is not verified, because nothing was decompressed.
        let saved = size.map_or(0, |size| size.min(sent.saturating_mul(lzf::RATIO)).saturating_sub(sent));
        visit(RawChunk { is_first, is_last, saved, ..RawChunk::whole(header, dot, bytes) })?;
        bytes.clear();
        Ok(())
    };
    let size = copy(source, &mut |bytes| {
        if buffer.len() >= CHUNK {
            send(buffer, None)?;
        }
        buffer.extend_from_slice(bytes);
        Ok(())
    })?;
    send(buffer, Some(size)).map_err(|kind| source.error(kind))
}

/// Passes the bytes of a value to `sink`. Returns the value's approximate uncompressed size.
pub(crate) fn copy_value<R: BufRead>(
    source: &mut Source<R>,
    header: KeyHeader<'_>,
    sink: Sink<'_>,
) -> Result<u64, RdbError> {
    if let Some(bytes) = buffered_string(source.peek(), header) {
        let count = bytes.len();
        sink(bytes).map_err(|kind| source.error(kind))?;
        source.skip(count);
        return Ok(count as u64);
    }
    let mut tee = Tee { source, sink, failure: None };
    let mut inner = Source::new(&mut tee);
    let size = skip_value(&mut inner, header).map(|strings| strings.max(inner.offset()));
    inner.settle();
    tee.failure.map_or(size.map_err(|error| error.kind), Err).map_err(|kind| source.error(kind))
}

/// Returns the encoded value if it is a short string at the start of `ready`, as most values are.
fn buffered_string<'a>(ready: &'a [u8], header: KeyHeader<'_>) -> Option<&'a [u8]> {
    let (_, rest) =
        split_plain(ready).filter(|(text, _)| header.kind == kind::STRING && text.len() < CHUNK)?;
    ready.get(..ready.len() - rest.len())
}

/// An input that passes all consumed bytes to a sink.
struct Tee<'a, R> {
    source: &'a mut Source<R>,
    sink: Sink<'a>,
    /// After a failure, the input appears to end.
    failure: Option<RdbErrorKind>,
}

impl<R: BufRead> Read for Tee<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(out)?;
        self.consume(count);
        Ok(count)
    }
}

impl<R: BufRead> BufRead for Tee<'_, R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.failure.is_none() {
            match self.source.ready() {
                Ok(ready) => return Ok(ready.get(..CHUNK).unwrap_or(ready)),
                Err(error) => self.failure = Some(error.kind),
            }
        }
        Ok(&[])
    }

    fn consume(&mut self, count: usize) {
        if let Some(bytes) = self.source.ready().ok().and_then(|ready| ready.get(..count)) {
            self.failure = self.failure.take().or((self.sink)(bytes).err());
            self.source.skip(count);
        }
    }
}

/// Skips a value. Returns the uncompressed size of its elements.
pub(super) fn skip_value<R: BufRead>(source: &mut Source<R>, header: KeyHeader<'_>) -> Result<u64, RdbError> {
    let KeyHeader { kind, version, .. } = header;
    let is_expiring = fields::is_expiring(kind, version);
    if is_expiring && kind != kind::HASH_2 {
        source.array::<8>()?;
    }
    match kind {
        kind::STRING
        | kind::HASH_ZIPMAP..=kind::HASH_ZIPLIST
        | kind::HASH_LISTPACK
        | kind::ZSET_LISTPACK
        | kind::SET_LISTPACK => source.skip_string(),
        kind::HASH_LISTPACK_EX if is_expiring => source.skip_string(),
        kind::MODULE => source.length().and_then(|_| skip_module_data(source)),
        kind::LIST..=kind::ZSET_2 | kind::LIST_QUICKLIST | kind::LIST_QUICKLIST_2 => {
            skip_elements(source, kind)
        }
        _ if is_expiring => skip_elements(source, kind),
        _ if streams::is_stream(kind, version) => {
            let size = skip_to_groups(source, kind)?;
            streams::groups(source, kind, |_, _| Ok(()))?;
            streams::skip_idempotence(source, kind).map(|bytes| size.saturating_add(bytes))
        }
        _ => Err(source.error(header.unsupported())),
    }
}

/// Skips the blocks and metadata of a stream. Returns the uncompressed size of the blocks.
pub(crate) fn skip_to_groups<R: BufRead>(source: &mut Source<R>, kind: u8) -> Result<u64, RdbError> {
    // Like the fields of a hash, the blocks are pairs of strings.
    let size = skip_elements(source, kind::HASH)?;
    streams::marks(source, kind).map(|_| size)
}

fn skip_elements<R: BufRead>(source: &mut Source<R>, kind: u8) -> Result<u64, RdbError> {
    let mut size = 0_u64;
    for _ in 0..source.length()? {
        if matches!(kind, kind::HASH_METADATA | kind::LIST_QUICKLIST_2) {
            source.length()?;
        }
        size = size.saturating_add(source.skip_string()?);
        if matches!(kind, kind::HASH | kind::HASH_2 | kind::HASH_METADATA) {
            size = size.saturating_add(source.skip_string()?);
        }
        match kind {
            kind::ZSET_2 | kind::HASH_2 => _ = source.array::<8>()?,
            kind::ZSET => _ = text_score(source)?,
            _ => {}
        }
    }
    Ok(size)
}
