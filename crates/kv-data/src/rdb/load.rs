//! Loads a snapshot into a keyspace.

use std::collections::HashSet;
use std::io::{self, BufRead};
use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use kv_crdt::Dot;

use super::batch::Properties;
use super::batches::{Batches, Shared};
use super::pace;
use super::reader::{Found, NO_DISK, Packing, read_all};
use super::source::Source;
use super::{AuxFields, RdbError, RdbErrorKind, SnapshotKey, SnapshotValue};
use crate::keyspace::{Keyspace, StoredSlots};
use crate::value::LONG;

/// A loaded snapshot.
#[derive(Debug)]
#[doc(hidden)]
pub struct LoadedSnapshot {
    /// The data, including expired keys.
    pub keyspace: Keyspace,
    /// The auxiliary fields of the snapshot.
    pub aux: AuxFields,
}

/// Reads a whole snapshot into an empty keyspace, without consuming any input past its end.
///
/// # Errors
/// If the snapshot is invalid, or contains databases that this node does not have.
#[doc(hidden)]
pub fn load_snapshot(input: impl BufRead, keyspace: Keyspace) -> Result<LoadedSnapshot, RdbError> {
    load_prepared(input, keyspace, |_| Ok(()))
}

/// Like [`load_snapshot`], but calls `prepare` with the auxiliary fields before the first key. `prepare` is not called
/// if the snapshot has no keys.
///
/// # Errors
/// If [`load_snapshot`] would fail, or `prepare` fails.
#[doc(hidden)]
pub fn load_prepared(
    input: impl BufRead,
    keyspace: Keyspace,
    prepare: impl FnOnce(&AuxFields) -> io::Result<()>,
) -> Result<LoadedSnapshot, RdbError> {
    load_with(input, keyspace, prepare, |_| true, |_| Ok(()))
}

