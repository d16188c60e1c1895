//! Turns a snapshot into a keyspace.

use std::collections::HashSet;
use std::io::{self, BufRead};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use kv_core::slot::Slot;
use kv_crdt::Dot;

use super::pace;
use super::reader::{Found, NO_DISK, read_all};
use super::{Aux, Content, Item, RdbError, RdbErrorKind};
use crate::keyspace::tier::Spilling;
use crate::keyspace::{At, Keyspace, Usage};

/// A snapshot that was loaded.
#[derive(Debug)]
pub struct Loaded {
    /// The data, including expired keys.
    pub keyspace: Keyspace,
    /// The auxiliary fields of the snapshot.
    pub aux: Aux,
}

/// How many strings are sorted together. That is a few for each slot.
const BATCH: usize = 64 * 1024;

/// A batch with more bytes than this is inserted at once.
const BATCH_BYTES: usize = 8 * 1024 * 1024;

/// To copy a longer string into a batch takes more time than the batch saves.
const LONGEST_BATCHED: usize = 512;

/// For how many strings the memory is loaded into the processor's caches together.
const AHEAD: usize = 32;

/// Reads a whole snapshot into an empty keyspace. It consumes no input behind the snapshot.
///
/// # Errors
/// If the snapshot is not valid, or contains databases that this node does not have.
pub fn load(input: impl BufRead, keyspace: Keyspace) -> Result<Loaded, RdbError> {
    load_after(input, keyspace, |_| Ok(()))
}

/// Like [`load`], but calls `prepare` with the auxiliary fields before the first key. Without data `prepare` is not
/// called.
///
/// # Errors
/// As with [`load`], and if `prepare` fails.
pub fn load_after(
    input: impl BufRead,
    keyspace: Keyspace,
    prepare: impl FnOnce(&Aux) -> io::Result<()>,
) -> Result<Loaded, RdbError> {
    load_with(input, keyspace, prepare, |_| true, |_| Ok(()))
}

