//! Loads values from disk into memory, either synchronously or on another thread.

use std::sync::Arc;

use kv_disk::{Locator, Pin, Store};
use kv_value::page::entry::{KEY_MAX, Meta};
use kv_value::page::{Residence, Stub};

use super::Hand;
use crate::keyspace::table::Place;
use crate::keyspace::{At, Entry, Keyspace, ResidentEntry, Stored, Usage};
use crate::rdb::record;
use crate::value::chunked::checked;
use crate::value::{Unreadable, Value};

/// A pending read of one value or chunk. It can run on any thread.
#[derive(Debug)]
pub struct Fetch {
    pin: Pin,
    of: Owner,
    key: Box<[u8]>,
    locator: Locator,
}

#[derive(Clone, Copy, Debug)]
enum Owner {
    /// A key in the given database.
    Key(usize),
    /// The chunk in the given slot of the chunk table.
    Chunk(u32),
}

#[derive(Debug)]
enum Found {
    Value(usize, Value),
    Chunk(u32, Vec<u8>),
}

/// The result of a [`Fetch`].
#[derive(Debug)]
pub struct Fetched {
    fetch: Fetch,
    found: Result<Found, Unreadable>,
}

impl Fetch {
    pub(super) fn of_chunk(pin: Pin, key: &[u8], slot: u32, locator: Locator) -> Self {
        Self { pin, of: Owner::Chunk(slot), key: key.into(), locator }
    }

    /// The record to read.
    #[must_use]
    pub fn locator(&self) -> Locator {
        self.locator
    }

    /// Starts readahead for the record without blocking.
    pub fn announce(&self) {
        self.pin.store().will_read(self.locator);
    }

    /// Performs the read.
    #[must_use]
    pub fn run(self) -> Fetched {
        let (store, key) = (self.pin.store(), &self.key);
        let found = match self.of {
            Owner::Key(db) => read(store, key, self.locator).map(|value| Found::Value(db, value)),
            Owner::Chunk(slot) => store
                .read(self.locator)
                .map(|bytes| Found::Chunk(slot, bytes))
                .map_err(|cause| Unreadable::new(key, cause)),
        };
        Fetched { found, fetch: self }
    }
}

impl Fetched {
    /// The record that was read.
    #[must_use]
    pub fn locator(&self) -> Locator {
        self.fetch.locator
    }
}

fn read(store: &Store, key: &[u8], locator: Locator) -> Result<Value, Unreadable> {
    let value = store
        .read(locator)
        .and_then(|bytes| record::decode(locator, &bytes).ok_or_else(|| store.invalid(locator)));
    value.map_err(|cause| Unreadable::new(key, cause))
}

impl Keyspace {
    /// Loads a key's value into memory, blocking on the disk if necessary. Returns whether a disk read was
    /// needed, or `None` if the key does not exist.
    ///
    /// # Errors
    /// If the value cannot be read.
    pub fn load_value(&mut self, at: At, key: &[u8]) -> Result<Option<bool>, Unreadable> {
        let Some(entry) = self.peek_entry(at, key) else { return Ok(None) };
        let Stored::Cold(stub) = entry.value else { return Ok(Some(false)) };
        let value = self.read_from_disk(key, stub)?;
        self.make_clean(at.db, key, stub.locator, value);
        Ok(Some(true))
    }

    /// Reads a cold value without changing its entry.
    pub(crate) fn read_from_disk(&self, key: &[u8], stub: Stub) -> Result<Value, Unreadable> {
        let store = self.store().ok_or_else(|| Unreadable::new(key, "this keyspace has no disk tier"))?;
        read(store, key, stub.locator)
    }

