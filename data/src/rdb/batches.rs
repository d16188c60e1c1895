//! Inserts the keys of a snapshot in batches, on a second thread, while the next batch is read.
//!
//! A batch is inserted in the order of its slots, because other servers write keys in an order unrelated to their place here. A snapshot
//! of a node has that order already, so most slots get all their keys at once, and their pages are made to size.

use std::io;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::Scope;

use kv_core::key_groups::KeyGroups;
use kv_core::slot::Slot;
use kv_crdt::Dot;

use super::{Content, RdbErrorKind};
use crate::keyspace::tier::Spilling;
use crate::keyspace::value::Value;
use crate::keyspace::{At, Coming, Keyspace, Stub, Usage};

/// The memory of a batch. With small keys it has a few for each slot.
const BATCH: usize = 8 << 20;
/// A keyspace that spills has little memory to spare: each of the two batches takes this part of it at most.
const BATCH_PART: usize = 128;
/// While the data is small, so are the batches: they take this part of what came before them, or the smallest size.
const GROWTH_PART: usize = 32;
const SMALLEST: usize = 256 * 1024;

/// A longer string gets its own block at once.
const LONGEST_COPIED: usize = 16 * 1024;

/// For how many keys the memory is loaded into the processor's caches together.
const AHEAD: usize = 32;

/// What a snapshot says about a key, apart from its value.
#[derive(Clone, Copy)]
pub(super) struct Properties {
    pub(super) db: usize,
    pub(super) expire_at: u64,
    pub(super) usage: Option<Usage>,
    pub(super) dot: Option<Dot>,
}

/// Where a batch has the value of a key.
#[derive(Clone, Copy)]
enum Held {
    /// A string of this length follows the key.
    Text(u32),
    /// So does a stub.
    Stub(u32),
    /// It has this index among the objects.
    Object(u32),
}

struct Entry {
    slot: Slot,
    key: Range<usize>,
    held: Held,
    properties: Properties,
}

impl Entry {
    fn place(&self) -> (usize, Slot) {
        (self.properties.db, self.slot)
    }

    fn key<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        bytes.get(self.key.clone()).unwrap_or_default()
    }

    fn coming<'a>(&self, bytes: &'a [u8]) -> Coming<'a> {
        let len = if let Held::Text(len) | Held::Stub(len) = self.held { Some(len as usize) } else { None };
        Coming {
            key: self.key(bytes),
            len,
            expire_at: self.properties.expire_at,
            usage: self.properties.usage,
        }
    }
}

#[derive(Default)]
struct Batch {
    entries: Vec<Entry>,
    bytes: Vec<u8>,
    objects: Vec<Option<Value>>,
}

/// The keyspace, and the batch that is due. Whichever thread gets to that first inserts it.
pub(super) struct Inserter {
    pub(super) keyspace: Keyspace,
    now: u64,
    due: Batch,
    error: Option<RdbErrorKind>,
    /// See [`Keyspace::spill_loaded`].
    spilling: Spilling,
    floor: usize,
}

impl Inserter {
    pub(super) fn new(keyspace: Keyspace, now: u64) -> Self {
        Self { keyspace, now, due: Batch::default(), error: None, spilling: Spilling::default(), floor: 0 }
    }

    /// Lets values go to the disk, if there is one, until the data is within its budget.
    pub(super) fn make_room(&mut self) -> Result<(), RdbErrorKind> {
        let spilled = self.keyspace.spill_loaded(&mut self.spilling, &mut self.floor, self.now);
        spilled.map_err(|error| RdbErrorKind::Io(io::Error::other(error)))
    }

    fn catch_up(&mut self) {
        if !self.due.entries.is_empty() {
            let inserted = self.insert_due();
            self.keyspace.forget();
            self.due.entries.clear();
            self.due.bytes.clear();
            self.due.objects.clear();
            self.error = inserted.and_then(|()| self.make_room()).err();
        }
    }

    fn insert_due(&mut self) -> Result<(), RdbErrorKind> {
        let Self { keyspace, now, due: Batch { entries, bytes, objects }, .. } = self;
        for same in entries.chunk_by(|a, b| a.place() == b.place()) {
            if let [first, _, ..] = same {
                let at = At { db: first.properties.db, now: *now };
                keyspace.reserve(at, first.slot, same.iter().map(|entry| entry.coming(bytes)));
            }
        }
        let databases = entries.chunk_by(|a, b| a.properties.db == b.properties.db);
        for some in databases.flat_map(|same| same.chunks(AHEAD)) {
            let at = At { db: some.first().map_or(0, |first| first.properties.db), now: *now };
            keyspace.warm(at.db, some.iter().map(|entry| entry.key(bytes)));
            for entry in some {
                let (key, Properties { expire_at, usage, dot, .. }) = (entry.key(bytes), entry.properties);
                let behind =
                    |len: u32| bytes.get(entry.key.end..entry.key.end + len as usize).unwrap_or_default();
                match entry.held {
                    Held::Text(len) => keyspace.load_str(at, key, behind(len), expire_at, usage),
                    Held::Stub(len) => {
                        let load = |stub| keyspace.load_cold(at, key, stub, expire_at, usage);
                        if !Stub::from_bytes(behind(len)).is_some_and(load) {
                            return Err(RdbErrorKind::Corrupt(
                                "a segment in the folder \"values\" is too short",
                            ));
                        }
                    }
                    Held::Object(index) => {
                        if let Some(value) = objects.get_mut(index as usize).and_then(Option::take) {
                            keyspace.load(at, key, value, expire_at, usage);
                        }
                    }
                }
                if dot.is_some() {
                    keyspace.set_dot(at.db, key, dot);
                }
            }
        }
        Ok(())
    }
}