/// Like [`load`], but only the keys that are wanted. The others are passed on as clients see them.
///
/// # Errors
/// As with [`load`], and if `pass` fails.
pub fn load_some(
    input: impl BufRead,
    keyspace: Keyspace,
    is_wanted: impl Fn(&[u8]) -> bool,
    pass: impl FnMut(Item<'_>) -> Result<(), RdbErrorKind>,
) -> Result<Loaded, RdbError> {
    load_with(input, keyspace, |_| Ok(()), is_wanted, pass)
}

fn load_with(
    input: impl BufRead,
    keyspace: Keyspace,
    prepare: impl FnOnce(&Aux) -> io::Result<()>,
    is_wanted: impl Fn(&[u8]) -> bool,
    mut pass: impl FnMut(Item<'_>) -> Result<(), RdbErrorKind>,
) -> Result<Loaded, RdbError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
    let (at, began) = (At { db: 0, now }, Instant::now());
    let (strings, bytes, segments, spilling) = Default::default();
    let mut loader =
        Loader { keyspace, at, strings, bytes, began, keys: 0, segments, spilling, floor: 0, dot: None };
    let mut prepare = Some(prepare);
    let parts = loader.keyspace.tier().map(|tier| Arc::clone(&tier.parts));
    let failures = parts.as_ref().map(|parts| (parts, parts.failures()));
    let aux = read_all(input, parts.as_ref(), |found| match found {
        Found::Begin(aux) => prepare.take().map_or(Ok(()), |prepare| prepare(aux)).map_err(RdbErrorKind::Io),
        Found::Growing(value) => {
            if let Some((error, _)) = failures.and_then(|(parts, before)| parts.failure_since(before)) {
                return Err(RdbErrorKind::Io(io::Error::other(error)));
            }
            value.into_iter().for_each(|value| loader.keyspace.part_if_outgrown(value));
            loader.make_room()
        }
        Found::Item(item) if !is_wanted(item.key) => {
            loader.begin_key(item.db)?;
            loader.dot = None;
            if loader.at.db < loader.keyspace.databases() { pass(item) } else { Ok(()) }
        }
        Found::Item(item) => {
            prepare.take().map_or(Ok(()), |prepare| prepare(item.aux)).map_err(RdbErrorKind::Io)?;
            loader.insert(item)
        }
        Found::Contexts(databases, _) if databases != loader.keyspace.databases() => {
            Err(RdbErrorKind::Unsupported("a file of an active-active site with another number of databases"))
        }
        Found::Contexts(_, (contexts, caught_up)) => {
            let active = loader.keyspace.active_mut();
            caught_up.into_iter().for_each(|(first, last)| active.set_caught_up(first, last, true));
            for (slot, (context, absent)) in contexts {
                active.set_context(slot, context);
                active.set_absent(slot, absent.unwrap_or_default());
            }
            Ok(())
        }
        Found::Dot(dot) => {
            loader.dot = Some(dot);
            Ok(())
        }
        Found::Segment { number, id } => loader.check_segment(number, id),
        Found::Cold { db, key, stub, expire_at, usage } => {
            loader.begin_key(db)?;
            let is_known = loader.segments.contains(&stub.locator.segment());
            let is_loaded = is_known && loader.keyspace.load_cold(loader.at, key, stub, expire_at, usage);
            is_loaded
                .then_some(())
                .ok_or(RdbErrorKind::Corrupt("a segment in the folder \"values\" is too short"))
        }
    })?;
    loader.flush();
    Ok(Loaded { keyspace: loader.keyspace, aux })
}

/// A string that is to be inserted.
struct Text {
    slot: Slot,
    key: Range<usize>,
    value: Range<usize>,
    expire_at: u64,
    usage: Option<Usage>,
}

/// Inserts items into a keyspace. Strings are collected and inserted in the order of their slots, because other servers
/// write keys in an order unrelated to their place here. Memory is loaded into the processor's caches for several
/// strings at once.
struct Loader {
    keyspace: Keyspace,
    /// The database of `strings`, and the present time.
    at: At,
    strings: Vec<Text>,
    /// The keys and values of `strings`.
    bytes: Vec<u8>,
    began: Instant,
    /// The number of keys read so far.
    keys: u64,
    /// The segments that the snapshot has introduced.
    segments: HashSet<u32, foldhash::fast::RandomState>,
    /// See [`Keyspace::spill_loaded`].
    spilling: Spilling,
    floor: usize,
    /// The dot of the next item.
    dot: Option<Dot>,
}

impl Loader {
    fn check_segment(&mut self, number: u64, id: u64) -> Result<(), RdbErrorKind> {
        let store = self.keyspace.store().ok_or(NO_DISK)?;
        let found = u32::try_from(number).ok().filter(|number| store.id_of(*number) == Some(id));
        let missing = || format!("the segment {number:07}-{id:016x} is missing in the folder \"values\"");
        self.segments.insert(
            found.ok_or_else(|| RdbErrorKind::Io(io::Error::new(io::ErrorKind::NotFound, missing())))?,
        );
        Ok(())
    }

    fn make_room(&mut self) -> Result<(), RdbErrorKind> {
        let spilled = self.keyspace.spill_loaded(&mut self.spilling, &mut self.floor, self.at.now);
        spilled.map_err(|error| RdbErrorKind::Io(io::Error::other(error)))
    }

    /// Counts a key of this database.
    fn begin_key(&mut self, number: u64) -> Result<(), RdbErrorKind> {
        self.keys += 1;
        pace::LOADING.keep(self.began, self.keys);
        let db = usize::try_from(number).unwrap_or(usize::MAX);
        if db >= self.keyspace.stored_databases() {
            return Err(RdbErrorKind::Database(number));
        }
        if db != self.at.db {
            self.flush();
            self.at.db = db;
        }
        Ok(())
    }

    fn insert(&mut self, item: Item<'_>) -> Result<(), RdbErrorKind> {
        self.begin_key(item.db)?;
        let is_batched = self.dot.is_none()
            && matches!(item.content, Content::Text(text) if text.len() <= LONGEST_BATCHED);
        if self.strings.is_empty() || !is_batched {
            self.make_room()?;
        }
        match item.content {
            Content::Text(text) if !is_batched => {
                self.keyspace.load_str(self.at, item.key, text, item.expire_at, item.usage);
            }
            Content::Text(text) => {
                let (key, value) = (self.keep(item.key), self.keep(text));
                let (slot, expire_at, usage) =
                    (self.keyspace.groups().slot(item.key), item.expire_at, item.usage);
                self.strings.push(Text { slot, key, value, expire_at, usage });
                if self.strings.len() >= BATCH || self.bytes.len() >= self.batch_bytes() {
                    self.flush();
                }
            }
            // No key may hold an empty collection, but files of old servers contain some.
            Content::Collection(value) if value.is_empty_collection() => {}
            Content::Collection(value) => {
                self.keyspace.load(self.at, item.key, value, item.expire_at, item.usage);
            }
        }
        if let Some(dot) = self.dot.take() {
            self.keyspace.set_dot(self.at.db, item.key, Some(dot));
        }
        Ok(())
    }

    /// A keyspace that spills has little memory to spare.
    fn batch_bytes(&self) -> usize {
        self.keyspace
            .tier()
            .and_then(|tier| tier.budget)
            .map_or(BATCH_BYTES, |budget| BATCH_BYTES.min(budget / 64))
    }

    fn keep(&mut self, bytes: &[u8]) -> Range<usize> {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(bytes);
        start..self.bytes.len()
    }

    fn flush(&mut self) {
        let Self { keyspace, at, strings, bytes, .. } = self;
        let part = |range: &Range<usize>| bytes.get(range.clone()).unwrap_or_default();
        strings.sort_by_key(|text| text.slot);
        for some in strings.chunks(AHEAD) {
            keyspace.warm(at.db, some.iter().map(|text| part(&text.key)));
            for text in some {
                keyspace.load_str(*at, part(&text.key), part(&text.value), text.expire_at, text.usage);
            }
        }
        keyspace.forget();
        strings.clear();
        bytes.clear();
    }
}