/// Like [`load_snapshot`], but loads only the keys that satisfy `is_wanted`. The client-visible values of the other
/// keys are handed to `pass`.
///
/// # Errors
/// If [`load_snapshot`] would fail, or `pass` fails.
#[doc(hidden)]
pub fn load_matching(
    input: impl BufRead,
    keyspace: Keyspace,
    is_wanted: impl Fn(&[u8]) -> bool,
    pass: impl FnMut(SnapshotKey<'_>) -> Result<(), RdbErrorKind>,
) -> Result<LoadedSnapshot, RdbError> {
    load_with(input, keyspace, |_| Ok(()), is_wanted, pass)
}

fn load_with(
    input: impl BufRead,
    keyspace: Keyspace,
    prepare: impl FnOnce(&AuxFields) -> io::Result<()>,
    is_wanted: impl Fn(&[u8]) -> bool,
    mut pass: impl FnMut(SnapshotKey<'_>) -> Result<(), RdbErrorKind>,
) -> Result<LoadedSnapshot, RdbError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let chunks = keyspace.tier().map(|tier| Arc::clone(&tier.parts));
    let failures = chunks.as_ref().map(|chunks| (chunks, chunks.failures()));
    let (databases, stored) = (keyspace.databases(), keyspace.stored_databases());
    let shared = Arc::new(Shared::new(keyspace, u64::try_from(now.as_millis()).unwrap_or(u64::MAX)));
    let source = Source::new(input).before_long_strings({
        let shared = Arc::clone(&shared);
        move |len| shared.before_long_string(len)
    });
    let mut prepare = Some(prepare);
    let mut prepare =
        |aux: &AuxFields| prepare.take().map_or(Ok(()), |prepare| prepare(aux)).map_err(RdbErrorKind::Io);
    let aux = std::thread::scope(|scope| {
        let (batches, segments) = (Batches::new(&shared, scope), HashSet::default());
        let mut loader = Loader { batches, stored, began: Instant::now(), keys: 0, segments, dot: None };
        let read = read_all(source, chunks.as_ref(), &is_wanted, |found| match found {
            Found::Begin(aux) => prepare(aux),
            Found::Growing(value) => {
                if let Some((error, _)) = failures.and_then(|(chunks, before)| chunks.failure_since(before)) {
                    return Err(RdbErrorKind::Io(io::Error::other(error)));
                }
                let mut inserter = loader.batches.inserter()?;
                value.into_iter().for_each(|value| inserter.keyspace.chunk_if_outgrown(value));
                inserter.make_room()
            }
            Found::Item(item) if !is_wanted(item.key) => {
                loader.dot = None;
                if loader.begin_key(item.db)? < databases { pass(item) } else { Ok(()) }
            }
            Found::Item(item) => prepare(item.aux).and_then(|()| loader.add(item, None)),
            Found::Packed(item, packing) => prepare(item.aux).and_then(|()| loader.add(item, Some(packing))),
            Found::Contexts(found, _) if found != databases => Err(RdbErrorKind::Unsupported(
                "a file from an active-active site with a different number of databases",
            )),
            Found::Contexts(_, slots) => loader.set_contexts(slots),
            Found::Dot(dot) => {
                loader.dot = Some(dot);
                Ok(())
            }
            Found::Segment { number, id } => {
                let store = chunks.as_ref().ok_or(NO_DISK)?.store();
                let found = u32::try_from(number).ok().filter(|number| store.id_of(*number) == Some(id));
                loader.segments.insert(found.ok_or_else(|| missing_segment(number, id))?);
                Ok(())
            }
            Found::Cold { stub, .. } if !loader.segments.contains(&stub.locator.segment()) => {
                Err(RdbErrorKind::Corrupt("a value refers to a segment that the file does not declare"))
            }
            Found::Cold { db, key, stub, expire_at, usage } => {
                let properties = Properties { db: loader.begin_key(db)?, expire_at, usage, dot: None };
                loader.batches.room_for(key, properties).map(|room| room.add_cold(stub))
            }
            Found::End => loader.batches.finish(),
        });
        read.map_err(|error| loader.batches.earlier_damage().unwrap_or(error))
    })?;
    Ok(LoadedSnapshot { keyspace: shared.take_keyspace(), aux })
}

fn missing_segment(number: u64, id: u64) -> RdbErrorKind {
    let text = format!("the segment {number:07}-{id:016x} is missing from the \"values\" directory");
    RdbErrorKind::Io(io::Error::new(io::ErrorKind::NotFound, text))
}

/// State of the reader thread.
struct Loader<'scope, 'env> {
    batches: Batches<'scope, 'env>,
    /// [`Keyspace::stored_databases`]
    stored: usize,
    began: Instant,
    /// The number of keys read so far.
    keys: u64,
    /// The segments that the snapshot has declared.
    segments: HashSet<u32, foldhash::fast::RandomState>,
    /// The active-active write ID of the next key.
    dot: Option<Dot>,
}

impl Loader<'_, '_> {
    /// Counts a key, and converts its database number to a validated index.
    fn begin_key(&mut self, number: u64) -> Result<usize, RdbErrorKind> {
        self.keys += 1;
        pace::LOADING.keep(self.began, self.keys);
        match usize::try_from(number) {
            Ok(db) if db < self.stored => Ok(db),
            _ => Err(RdbErrorKind::Database(number)),
        }
    }

    #[inline]
    fn add(&mut self, item: SnapshotKey<'_>, packing: Option<Packing>) -> Result<(), RdbErrorKind> {
        let SnapshotKey { db, key, content, expire_at, usage, .. } = item;
        let properties = Properties { db: self.begin_key(db)?, expire_at, usage, dot: self.dot.take() };
        let bytes = if let SnapshotValue::Collection(value) = &content { value.memory() } else { 0 };
        self.batches.room_for(key, properties)?.add(content, packing);
        if bytes >= LONG { self.batches.after_large_value(bytes) } else { Ok(()) }
    }

    fn set_contexts(&mut self, slots: StoredSlots) -> Result<(), RdbErrorKind> {
        let mut inserter = self.batches.inserter()?;
        inserter.keyspace.active_mut().load_slots(slots);
        self.stored = inserter.keyspace.stored_databases();
        Ok(())
    }
}
