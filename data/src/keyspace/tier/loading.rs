//! Brings values from the disk into memory: at once, or by another thread.

use std::sync::Arc;

use kv_disk::{Locator, Pin, Store};

use super::{Hand, Stub, Unreadable, checked};
use crate::keyspace::entry::{KEY_MAX, Meta};
use crate::keyspace::page::Residence;
use crate::keyspace::table::Place;
use crate::keyspace::value::Value;
use crate::keyspace::{At, EntryRef, Keyspace, Usage};
use crate::rdb::record;

/// The read of one value or part, for any thread.
#[derive(Debug)]
pub struct Fetch {
    pin: Pin,
    of: Owner,
    key: Box<[u8]>,
    locator: Locator,
}

#[derive(Clone, Copy, Debug)]
enum Owner {
    /// The key in this database.
    Key(usize),
    /// This slot of the parts.
    Part(u32),
}

#[derive(Debug)]
enum Found {
    Value(usize, Value),
    Part(u32, Vec<u8>),
}

/// The result of a [`Fetch`].
#[derive(Debug)]
pub struct Fetched {
    fetch: Fetch,
    found: Result<Found, Unreadable>,
}

impl Fetch {
    pub(super) fn of_part(pin: Pin, key: &[u8], slot: u32, locator: Locator) -> Self {
        Self { pin, of: Owner::Part(slot), key: key.into(), locator }
    }

    /// The record to read.
    #[must_use]
    pub fn locator(&self) -> Locator {
        self.locator
    }

    /// Lets the disk begin with the read, and does not wait for it.
    pub fn announce(&self) {
        self.pin.store().will_read(self.locator);
    }

    /// Reads it.
    #[must_use]
    pub fn run(self) -> Fetched {
        let (store, key) = (self.pin.store(), &self.key);
        let found = match self.of {
            Owner::Key(db) => read(store, key, self.locator).map(|value| Found::Value(db, value)),
            Owner::Part(slot) => store
                .read(self.locator)
                .map(|bytes| Found::Part(slot, bytes))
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
    /// Brings the value of a key into memory, and waits for the disk if it must. Returns whether it did; `None` if there is no such
    /// key.
    ///
    /// # Errors
    /// If the value cannot be read.
    pub fn load_value(&mut self, at: At, key: &[u8]) -> Result<Option<bool>, Unreadable> {
        let Some(entry) = self.peek(at, key) else { return Ok(None) };
        let (Some(stub), Some(value)) = (entry.stub(), self.read_cold(&entry)?) else {
            return Ok(Some(false));
        };
        self.make_clean(at.db, key, stub.locator, value);
        Ok(Some(true))
    }

    /// Reads the value of a cold entry, and leaves the entry as it is. `None` if the entry has its value.
    ///
    /// # Errors
    /// If the value cannot be read.
    pub fn read_cold(&self, entry: &EntryRef<'_>) -> Result<Option<Value>, Unreadable> {
        entry.stub().zip(self.store()).map(|(stub, store)| read(store, entry.key, stub.locator)).transpose()
    }

    /// Calls `show` with an entry that has its value. A cold one is read for that, and stays cold.
    ///
    /// # Errors
    /// If the value cannot be read.
    pub fn with_value<R>(
        &self,
        entry: &EntryRef<'_>,
        show: impl FnOnce(&EntryRef<'_>) -> R,
    ) -> Result<R, Unreadable> {
        // What is borrowed from parts goes with their copy.
        let copy = || entry.value.is_in_parts().then(|| entry.value.to_value());
        match self.read_cold(entry)?.or_else(copy) {
            Some(value) => checked(entry.key, value.parted(), || show(&entry.with_value(&value))),
            None => Ok(show(entry)),
        }
    }

    /// Prepares to read the record of a cold key. [`Keyspace::accept`] takes the result.
    #[must_use]
    pub fn fetch(&self, db: usize, key: &[u8], locator: Locator) -> Option<Fetch> {
        Some(Fetch { pin: self.store()?.pin(), of: Owner::Key(db), key: key.into(), locator })
    }

    /// Brings a value that was read into memory, unless its key has changed meanwhile. It counts as used at `now`, so that it stays
    /// until its command has run.
    ///
    /// # Errors
    /// If the value could not be read.
    pub fn accept(&mut self, Fetched { fetch, found }: Fetched, now: u64) -> Result<(), Unreadable> {
        match found? {
            Found::Part(slot, bytes) => {
                if let Some(parts) = self.parts() {
                    parts.cache(slot, fetch.locator, Arc::new(bytes));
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

    /// Sets a key of a snapshot that names its record. Returns false if there is no such record.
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
        let meta = Meta { expire_at, access: self.tracking.restored(usage, at.now) };
        let Some((db, seen)) = self.writable(at.db) else { return false };
        let address = db.address(db.slot_of(key), key);
        db.insert_cold((seen, &store), address, key, stub, meta);
        true
    }

    /// Works towards a keyspace without records: the clean values of the next page give theirs up, and `cold` gets its cold keys.
    /// Returns the number of its entries.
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

    /// The cold hashes that [`Keyspace::expire_fields`] has met since the last call. Their fields expire once they are loaded.
    pub fn take_wanted(&mut self) -> Vec<(usize, Box<[u8]>)> {
        std::mem::take(&mut self.wanted)
    }
}
