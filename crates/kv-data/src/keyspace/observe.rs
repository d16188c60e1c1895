//! Provides a point-in-time view of the keyspace while writes continue.

use std::sync::Arc;

use kv_types::slot::Slot;

use super::{FlushedDb, Keyspace, Page};
use crate::resp::Budget;
use crate::value::{
    ElementCursor, Kind, Location, ReadMode, Reader, Sink, Str, StringSnapshot, Value, ValueRef,
};

/// Receives a notification before the keyspace changes.
pub trait WriteObserver: Send {
    /// Called before an entry is added, changed or removed in a page that the observer has not yet seen.
    fn before_write(&mut self, db: usize, slot: Slot, page: &mut Page);

    /// Called before whole databases are flushed or swapped.
    fn before_flush(&mut self, dbs: &[usize]);

    /// Offers the contents of a database that is being flushed. The observer returns them if it does not need them.
    #[doc(hidden)]
    fn adopt(&mut self, db: usize, flushed: FlushedDb) -> Option<FlushedDb> {
        self.before_flush(&[db]);
        Some(flushed)
    }

    /// Called before `FLUSHALL` offers each database to [`WriteObserver::adopt`].
    #[doc(hidden)]
    fn before_flush_all(&mut self) {}

    /// Called before two databases are swapped.
    #[doc(hidden)]
    fn before_swap(&mut self, a: usize, b: usize) {
        self.before_flush(&[a, b]);
    }

    /// Called before a long string is modified in place. The string is copied unless the observer drops its reference.
    #[doc(hidden)]
    fn before_edit(&mut self, _string: &[u8]) {}

    /// See [`Keyspace::observer_memory`].
    #[doc(hidden)]
    fn memory(&self) -> ObserverMemory {
        ObserverMemory::default()
    }

    /// See [`Keyspace::release_retained`].
    #[doc(hidden)]
    fn release(&mut self, _keyspace: &mut Keyspace, _bytes: usize, _urgency: Urgency) {}
}

/// The memory that a snapshot uses, in bytes.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct ObserverMemory {
    /// Values and databases that are in memory only because they have not been serialised yet.
    pub retained: usize,
    /// Serialised output that is waiting for the receiver.
    pub buffered: usize,
    /// The part of `buffered` that exceeds the buffer limit, because it could not be written to disk.
    pub excess: usize,
}

/// How soon retained memory must be released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Urgency {
    /// Work for one short time slice.
    Background,
    /// Block until the memory is released, and abort the snapshot if that is the only way.
    Immediate,
}

impl Keyspace {
    /// The memory that the running snapshot uses.
    #[inline]
    #[must_use]
    #[doc(hidden)]
    pub fn observer_memory(&self) -> ObserverMemory {
        self.observer.as_ref().map(|observer| observer.memory()).unwrap_or_default()
    }

    /// Makes the running snapshot free `bytes` of its retained memory, without waiting for its receiver.
    #[doc(hidden)]
    pub fn release_retained(&mut self, bytes: usize, urgency: Urgency) {
        if let Some(mut observer) = self.observer.take() {
            observer.release(self, bytes, urgency);
            self.observer = Some(observer);
        }
    }

    /// Sets the observer, and returns the previous one. For a new observer all pages count as unseen.
    pub fn observe(&mut self, observer: Option<Box<dyn WriteObserver>>) -> Option<Box<dyn WriteObserver>> {
        if observer.is_some() {
            self.version = self.version.wrapping_add(1);
        }
        std::mem::replace(&mut self.observer, observer)
    }

    /// Passes a page to `visit`, unless the observer has already seen it. Returns whether the page exists.
    pub fn visit_page(&mut self, db: usize, slot: Slot, page: usize, visit: impl FnOnce(&mut Page)) -> bool {
        let version = self.version;
        let found = self.db_mut(db).and_then(|db| db.slot_mut(slot)?.page_mut(page));
        let Some(page) = found else { return false };
        if page.version != version {
            page.version = version;
            visit(page);
        }
        true
    }

    /// Frees a value that an observer no longer needs. Large values are freed in the background.
    #[doc(hidden)]
    pub fn free_lazily(&mut self, value: Value) {
        self.freer.value(Some(value), true);
    }

    /// Returns how to read a point-in-time view of a key's value while writes continue.
    #[must_use]
    #[doc(hidden)]
    pub fn read_mode(&self, db: usize, key: &[u8]) -> ReadMode {
        let value = self
            .locate(db, key)
            .and_then(|(address, place, _)| self.db(db)?.slot(address.slot)?.object(place));
        value.map_or(ReadMode::Whole, Value::read_mode)
    }

    /// Starts an incremental traversal of a [`ReadMode::Elements`] collection for a slot migration,
    /// independently of any running snapshot. The traversal stops once the key no longer holds the
    /// collection. Returns `None` if the key does not exist.
    #[doc(hidden)]
    pub fn migration_cursor(&mut self, db: usize, key: &[u8], sink: Sink) -> Option<ElementCursor> {
        let elements = self.locate(db, key)?.2.value.resident()?.elements();
        let (cursor, tap) = ElementCursor::of(Reader::Move, db, key, elements, sink);
        self.change_unseen(db, key, |value| value.set_tap(tap)).map(|()| cursor)
    }

    /// Returns a snapshot of a key's string, unless the string is stored inline or on disk.
    pub(crate) fn snapshot_string(
        &mut self,
        db: usize,
        key: &[u8],
        budget: Budget,
    ) -> Option<Arc<StringSnapshot>> {
        self.change_unseen(db, key, |value| Some(Str::of_mut(value)?.snapshot(budget)))?
    }

    /// The values in memory that `key` has in any database, including expired ones.
    pub(crate) fn values_named(&self, key: &[u8]) -> Vec<ValueRef<'_>> {
        let entries =
            self.dbs.iter().flatten().filter_map(|db| db.find(db.address(db.slot_of(key), key), key));
        entries.filter_map(|(_, entry)| entry.value.resident()).collect()
    }

    /// Changes a value's traversal state. This is not a write, so the observer is not notified.
    pub(super) fn change_unseen<R>(
        &mut self,
        db: usize,
        key: &[u8],
        change: impl FnOnce(&mut Value) -> R,
    ) -> Option<R> {
        let (address, place, _) = self.locate(db, key)?;
        self.db_mut(db)?.slot_mut(address.slot)?.page_mut(place.page)?.change_object(place.index, change)
    }

    /// Advances an incremental traversal by a few elements. Returns whether any elements remained.
    #[doc(hidden)]
    pub fn advance_cursor(&mut self, cursor: &ElementCursor) -> bool {
        match cursor.location() {
            Location::Key(db, key) => {
                self.change_unseen(db, &key, |value| value.visit_more(cursor.reader())) == Some(true)
            }
            Location::Removed(mut value) => {
                let more = value.visit_more(cursor.reader());
                if more && cursor.left() > 0 {
                    cursor.keep(value);
                } else {
                    self.freer.value(Some(value), true);
                }
                more
            }
        }
    }
}
