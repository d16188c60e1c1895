//! Writes a snapshot incrementally into a buffer that the caller drains.
//!
//! Values are written with their plain, unpacked RDB types, which every reader supports and which are as
//! cheap to write as a copy. Compression and checksumming are slower, so they are left to a
//! [`Finisher`](super::Finisher), which can run on another thread.

use std::sync::{Arc, Mutex, PoisonError};

use kv_crdt::Wire;
use kv_value::module_format::push_length;

use super::{AuxFields, Dialect, Layout, Text, WRITTEN_VERSION, kind, lzf, opcode, streams};
use crate::keyspace::{Entry, Keyspace, ResidentEntry, Tracking, Usage};
use crate::value::stream::StreamId;
use crate::value::{Element, LONG, Stream, ValueRef};

/// A long string is passed to a sink in parts of this many bytes.
const TEXT_PART: usize = 64 * 1024;

/// Receives snapshot output as it is produced, so that no value has to be buffered whole.
#[doc(hidden)]
pub trait PieceSink: Send + std::fmt::Debug {
    /// Receives the next piece.
    fn push(&mut self, piece: Piece);
}

/// A piece of snapshot output, ready for a [`Finisher`](super::Finisher).
#[derive(Debug, Default)]
pub struct Piece {
    pub(super) bytes: Vec<u8>,
    /// Offsets of the length prefixes of strings that may be worth compressing.
    pub(super) strings: Vec<usize>,
    pub(super) sink: Option<Arc<Mutex<dyn PieceSink>>>,
}

impl Piece {
    /// Creates a buffer that is [flushed](Piece::flush) to `sink` before it grows beyond about [`LONG`] bytes.
    #[must_use]
    #[doc(hidden)]
    pub fn with_sink(sink: Arc<Mutex<dyn PieceSink>>) -> Self {
        Self { sink: Some(sink), ..Self::default() }
    }

    /// Creates a piece from serialised bytes, which will not be compressed.
    #[must_use]
    #[doc(hidden)]
    pub fn from_bytes(bytes: Vec<u8>) -> Self {
        Self { bytes, ..Self::default() }
    }

    /// The serialised bytes.
    #[must_use]
    #[doc(hidden)]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Moves the contents to the sink, if there is one.
    #[doc(hidden)]
    pub fn flush(&mut self) {
        if let Some(sink) = self.sink.as_ref().filter(|_| !self.bytes.is_empty()) {
            let (bytes, strings) = (std::mem::take(&mut self.bytes), std::mem::take(&mut self.strings));
            sink.lock().unwrap_or_else(PoisonError::into_inner).push(Self { bytes, strings, sink: None });
        }
    }

    /// Appends bytes that may be too long for one piece.
    #[inline]
    pub(super) fn raw(&mut self, bytes: &[u8]) {
        if self.bytes.len() + bytes.len() >= LONG && self.sink.is_some() {
            return self.raw_in_parts(bytes);
        }
        self.bytes.extend_from_slice(bytes);
    }

    #[cold]
    fn raw_in_parts(&mut self, bytes: &[u8]) {
        // A string can only be compressed if it is in one piece.
        for part in bytes.chunks(if bytes.len() < LONG { LONG } else { TEXT_PART }) {
            self.bytes.extend_from_slice(part);
            self.flush();
        }
    }

