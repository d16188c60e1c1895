//! Prefetches the memory that a batch of commands will need before the first command runs.
//!
//! A lookup follows a chain of pointers and can miss the CPU cache at each one. This module advances all
//! lookups in lockstep, so the whole batch stalls only once per step. It is purely an optimization and never
//! affects results.

use arrayvec::ArrayVec;
use kv_types::slot::{Slot, key_slot};
use kv_value::page::Page;
use kv_value::page::table::{KeyHash, Pages};

use super::Keyspace;
use crate::value::{Collection, Value, ValueRef, ZSet};

/// Maximum number of keys or members prefetched at once.
const MAX: usize = 64;

/// A hash field, set member or sorted set member that a command refers to.
#[derive(Clone, Copy, Debug)]
pub struct Member<'a> {
    /// The key of the collection.
    pub key: &'a [u8],
    /// The field or the member.
    pub name: &'a [u8],
}

impl Keyspace {
    /// Prefetches the memory needed to look up `keys`. Their addresses are cached until [`Keyspace::forget`]
    /// is called, which must happen before the bytes of `keys` change.
    pub fn warm<'k>(&mut self, db: usize, keys: impl Iterator<Item = &'k [u8]>) {
        // During regrouping, a key's address depends on whether the key exists, so it cannot be cached.
        let found = self.dbs.get(db).and_then(Option::as_deref).filter(|_| !self.is_regrouping);
        let Some(found) = found else { return self.memo.forget() };
        let address = |key| {
            let slot = found.slot_of(key);
            found.warm_slot(slot);
            (key, found.address(slot, key))
        };
        self.memo.note(db, keys.take(MAX).map(address));
        self.warm_noted(db);
    }

    /// Kept separate from [`Keyspace::warm`], because a generic function is compiled in the calling crate,
    /// where the table methods would not be inlined.
    fn warm_noted(&self, db: usize) {
        let Some(db) = self.db(db) else { return };
        if let Some(active) = self.active() {
            self.memo.addresses().for_each(|address| active.warm(address.slot));
        }
        if self.accesses.history.memory() > 0 {
            self.memo.addresses().for_each(|address| self.accesses.history.warm(address.hash()));
        }
        let mut last = None;
        let addresses = self.memo.addresses().filter(|address| last.replace(*address) != Some(*address));
        entries(addresses.filter_map(|address| db.pages(address)), self.accesses.is_evicting);
    }

    /// Like [`key_slot`], but reuses the slot cached by [`Keyspace::warm`] if possible.
    #[inline]
    #[must_use]
    pub fn key_slot(&self, db: usize, key: &[u8]) -> Slot {
        let noted =
            self.memo.recall(db, key).filter(|_| self.db(db).is_some_and(|db| db.placement.is_none()));
        debug_assert!(noted.is_none_or(|noted| noted.slot == key_slot(key)));
        noted.map_or_else(|| key_slot(key), |noted| noted.slot)
    }

    /// Clears the addresses cached by [`Keyspace::warm`].
    #[inline]
    pub fn forget(&mut self) {
        self.memo.forget();
    }

    /// Calls `visit` for each item in order, prefetching their keys in batches.
    pub fn for_each_key<'k, T>(
        &mut self,
        db: usize,
        items: &[T],
        key: impl Fn(&T) -> &'k [u8],
        mut visit: impl FnMut(&mut Self, &T),
    ) {
        for some in items.chunks(MAX) {
            self.warm(db, some.iter().map(&key));
            some.iter().for_each(|item| visit(self, item));
        }
        self.forget();
    }

    /// Whether a key benefits from [`Keyspace::warm_members`]. Small collections do not, because they are
    /// prefetched with their key.
    #[must_use]
    pub fn has_many_members(&self, db: usize, key: &[u8]) -> bool {
        self.large(db, key).is_some()
    }

    /// Returns a key's value if it is a hash, set or sorted set with the large encoding.
    fn large(&self, db: usize, key: &[u8]) -> Option<ValueRef<'_>> {
        let db = self.db(db)?;
        let value = db.find(db.address(db.slot_of(key), key), key)?.1.value.resident()?;
        (value.fields().is_some() || ZSet::of_ref(value).is_some_and(ZSet::is_large)).then_some(value)
    }

    /// Prefetches members of large collections. Set `in_order` for commands that also need a member's
    /// position in a sorted set.
    pub fn warm_members(&self, db: usize, members: &[Member<'_>], in_order: bool) {
        let mut fields: ArrayVec<(&Pages, KeyHash), MAX> = ArrayVec::new();
        let mut sorted: ArrayVec<(&ZSet, &[u8]), MAX> = ArrayVec::new();
        for same in members.get(..MAX).unwrap_or(members).chunk_by(|a, b| a.key == b.key) {
            let Some(value) = same.first().and_then(|first| self.large(db, first.key)) else { continue };
            if let Some(table) = value.fields() {
                same.iter().for_each(|member| fields.push(table.pages_with(member.name)));
            } else if let Some(set) = ZSet::of_ref(value) {
                same.iter().for_each(|member| sorted.push((set, member.name)));
            }
        }
        entries(fields.iter().copied(), false);
        ZSet::warm(sorted.iter().copied(), in_order);
    }
}

/// Prefetches the entries with these hashes, and the start of each value. If a cache `is_evicting`, also prefetches the
/// entries that a new key may replace.
fn entries<'a>(hashes: impl Iterator<Item = (&'a Pages, KeyHash)>, is_evicting: bool) {
    let mut homes: ArrayVec<(&Page, u8), MAX> = ArrayVec::new();
    for (page, tag) in hashes.take(MAX).filter_map(|(pages, hash)| pages.home(hash)) {
        kv_value::prefetch::whole(page);
        homes.push((page, tag));
    }
    homes.iter().for_each(|(page, _)| page.warm_directory());
    let mut with_objects: ArrayVec<(&Page, usize), MAX> = ArrayVec::new();
    for &(page, tag) in &homes {
        match page.warm_entry(tag) {
            Some(index) if page.has_objects() => with_objects.push((page, index)),
            None if is_evicting => page.warm_neighbors(tag),
            _ => {}
        }
    }
    with_objects.iter().for_each(|(page, index)| page.warm_object(*index));
    with_objects.iter().filter_map(|(page, index)| page.value(*index)).for_each(Value::warm);
}