fn lock(inserter: &Mutex<Inserter>) -> MutexGuard<'_, Inserter> {
    inserter.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Collects keys, and passes them to an [`Inserter`].
pub(super) struct Batches<'scope, 'env> {
    inserter: &'env Mutex<Inserter>,
    scope: &'scope Scope<'scope, 'env>,
    groups: KeyGroups,
    filling: Batch,
    /// The memory of all keys so far, and its value at which the batch is full.
    memory: usize,
    full_at: usize,
    largest: usize,
}

impl<'scope, 'env> Batches<'scope, 'env> {
    pub(super) fn new(inserter: &'env Mutex<Inserter>, scope: &'scope Scope<'scope, 'env>) -> Self {
        let keyspace = &lock(inserter).keyspace;
        let budget = keyspace.tier().and_then(|tier| tier.budget);
        let largest = budget.map_or(BATCH, |budget| BATCH.min(budget / BATCH_PART));
        let (groups, full_at) = (keyspace.groups().clone(), SMALLEST.min(largest));
        Self { inserter, scope, groups, filling: Batch::default(), memory: 0, full_at, largest }
    }

    /// The inserter, once it has inserted all full batches.
    pub(super) fn inserter(&self) -> Result<MutexGuard<'env, Inserter>, RdbErrorKind> {
        let mut inserter = lock(self.inserter);
        inserter.catch_up();
        inserter.error.take().map_or(Ok(inserter), Err)
    }

    pub(super) fn add(
        &mut self,
        key: &[u8],
        content: Content<'_>,
        properties: Properties,
    ) -> Result<(), RdbErrorKind> {
        let object = match content {
            Content::Text(text) if text.len() <= LONGEST_COPIED => {
                return self.push(key, Held::Text(text.len() as u32), text, properties);
            }
            Content::Text(text) => Value::string(text),
            // No key may hold an empty collection, but files of old servers contain some.
            Content::Collection(value) if value.is_empty_collection() => return Ok(()),
            Content::Collection(value) => value,
        };
        let held = Held::Object(self.filling.objects.len() as u32);
        self.memory += object.memory();
        self.filling.objects.push(Some(object));
        self.push(key, held, &[], properties)
    }

    pub(super) fn add_cold(
        &mut self,
        key: &[u8],
        stub: Stub,
        properties: Properties,
    ) -> Result<(), RdbErrorKind> {
        let stub = stub.to_bytes();
        self.push(key, Held::Stub(stub.len() as u32), &stub, properties)
    }

    /// Returns when all keys are in the keyspace.
    pub(super) fn finish(&mut self) -> Result<(), RdbErrorKind> {
        self.pass_on()?;
        self.inserter().map(drop)
    }

    fn push(
        &mut self,
        key: &[u8],
        held: Held,
        behind: &[u8],
        properties: Properties,
    ) -> Result<(), RdbErrorKind> {
        let Batch { entries, bytes, .. } = &mut self.filling;
        entries.push(Entry {
            slot: self.groups.slot(key),
            key: bytes.len()..bytes.len() + key.len(),
            held,
            properties,
        });
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(behind);
        self.memory += size_of::<Entry>() + key.len() + behind.len();
        if self.memory >= self.full_at {
            self.pass_on()?;
            let (inserter, thread) = (self.inserter, std::thread::Builder::new().name("kv-load".into()));
            // If the thread cannot be started, this one inserts the batch when it has the next.
            let _ = thread.spawn_scoped(self.scope, move || lock(inserter).catch_up());
        }
        Ok(())
    }

    fn pass_on(&mut self) -> Result<(), RdbErrorKind> {
        if !self.filling.entries.is_sorted_by_key(Entry::place) {
            self.filling.entries.sort_by_cached_key(Entry::place);
        }
        std::mem::swap(&mut self.inserter()?.due, &mut self.filling);
        self.full_at = self.memory + (self.memory / GROWTH_PART).max(SMALLEST).min(self.largest);
        Ok(())
    }
}