    /// Memory used by the piece, in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.bytes.len() + self.strings.len() * size_of::<usize>()
    }

    /// Whether nothing was written.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Appends the contents of `other`.
    #[doc(hidden)]
    pub fn append(&mut self, other: &Self) {
        let at = self.bytes.len();
        self.bytes.extend_from_slice(&other.bytes);
        self.strings.extend(other.strings.iter().map(|string| at + string));
    }

    pub(super) fn length(&mut self, length: usize) {
        push_length(&mut self.bytes, length);
    }

    pub(super) fn string(&mut self, text: &[u8]) {
        if let Some(number) = small_integer(text) {
            return self.integer(number);
        }
        if text.len() > lzf::TOO_SHORT {
            self.strings.push(self.bytes.len());
        }
        self.plain_string(text);
    }

    /// Writes a string that is never compressed.
    #[inline]
    pub(super) fn plain_string(&mut self, text: &[u8]) {
        self.length(text.len());
        self.raw(text);
    }

    /// Writes function libraries.
    pub(super) fn libraries(&mut self, texts: &[Text]) {
        for text in texts {
            self.bytes.push(opcode::FUNCTION2);
            self.string(text);
        }
    }

    /// Writes a collection element. A field's expiry time is omitted; [`Layout::write`] adds it.
    pub fn element(&mut self, element: Element<'_>) {
        match element {
            Element::One(text) => self.string(text),
            Element::Pair(field, value) | Element::Expiring(field, value, _) => {
                self.string(field);
                self.string(value);
            }
            Element::Scored(member, score) => {
                self.string(member);
                self.bytes.extend_from_slice(&score.to_le_bytes());
            }
        }
    }

    fn integer(&mut self, number: i32) {
        if let Ok(number) = i8::try_from(number) {
            self.bytes.push(0xc0);
            self.bytes.extend_from_slice(&number.to_le_bytes());
        } else if let Ok(number) = i16::try_from(number) {
            self.bytes.push(0xc1);
            self.bytes.extend_from_slice(&number.to_le_bytes());
        } else {
            self.bytes.push(0xc2);
            self.bytes.extend_from_slice(&number.to_le_bytes());
        }
    }

    /// Writes a value without its type.
    pub(super) fn value(&mut self, value: ValueRef<'_>, layout: Layout) {
        layout.begin(self);
        if !matches!(value, ValueRef::Str { .. } | ValueRef::Stream(_) | ValueRef::Module(_)) {
            self.length(value.elements());
        }
        if let Some(chunked) = value.chunked().filter(|_| !matches!(value, ValueRef::Stream(_))) {
            return chunked.each(|element| layout.write(self, element));
        }
        match value {
            ValueRef::Str { bytes, .. } => self.string(bytes),
            ValueRef::List(value) => value.iter().for_each(|item| self.element(Element::One(&item))),
            ValueRef::Set(value) => value.iter().for_each(|member| self.element(Element::One(&member))),
            ValueRef::Hash(value) if layout.kind().is_some() => {
                for (field, value, time) in value.entries() {
                    let (field, value) = (&*field, &*value);
                    let element = if time == 0 {
                        Element::Pair(field, value)
                    } else {
                        Element::Expiring(field, value, time)
                    };
                    layout.write(self, element);
                }
            }
            ValueRef::Hash(value) => {
                value.iter().for_each(|(field, value)| self.element(Element::Pair(&field, &value)));
            }
            ValueRef::ZSet(value) => {
                value.iter().for_each(|(score, member)| self.element(Element::Scored(&member, score)));
            }
            ValueRef::Stream(value) => self.stream(value, streams::kind_for(value, kind::STREAM_2)),
            ValueRef::Module(value) => {
                self.number(value.rdb_id());
                value.rdb_blocks().iter().for_each(|block| self.raw(block));
            }
        }
    }
}

/// Returns the plain RDB type for a value.
pub(super) fn kind_of(value: ValueRef<'_>, layout: Layout) -> u8 {
    match value {
        ValueRef::Str { .. } => kind::STRING,
        ValueRef::List(_) => kind::LIST,
        ValueRef::Set(_) => kind::SET,
        ValueRef::Hash(_) => layout.kind().unwrap_or(kind::HASH),
        ValueRef::ZSet(_) => kind::ZSET_2,
        ValueRef::Stream(value) => streams::kind_for(value, kind::STREAM_2),
        ValueRef::Module(_) => kind::MODULE,
    }
}

/// A snapshot being written. The caller may drain its buffer with [`RdbWriter::take`] at any time.
#[derive(Debug)]
pub struct RdbWriter {
    pub(super) out: Piece,
    db: Option<usize>,
    tracking: Tracking,
    dialect: Dialect,
    /// The snapshot's start time in Unix milliseconds.
    now: u64,
}

