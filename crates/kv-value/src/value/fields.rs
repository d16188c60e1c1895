//! Stores the fields of a large hash or the members of a large set in [`Pages`]. Set members are fields with
//! empty values.

use super::compaction::{Cursor, Mover, Progress, Within};
use super::counts::Counts;
use super::deadlines::Deadlines;
use super::snapshot::{FieldCursor, Snapshots};
use super::traversal::{Element, PageCursor, Reader, Tap, TapNumbers, Tapped};
use super::{Seed, Str};
use crate::page::entry::{Entry, KEY_MAX, Meta};
use crate::page::table::{KeyHash, Owner, Pages, Place};
use crate::page::{NewValue, Page};

/// Fields with their values.
#[derive(Clone, Debug, Default)]
pub struct Fields {
    pages: Pages,
    /// Entry count per page, used to look up an entry by position.
    counts: Counts,
    hasher: Hasher,
    /// Index of the expiring fields, if any. Each field's entry also stores its expiry time.
    deadlines: Option<Box<Deadlines>>,
    pub(super) snapshots: Snapshots<FieldCursor>,
}

impl Drop for Fields {
    fn drop(&mut self) {
        if self.snapshots.any() {
            std::mem::take(&mut self.snapshots).keep(self.memory(), std::mem::take(self));
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Hasher {
    state: Seed,
    taps: Tapped<PageCursor>,
    numbers: TapNumbers,
}

impl Owner for Hasher {
    fn hash(&self, key: &[u8]) -> KeyHash {
        KeyHash::of(&self.state, key)
    }

    fn new_page(&self) -> Page {
        Page::new(self.numbers.version())
    }

    fn before(&mut self, page: &mut Page) {
        for cursor in self.taps.all() {
            cursor.before(page);
        }
    }
}

fn texts(entry: Entry<'_>) -> (&[u8], &[u8]) {
    (entry.key, entry.value.resident_string().unwrap_or_default())
}

fn reschedule(deadlines: &mut Option<Box<Deadlines>>, field: &[u8], before: u64, after: u64) {
    deadlines.get_or_insert_default().change(field, before, after);
    deadlines.take_if(|deadlines| deadlines.len() == 0);
}

impl Fields {
    pub(super) fn seeded(state: Seed) -> Self {
        let mut fields = Self::default();
        fields.hasher.state = state;
        fields
    }

    pub(super) fn seed(&self) -> Seed {
        self.hasher.state
    }

    /// The number of fields.
    pub(super) fn len(&self) -> usize {
        self.pages.len()
    }

    /// Returns the page table and a field's hash.
    #[inline]
    pub fn pages_with(&self, field: &[u8]) -> (&Pages, KeyHash) {
        (&self.pages, self.hasher.hash(field))
    }

    /// See [`KeyHash::order`].
    pub(super) fn order(&self, field: &[u8]) -> u64 {
        self.hasher.hash(field).order()
    }

    /// See [`Pages::page_in_order`].
    pub(super) fn page_in_order(&self, order: u64) -> (Option<&Page>, u64) {
        self.pages.page_in_order(order)
    }

    #[inline]
    fn before_write(&mut self, field: &[u8]) {
        if self.snapshots.any() {
            self.snapshots.update(|cursor, saved| cursor.before_write(self, field, false, saved));
        }
    }

    fn find(&self, field: &[u8]) -> Option<Place> {
        self.pages.find(self.hasher.hash(field), field)
    }

    /// Whether the field exists.
    pub(super) fn contains(&self, field: &[u8]) -> bool {
        self.find(field).is_some()
    }

    /// The value of a field.
    pub(super) fn get(&self, field: &[u8]) -> Option<&[u8]> {
        self.pages.entry(self.find(field)?).map(|entry| texts(entry).1)
    }

    /// Returns a field's value and expiry time (0 if it has no TTL).
    pub(super) fn get_expiring(&self, field: &[u8]) -> Option<(&[u8], u64)> {
        self.pages.entry(self.find(field)?).map(|entry| (texts(entry).1, entry.expire_at))
    }

    /// Sets a field and its expiry time (0 for no TTL). Returns whether the field is new.
    pub(super) fn set_expiring(&mut self, field: &[u8], value: &[u8], expire_at: u64) -> bool {
        self.before_write(field);
        let hash = self.hasher.hash(field);
        let found = self.pages.find(hash, field);
        if expire_at != 0 || self.deadlines.is_some() {
            let before = found.map_or(0, |place| self.pages.expire_at(place));
            reschedule(&mut self.deadlines, field, before, expire_at);
        }
        let (value, meta) = (NewValue::string(value), Meta::expiring(expire_at));
        self.pages.insert(&mut self.hasher, hash, found, field, value, meta);
        self.recount(self.pages.page_of(hash));
        found.is_none()
    }

    /// Like [`Fields::set_expiring`], but does not copy a long field or value.
    pub(super) fn set_long(&mut self, field: Vec<u8>, value: Vec<u8>, expire_at: u64) {
        self.remove(&field);
        self.before_write(&field);
        reschedule(&mut self.deadlines, &field, 0, expire_at);
        let (hash, meta) = (self.hasher.hash(&field), Meta::expiring(expire_at));
        let value = Str::from_buffer(value).into();
        if field.len() > KEY_MAX {
            self.pages.insert_long_key(&mut self.hasher, hash, field.into(), value, meta);
        } else {
            self.pages.insert(
                &mut self.hasher,
                hash,
                None,
                &field,
                NewValue::of(value, &mut Str::default()),
                meta,
            );
        }
        self.recount(self.pages.page_of(hash));
    }

    /// Sets the expiry time of an existing field, where 0 removes the TTL.
    pub(super) fn set_expiry(&mut self, field: &[u8], expire_at: u64) {
        let hash = self.hasher.hash(field);
        let Some(place) = self.pages.find(hash, field) else { return };
        self.before_write(field);
        reschedule(&mut self.deadlines, field, self.pages.expire_at(place), expire_at);
        self.pages.set_expire(&mut self.hasher, place, field, expire_at);
        self.recount(self.pages.page_of(hash));
    }

    /// The index of expiring fields, if any.
    #[inline]
    pub(super) fn deadlines(&self) -> Option<&Deadlines> {
        self.deadlines.as_deref()
    }

    /// Iterates over all fields with their values and expiry times, in no particular order.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&[u8], &[u8], u64)> {
        self.pages.iter().map(|entry| (entry.key, texts(entry).1, entry.expire_at))
    }

    /// Removes a field. Returns whether it existed.
    pub(super) fn remove(&mut self, field: &[u8]) -> bool {
        let place = self.find(field);
        place.into_iter().for_each(|place| self.remove_at(place));
        place.is_some()
    }

    fn remove_at(&mut self, place: Place) {
        if self.snapshots.any()
            && let Some(entry) = self.pages.entry(place)
        {
            self.snapshots.update(|cursor, saved| cursor.before_write(self, entry.key, true, saved));
        }
        if self.deadlines.is_some()
            && let Some(entry) = self.pages.entry(place)
        {
            reschedule(&mut self.deadlines, entry.key, entry.expire_at, 0);
        }
        self.pages.remove(&mut self.hasher, place);
        self.recount(place.page);
    }

    /// Removes and returns the field at `index`.
    pub(super) fn take_nth(&mut self, index: usize) -> Option<Box<[u8]>> {
        let place = self.place(index)?;
        let field = self.pages.entry(place)?.key.into();
        self.remove_at(place);
        Some(field)
    }

    /// Updates the count of this page, and of pages that were added or merged.
    fn recount(&mut self, page: usize) {
        let pages = self.pages.list();
        let len = |page: usize| pages.get(page).map_or(0, Page::len);
        while self.counts.len() > pages.len() {
            self.counts.pop();
            let target = Pages::origin(self.counts.len().max(1));
            self.counts.set(target, len(target));
        }
        while self.counts.len() < pages.len() {
            let (new, source) = (self.counts.len(), Pages::origin(self.counts.len().max(1)));
            self.counts.push(len(new));
            self.counts.set(source, len(source));
        }
        self.counts.set(page, len(page));
    }

    fn place(&self, index: usize) -> Option<Place> {
        let (page, index) = self.counts.find(index)?;
        Some(Place { page, index })
    }

    /// Returns the field at `index` and its value. Any change to the collection may change the indices.
    pub(super) fn nth(&self, index: usize) -> Option<(&[u8], &[u8])> {
        self.pages.entry(self.place(index)?).map(texts)
    }

    /// All fields, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.pages.iter().map(texts)
    }

    /// Visits at least `count` fields, a whole page at a time. Returns the next cursor, or 0 at the end. A
    /// field that exists for the whole scan is always visited, regardless of concurrent changes.
    pub(super) fn scan(&self, mut cursor: u64, count: usize, mut visit: impl FnMut(&[u8], &[u8])) -> u64 {
        let mut seen = 0;
        loop {
            cursor = self.pages.scan(cursor, |page| {
                seen += page.len();
                page.entries().map(texts).for_each(|(field, value)| visit(field, value));
            });
            if cursor == 0 || seen >= count {
                return cursor;
            }
        }
    }

    /// Starts an incremental traversal of all fields.
    pub(super) fn set_tap(&mut self, tap: Tap, element: for<'a> fn(&'a [u8], &'a [u8], u64) -> Element<'a>) {
        self.hasher.taps.set(PageCursor::new(tap, &mut self.hasher.numbers, element));
    }

    /// Returns the handle of `reader`'s incremental traversal, if any.
    pub(super) fn tap(&self, reader: Reader) -> Option<&Tap> {
        self.hasher.taps.tap(reader)
    }

    /// Emits the next few pages to a reader. Returns whether any remained.
    pub(super) fn visit_more(&mut self, reader: Reader) -> bool {
        const PAGES: usize = 4;
        let Some(cursor) = self.hasher.taps.get(reader) else { return false };
        let mut pages =
            (0..PAGES).map_while(|_| self.pages.page_mut(cursor.advance()).map(|page| cursor.before(page)));
        pages.by_ref().count() > 0
    }

    /// Memory usage in bytes.
    pub(super) fn memory(&self) -> usize {
        size_of::<Self>()
            + self.pages.memory()
            + self.counts.memory()
            + self.deadlines().map_or(0, Deadlines::memory)
    }

    /// Computes [`Fields::memory`] from scratch for tests.
    #[cfg(test)]
    pub(super) fn recounted(&self) -> usize {
        for (page, index) in self.pages.list().iter().zip(0..) {
            assert_eq!(self.counts.get(index), page.len());
        }
        assert_eq!(self.counts.len(), self.pages.list().len());
        size_of::<Self>()
            + self.pages.recount()
            + self.counts.memory()
            + self.deadlines().map_or(0, Deadlines::memory)
    }

    pub(super) fn compact(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        if *at == Within::default() {
            self.counts.compact(mover);
        }
        if let Some(deadlines) = &mut self.deadlines {
            mover.boxed(deadlines);
            deadlines.compact(&mut at.deadline, mover)?;
        }
        let mut cursor = Cursor { page: at.stage, object: at.index, ..Cursor::default() };
        let progress = self.pages.compact(&mut cursor, mover);
        (at.stage, at.index) = (cursor.page, cursor.object);
        progress
    }
}