    /// Calls `visit` with the entry and its value. A cold value is read temporarily, and the entry stays cold.
    ///
    /// # Errors
    /// If the value cannot be read.
    #[doc(hidden)]
    pub fn with_resident<R>(
        &self,
        entry: &Entry<'_>,
        visit: impl FnOnce(&ResidentEntry<'_>) -> R,
    ) -> Result<R, Unreadable> {
        let value = match entry.value {
            Stored::Cold(stub) => self.read_from_disk(entry.key, stub)?,
            // Read from a copy, so that any borrowed chunks are released when the copy is dropped.
            Stored::Resident(value) if value.is_chunked() => value.to_value(),
            Stored::Resident(value) => return Ok(visit(&entry.with_value(value))),
        };
        checked(entry.key, value.chunked(), || visit(&entry.with_value((&value).into())))
    }

    /// Prepares a read of a cold key's record. Pass the result to [`Keyspace::accept`].
    #[must_use]
    pub fn fetch(&self, db: usize, key: &[u8], locator: Locator) -> Option<Fetch> {
        Some(Fetch { pin: self.store()?.pin(), of: Owner::Key(db), key: key.into(), locator })
    }

    /// Installs a fetched value, unless its key has changed in the meantime. The value is marked as accessed
    /// at `now`, so that it stays in memory until its command has run.
    ///
    /// # Errors
    /// If the value could not be read.
    pub fn accept(&mut self, Fetched { fetch, found }: Fetched, now: u64) -> Result<(), Unreadable> {
        match found? {
            Found::Chunk(slot, bytes) => {
                if let Some(chunks) = self.chunks() {
                    chunks.cache(slot, fetch.locator, Arc::new(bytes));
                }
            }
            Found::Value(db, value) => {
                if self.make_clean(db, &fetch.key, fetch.locator, value).is_some()
                    && let Some((address, place, _)) = self.locate(db, &fetch.key)
                {
                    self.note_use(At { db, now }, address, place);
                }
            }
        }
        Ok(())
    }

    fn make_clean(&mut self, db: usize, key: &[u8], locator: Locator, value: Value) -> Option<()> {
        let (address, place, entry) = self.locate(db, key)?;
        entry.stub().filter(|stub| stub.locator == locator)?;
        let (store, db) = (&self.tier.as_ref()?.store, self.dbs.get_mut(db)?.as_mut()?);
        db.change_residence(store, address.slot, place, |page| page.set_clean(place.index, locator, value))
    }

    /// Loads a snapshot key that refers to a disk record. Returns false if the record does not exist.
    pub(crate) fn load_cold(
        &mut self,
        at: At,
        key: &[u8],
        stub: Stub,
        expire_at: u64,
        usage: Option<Usage>,
    ) -> bool {
        let store = self.store().filter(|store| key.len() <= KEY_MAX && store.retain(stub.locator));
        let Some(store) = store.map(Arc::clone) else { return false };
        let meta = Meta { expire_at, access: self.restored_access(usage, at.now) };
        let Some((db, seen)) = self.writable(at.db) else { return false };
        let address = db.address(db.slot_of(key), key);
        db.insert_cold((seen, &store), address, key, stub, meta);
        true
    }

    /// Performs one step of moving the keyspace off the disk. In the next page, releases the disk records of values
    /// that are in memory, and calls `cold` for each key whose value is only on disk. Returns the number of entries in
    /// the page.
    pub fn leave_disk(&mut self, hand: &mut Hand, mut cold: impl FnMut(usize, &[u8], Locator)) -> usize {
        let Some((at, page)) = self.next_page(hand) else { return 0 };
        let len = page.len();
        for index in 0..len {
            if let (Residence::Cold(locator), Some(entry)) = (page.residence(index), page.entry(index)) {
                cold(at.db, entry.key, locator);
            }
        }
        if let Some(db) = self.db_mut(at.db) {
            (0..len).for_each(|index| db.make_dirty(at.slot, Place { page: at.page, index }));
        }
        len
    }

    /// Returns the cold hashes that [`Keyspace::expire_fields`] has encountered since the last call. Their
    /// fields can only expire once they are loaded.
    pub fn take_wanted(&mut self) -> Vec<(usize, Box<[u8]>)> {
        std::mem::take(&mut self.wanted)
    }
}
