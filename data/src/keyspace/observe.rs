//! Shows the keyspace as it was at one moment, while it continues to change.

use kv_core::slot::Slot;

use super::value::{Part, Reader, Sink, Value, Whereabouts};
use super::{Keyspace, Page, Showing};

/// Is told of changes to the keyspace before they happen.
pub trait WriteObserver: Send {
    /// An entry of this page is about to be added, changed or removed, and the observer has not seen the page yet.
    fn before_write(&mut self, db: usize, slot: Slot, page: &mut Page);

    /// Whole databases are about to be emptied or swapped.
    fn before_flush(&mut self, dbs: &[usize]);
}

impl Keyspace {
    /// Sets the observer, and returns the previous one. For a new observer all pages count as unseen.
    pub fn observe(&mut self, observer: Option<Box<dyn WriteObserver>>) -> Option<Box<dyn WriteObserver>> {
        if observer.is_some() {
            self.version = self.version.wrapping_add(1);
        }
        std::mem::replace(&mut self.observer, observer)
    }

    /// Shows a page to `show`, unless the observer has seen it already. Returns whether the page exists.
    pub fn visit_page(&mut self, db: usize, slot: Slot, page: usize, show: impl FnOnce(&mut Page)) -> bool {
        let version = self.version;
        let found = self.db_mut(db).and_then(|db| db.slot_mut(slot)?.page_mut(page));
        let Some(page) = found else { return false };
        if page.version != version {
            page.version = version;
            show(page);
        }
        true
    }

    /// Frees a value that was shown and is no longer needed. A large value is freed on a separate thread.
    pub fn release(&mut self, value: Value) {
        self.freer.value(Some(value), true);
    }

    /// How the value of a key can be read as it is now, while it continues to change.
    #[must_use]
    pub fn showing(&self, db: usize, key: &[u8]) -> Showing {
        let value = self
            .locate(db, key)
            .and_then(|(address, place, _)| self.db(db)?.slot(address.slot)?.object(place));
        value.map_or(Showing::Whole, Value::showing)
    }

    /// Begins to show a collection of [`Showing::Elements`] to a slot move, whether or not a snapshot runs. No more is
    /// shown once the collection has left its key. `None` if there is no such key.
    pub fn show_to_move(&mut self, db: usize, key: &[u8], sink: Sink) -> Option<Part> {
        let elements = self.locate(db, key)?.2.value.elements();
        let (part, tap) = Part::of(Reader::Move, db, key, elements, sink);
        self.change_unseen(db, key, |value| value.set_tap(tap)).map(|()| part)
    }

    /// Changes the taps of a value. That is no write, so the observer is not told.
    pub(super) fn change_unseen<R>(
        &mut self,
        db: usize,
        key: &[u8],
        change: impl FnOnce(&mut Value) -> R,
    ) -> Option<R> {
        let (address, place, _) = self.locate(db, key)?;
        self.db_mut(db)?.slot_mut(address.slot)?.page_mut(place.page)?.change_object(place.index, change)
    }

    /// Shows a few more elements of a collection that is shown in parts. Returns whether any were left.
    pub fn show_more(&mut self, part: &Part) -> bool {
        match part.whereabouts() {
            Whereabouts::Key(db, key) => {
                self.change_unseen(db, &key, |value| value.show_more(part.reader())) == Some(true)
            }
            Whereabouts::Removed(mut value) => {
                let more = value.show_more(part.reader());
                if more && part.left() > 0 {
                    part.keep(value);
                } else {
                    self.freer.value(Some(value), true);
                }
                more
            }
        }
    }
}