impl RdbWriter {
    /// Starts a snapshot by writing the magic string, version and auxiliary fields. `tracking` selects the
    /// access metadata to write.
    #[must_use]
    #[doc(hidden)]
    pub fn new(aux: &AuxFields, tracking: Tracking) -> Self {
        let now = aux.ctime.and_then(|seconds| u64::try_from(seconds).ok()).unwrap_or(0).saturating_mul(1000);
        let mut writer = Self { out: Piece::default(), db: None, tracking, dialect: Dialect::default(), now };
        writer.out.bytes.extend_from_slice(format!("REDIS{WRITTEN_VERSION:04}").as_bytes());
        writer.aux("redis-ver", Some(aux.redis_ver.as_deref().unwrap_or(kv_types::REDIS_VERSION)));
        writer.aux("redis-bits", Some(usize::BITS));
        writer.aux("ctime", aux.ctime);
        writer.aux("used-mem", aux.used_mem);
        writer.aux("repl-stream-db", aux.repl_stream_db);
        writer.aux("repl-id", aux.repl_id.as_deref());
        writer.aux("repl-offset", aux.repl_offset);
        writer.aux("kv-write-epoch", aux.write_epoch);
        writer.aux("aof-base", Some(u8::from(aux.aof_base)));
        writer.out.libraries(&aux.functions);
        aux.site_record.iter().for_each(|record| writer.site_record(record));
        writer
    }

    /// Starts a snapshot of the keyspace's current state. If any hash has expiring fields, the snapshot uses
    /// the first version that supports them in the keyspace's dialect.
    #[must_use]
    #[doc(hidden)]
    pub fn for_keyspace(aux: &AuxFields, keyspace: &Keyspace) -> Self {
        let mut writer = Self::new(aux, keyspace.tracking())
            .in_dialect(keyspace.dialect(), keyspace.has_expiring_fields());
        if let Some(active) = keyspace.active() {
            writer.out.bytes.push(if active.has_floors() {
                opcode::CONTEXTS_WITH_FLOORS
            } else {
                opcode::CONTEXTS
            });
            let mut slots = keyspace.databases().encode();
            active.write_slots(&mut slots);
            writer.out.plain_string(&slots);
        }
        writer
    }

    /// Sets the dialect of a newly started snapshot. If `has_expiring_fields`, also switches to the first
    /// version that supports them.
    #[must_use]
    pub fn in_dialect(mut self, dialect: Dialect, has_expiring_fields: bool) -> Self {
        self.dialect = dialect;
        if has_expiring_fields && let Some(head) = self.out.bytes.first_chunk_mut() {
            *head = *dialect.with_expiring_fields().1;
        }
        self
    }

    /// Writes additional function libraries.
    #[doc(hidden)]
    pub fn write_libraries(&mut self, texts: &[Text]) {
        self.out.libraries(texts);
    }

    /// Returns the layout in which a value's elements must be written.
    #[must_use]
    #[doc(hidden)]
    pub fn layout_for(&self, value: ValueRef<'_>) -> Layout {
        Layout::for_value(value, self.dialect)
    }

    pub(crate) fn site_record(&mut self, record: &[u8]) {
        self.out.bytes.push(opcode::AUX);
        self.out.string(b"kv-site");
        self.out.string(record);
    }

    fn aux(&mut self, name: &str, value: Option<impl ToString>) {
        if let Some(value) = value {
            self.out.bytes.push(opcode::AUX);
            self.out.string(name.as_bytes());
            self.out.string(value.to_string().as_bytes());
        }
    }

    /// Writes one key. Keys should be grouped by database, because each database switch costs a few bytes.
    #[doc(hidden)]
    pub fn write_entry(&mut self, db: usize, entry: &ResidentEntry<'_>) {
        self.head(db, entry);
        self.out.value(entry.value, self.layout_for(entry.value));
    }

    /// Writes a part of a key from another snapshot. Nothing else may be written between the parts of a key.
    #[doc(hidden)]
    pub fn write_raw(&mut self, chunk: &super::raw::RawChunk<'_>) {
        if chunk.is_first {
            let value = ValueRef::Str { bytes: &[], edited: false };
            self.before_key(chunk.db as usize, &ResidentEntry::new(chunk.key, value, chunk.expire_at, None));
            if let Some(dot) = chunk.dot {
                self.out.bytes.push(opcode::DOT);
                self.out.bytes.extend_from_slice(&dot.to_bytes());
            }
            self.out.bytes.push(chunk.kind);
            self.out.string(chunk.key);
        }
        self.text(chunk.bytes);
    }

    /// Writes an entry without its value.
    fn head(&mut self, db: usize, entry: &ResidentEntry<'_>) {
        self.before_key(db, entry);
        self.out.bytes.push(kind_of(entry.value, self.layout_for(entry.value)));
        self.out.string(entry.key);
    }

