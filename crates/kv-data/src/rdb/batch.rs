//! A batch of snapshot keys waiting to be inserted into the keyspace.
//!
//! Each batch is sorted by slot before insertion, because other servers write keys in an unrelated order. A
//! node's own snapshots are already in slot order, so most slots receive all their keys at once and their
//! pages can be preallocated at the right size.

use std::ops::Range;

use kv_crdt::Dot;
use kv_types::slot::Slot;
use kv_value::page::Stub;
use kv_value::page::entry::STRING_MAX;

use super::reader::Packing;
use super::source::NOT_LZF;
use super::{RdbErrorKind, SnapshotValue, lzf};
use crate::keyspace::{At, Coming, Keyspace, Usage};
use crate::value::Value;

/// Number of keys prefetched together.
const AHEAD: usize = 32;

/// A key's metadata in a snapshot.
#[derive(Clone, Copy)]
pub(super) struct Properties {
    pub(super) db: usize,
    pub(super) expire_at: u64,
    pub(super) usage: Option<Usage>,
    pub(super) dot: Option<Dot>,
}

/// Where a batch stores a key's value: a range in its byte buffer, or an index into its objects.
enum Held {
    Text(Range<usize>),
    Stub(Range<usize>),
    Object(usize),
}

struct Entry {
    slot: Slot,
    key: Range<usize>,
    held: Held,
    properties: Properties,
}

fn part<'a>(bytes: &'a [u8], range: &Range<usize>) -> &'a [u8] {
    bytes.get(range.clone()).unwrap_or_default()
}

impl Entry {
    fn place(&self) -> (usize, Slot) {
        (self.properties.db, self.slot)
    }

    fn coming<'a>(&self, bytes: &'a [u8]) -> Coming<'a> {
        let value =
            if let Held::Text(at) | Held::Stub(at) = &self.held { Some(part(bytes, at)) } else { None };
        let Properties { expire_at, usage, .. } = self.properties;
        Coming { key: part(bytes, &self.key), value, expire_at, usage }
    }

    fn is_plain(&self) -> bool {
        matches!(self.held, Held::Text(_)) && self.properties.dot.is_none()
    }

    fn insert(
        &self,
        (bytes, objects): (&[u8], &mut [Option<Value>]),
        keyspace: &mut Keyspace,
        now: u64,
    ) -> Result<(), RdbErrorKind> {
        let (key, Properties { db, expire_at, usage, dot }) = (part(bytes, &self.key), self.properties);
        let at = At { db, now };
        match &self.held {
            Held::Text(text) => keyspace.load_str(at, key, part(bytes, text), expire_at, usage),
            Held::Stub(stub) => {
                let load = |stub| keyspace.load_cold(at, key, stub, expire_at, usage);
                if !Stub::from_bytes(part(bytes, stub)).is_some_and(load) {
                    return Err(RdbErrorKind::Corrupt("a segment in the \"values\" directory is too short"));
                }
            }
            Held::Object(index) => {
                if let Some(value) = objects.get_mut(*index).and_then(Option::take) {
                    keyspace.import_with_usage(at, key, value, expire_at, usage);
                }
            }
        }
        if dot.is_some() {
            keyspace.set_dot(db, key, dot);
        }
        Ok(())
    }
}

#[derive(Default)]
pub(super) struct Batch {
    entries: Vec<Entry>,
    bytes: Vec<u8>,
    objects: Vec<Option<Value>>,
    /// Indices of the entries whose strings are still compressed.
    packed: Vec<(usize, Packing)>,
    is_unsorted: bool,
    /// The batch's expected size after decompression. Only valid while the batch is being filled.
    pub(super) memory: usize,
    /// The offset of a string that cannot be decompressed.
    pub(super) damage: Option<u64>,
}

/// A handle for adding the next key to a batch.
pub(super) struct Room<'a> {
    pub(super) batch: &'a mut Batch,
    pub(super) slot: Slot,
    pub(super) key: &'a [u8],
    pub(super) properties: Properties,
}