    /// Writes an entry's database, expiry time and access metadata.
    pub(super) fn before_key<V>(&mut self, db: usize, entry: &Entry<'_, V>) {
        if self.db != Some(db) {
            self.db = Some(db);
            self.out.bytes.push(opcode::SELECT_DB);
            self.out.length(db);
        }
        if entry.expire_at != 0 {
            self.out.bytes.push(opcode::EXPIRE_TIME_MS);
            self.out.bytes.extend_from_slice(&entry.expire_at.to_le_bytes());
        }
        if let Some(dot) = entry.dot() {
            self.out.bytes.push(opcode::DOT);
            self.out.bytes.extend_from_slice(&dot.to_bytes());
        }
        match entry.usage(self.tracking, self.now) {
            Some(Usage::Idle(seconds)) => {
                self.out.bytes.push(opcode::IDLE);
                self.out.length(usize::try_from(seconds).unwrap_or(usize::MAX));
            }
            Some(Usage::Frequency(frequency)) => {
                self.out.bytes.extend_from_slice(&[opcode::FREQ, frequency]);
            }
            None => {}
        }
    }

    /// Returns the header for a value whose contents are written incrementally: a collection's elements, a
    /// stream's blocks or a long string's bytes. The caller must [append](RdbWriter::append) the header
    /// before the contents.
    #[must_use]
    #[doc(hidden)]
    pub fn header_for(&self, db: usize, entry: &ResidentEntry<'_>) -> Self {
        let mut head = self.aside();
        head.head(db, entry);
        self.layout_for(entry.value).begin(&mut head.out);
        head.out.length(match entry.value {
            ValueRef::Str { bytes, .. } => bytes.len(),
            ValueRef::Stream(stream) => stream.nodes().len(),
            ValueRef::Module(value) => usize::try_from(value.rdb_id()).unwrap_or(usize::MAX),
            collection => collection.elements(),
        });
        head
    }

    /// Creates a separate writer whose output is [appended](RdbWriter::append) later.
    #[must_use]
    pub fn aside(&self) -> Self {
        Self { out: Piece::default(), db: None, ..*self }
    }

    /// Appends the output of a writer created by [`RdbWriter::aside`].
    pub fn append(&mut self, aside: &Self) {
        self.out.append(&aside.out);
        self.db = aside.db.or(self.db);
    }

    /// Appends elements of the collection whose header was written last.
    pub fn elements(&mut self, piece: &Piece) {
        self.out.append(piece);
    }

    /// Appends uncompressed bytes of the string or module value whose header was written last.
    pub fn text(&mut self, part: &[u8]) {
        self.out.raw(part);
    }

    /// Appends about `budget` bytes of blocks for the stream whose header was written last, starting after
    /// block `done`. Returns the last block written, or `None` if the stream is complete.
    pub fn stream_part(
        &mut self,
        stream: &Stream,
        done: Option<StreamId>,
        budget: usize,
    ) -> Option<StreamId> {
        let enough = self.pending() + budget;
        for (id, node) in stream.nodes_after(done) {
            self.out.stream_node(id, node);
            if self.pending() >= enough || self.out.is_empty() {
                return Some(id);
            }
        }
        self.out.stream_end(stream, streams::kind_for(stream, kind::STREAM_2));
        None
    }

    /// Writes the EOF marker, which precedes the checksum.
    pub fn finish(&mut self) {
        self.out.bytes.push(opcode::EOF);
    }

    /// The number of buffered bytes.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.out.bytes.len()
    }

    /// Allocates memory for `bytes` more bytes of output, which saves copying the buffer as it grows.
    #[doc(hidden)]
    pub fn reserve(&mut self, bytes: usize) {
        self.out.bytes.reserve(bytes);
    }

    /// Sends the output to `sink`. Use [`RdbWriter::flush`] instead of [`RdbWriter::take`] from then on.
    #[must_use]
    #[doc(hidden)]
    pub fn with_sink(mut self, sink: Arc<Mutex<dyn PieceSink>>) -> Self {
        self.out.sink = Some(sink);
        self
    }

    /// Moves the buffered bytes to the sink.
    #[doc(hidden)]
    pub fn flush(&mut self) {
        self.out.flush();
    }

    /// Returns all bytes written since the last call.
    pub fn take(&mut self) -> Piece {
        std::mem::take(&mut self.out)
    }
}

/// Parses a decimal string as an integer, if it qualifies for the more compact integer encoding.
fn small_integer(text: &[u8]) -> Option<i32> {
    if text.len() > 11 {
        return None;
    }
    crate::resp::parse_i64(text).and_then(|number| i32::try_from(number).ok())
}