impl Room<'_> {
    /// Adds the key with its value. `packing` is set if the value is a compressed string.
    #[inline]
    pub(super) fn add(self, content: SnapshotValue<'_>, packing: Option<Packing>) {
        let batch = &mut *self.batch;
        let held = match (content, packing) {
            (SnapshotValue::Text(text), Some(packing)) => {
                batch.packed.push((batch.entries.len(), packing));
                batch.memory += packing.len;
                Held::Text(batch.copy(text))
            }
            (SnapshotValue::Text(text), None) => batch.keep_text(text),
            // Keys must not hold empty collections, but files from old servers may contain them.
            (SnapshotValue::Collection(value), _) if value.is_empty_collection() => return,
            (SnapshotValue::Collection(value), _) => batch.keep(value),
        };
        self.fill(held);
    }

    pub(super) fn add_cold(self, stub: Stub) {
        let held = Held::Stub(self.batch.copy(&stub.to_bytes()));
        self.fill(held);
    }

    #[inline]
    fn fill(self, held: Held) {
        let Self { batch, slot, key, properties } = self;
        let entry = Entry { slot, key: batch.copy(key), held, properties };
        batch.is_unsorted |= batch.entries.last().is_some_and(|last| last.place() > entry.place());
        batch.memory += size_of::<Entry>();
        batch.entries.push(entry);
    }
}

impl Batch {
    #[inline]
    fn copy(&mut self, bytes: &[u8]) -> Range<usize> {
        self.memory += bytes.len();
        self.bytes.extend_from_slice(bytes);
        self.bytes.len() - bytes.len()..self.bytes.len()
    }

    /// Stores a string. If it is too long to be inline, it gets its own allocation right away.
    #[inline]
    fn keep_text(&mut self, text: &[u8]) -> Held {
        if text.len() <= STRING_MAX { Held::Text(self.copy(text)) } else { self.keep(Value::string(text)) }
    }

    fn keep(&mut self, object: Value) -> Held {
        self.memory += object.memory();
        self.objects.push(Some(object));
        Held::Object(self.objects.len() - 1)
    }

    #[inline]
    pub(super) fn keys(&self) -> usize {
        self.entries.len()
    }

    /// Whether the batch is sorted by slot and `slot` comes after the batch's last slot.
    #[inline]
    pub(super) fn ends_before(&self, db: usize, slot: Slot) -> bool {
        !self.is_unsorted && self.entries.last().is_some_and(|last| last.place() < (db, slot))
    }

    /// Decompresses and sorts the batch, which needs no keyspace access. Does nothing if already done.
    pub(super) fn prepare(&mut self) {
        let (mut packed, mut text) = (std::mem::take(&mut self.packed), Vec::new());
        for (index, Packing { len, offset }) in packed.drain(..) {
            let Some(Entry { held: Held::Text(at), .. }) = self.entries.get(index) else { continue };
            text.clear();
            if lzf::decompress(part(&self.bytes, at), len, &mut text).is_none() {
                self.damage = Some(offset);
                break;
            }
            let held = self.keep_text(&text);
            if let Some(entry) = self.entries.get_mut(index) {
                entry.held = held;
            }
        }
        self.packed = packed;
        if std::mem::take(&mut self.is_unsorted) {
            self.entries.sort_by_cached_key(Entry::place);
        }
    }

    /// Moves all keys into the keyspace. After an error, the keyspace must be discarded.
    pub(super) fn insert(&mut self, keyspace: &mut Keyspace, now: u64) -> Result<(), RdbErrorKind> {
        self.prepare();
        let inserted = if self.damage.is_some() { Err(NOT_LZF) } else { self.insert_all(keyspace, now) };
        keyspace.forget();
        self.entries.clear();
        self.bytes.clear();
        self.objects.clear();
        self.memory = 0;
        inserted
    }

    fn insert_all(&mut self, keyspace: &mut Keyspace, now: u64) -> Result<(), RdbErrorKind> {
        let Self { entries, bytes, objects, .. } = self;
        let coming = |entry: &Entry| entry.coming(bytes);
        let mut scattered: Vec<&Entry> = Vec::new();
        for mut same in entries.chunk_by(|a, b| a.place() == b.place()) {
            let (db, slot) = same.first().map(Entry::place).unwrap_or_default();
            if !keyspace.reserve(At { db, now }, slot, same.iter().map(coming)) {
                scattered.extend(same);
                continue;
            }
            loop {
                let strings = same.iter().take_while(|entry| entry.is_plain()).map(coming);
                let filled = keyspace.fill(At { db, now }, slot, strings);
                let Some([other, rest @ ..]) = same.get(filled..) else { break };
                other.insert((bytes, objects), keyspace, now)?;
                same = rest;
            }
        }
        let databases = scattered.chunk_by(|a, b| a.properties.db == b.properties.db);
        for some in databases.flat_map(|same| same.chunks(AHEAD)) {
            let db = some.first().map_or(0, |first| first.properties.db);
            keyspace.warm(db, some.iter().map(|entry| part(bytes, &entry.key)));
            some.iter().try_for_each(|entry| entry.insert((bytes, objects), keyspace, now))?;
        }
        Ok(())
    }
}
