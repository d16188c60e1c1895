//! Loads what several commands will need into the processor's caches, before the first of them runs.
//!
//! A look-up follows pointers, and waits for the memory behind each. Here all look-ups take one step together, so they
//! wait once for each step. No result depends on this module.

use arrayvec::ArrayVec;
use kv_core::slot::{Slot, key_slot};

use super::page::Page;
use super::pages::{KeyHash, Pages};
use super::value::{Value, ZSet};
use super::{Collection, Keyspace, ValueRef};

/// The most keys or members that are loaded at once.
const MOST: usize = 64;

/// A field of a hash, or a member of a set or a sorted set, that a command names.
#[derive(Clone, Copy, Debug)]
pub struct Member<'a> {
    /// The key of the collection.
    pub key: &'a [u8],
    /// The field or the member.
    pub name: &'a [u8],
}

impl Keyspace {
    /// Loads the memory where keys are, or would be. Their addresses are remembered until [`Keyspace::forget`] is called,
    /// which must happen before the bytes of `keys` change.
    pub fn warm<'k>(&mut self, db: usize, keys: impl Iterator<Item = &'k [u8]>) {
        // While keys change their slots, the address of a key depends on whether it exists.
        let found = self.dbs.get(db).and_then(Option::as_deref).filter(|_| !self.is_regrouping);
        let Some(found) = found else { return self.memo.forget() };
        let address = |key| {
            let slot = found.slot_of(key);
            found.warm_slot(slot);
            (key, found.address(slot, key))
        };
        self.memo.note(db, keys.take(MOST).map(address));
        self.warm_noted(db);
    }

    /// This is no part of [`Keyspace::warm`], because a generic function is compiled in the crate that calls it, where the
    /// methods of the tables would not be inlined.
    fn warm_noted(&self, db: usize) {
        let Some(db) = self.db(db) else { return };
        if let Some(active) = self.active() {
            self.memo.addresses().for_each(|address| active.warm(address.slot));
        }
        let mut last = None;
        let addresses = self.memo.addresses().filter(|address| last.replace(*address) != Some(*address));
        entries(addresses.filter_map(|address| db.pages(address)));
    }

    /// [`key_slot`], which [`Keyspace::warm`] may have computed already.
    #[inline]
    #[must_use]
    pub fn key_slot(&self, db: usize, key: &[u8]) -> Slot {
        let noted =
            self.memo.recall(db, key).filter(|_| self.db(db).is_some_and(|db| db.placement.is_none()));
        debug_assert!(noted.is_none_or(|noted| noted.slot == key_slot(key)));
        noted.map_or_else(|| key_slot(key), |noted| noted.slot)
    }

    /// Forgets the addresses that [`Keyspace::warm`] remembered.
    #[inline]
    pub fn forget(&mut self) {
        self.memo.forget();
    }

    /// Calls `visit` with each item in order. The memory of their keys is loaded for many at a time.
    pub fn for_each_key<'k, T>(
        &mut self,
        db: usize,
        items: &[T],
        key: impl Fn(&T) -> &'k [u8],
        mut visit: impl FnMut(&mut Self, &T),
    ) {
        for some in items.chunks(MOST) {
            self.warm(db, some.iter().map(&key));
            some.iter().for_each(|item| visit(self, item));
        }
        self.forget();
    }

    /// Whether the members of a key gain from [`Keyspace::warm_members`]. Those of a small collection come with their key.
    #[must_use]
    pub fn has_many_members(&self, db: usize, key: &[u8]) -> bool {
        self.large(db, key).is_some()
    }

    /// The value of a key, if it is a hash, a set or a sorted set that has outgrown one block.
    fn large(&self, db: usize, key: &[u8]) -> Option<ValueRef<'_>> {
        let db = self.db(db)?;
        let value = db.find(db.address(db.slot_of(key), key), key)?.1.value;
        (value.fields().is_some() || ZSet::of_ref(value).is_some_and(ZSet::is_large)).then_some(value)
    }

    /// Loads members of large collections. `in_order` is for commands that also need the place of a member in the order of
    /// a sorted set.
    pub fn warm_members(&self, db: usize, members: &[Member<'_>], in_order: bool) {
        let mut fields: ArrayVec<(&Pages, KeyHash), MOST> = ArrayVec::new();
        let mut sorted: ArrayVec<(&ZSet, &[u8]), MOST> = ArrayVec::new();
        for same in members.get(..MOST).unwrap_or(members).chunk_by(|a, b| a.key == b.key) {
            let Some(value) = same.first().and_then(|first| self.large(db, first.key)) else { continue };
            if let Some(table) = value.fields() {
                same.iter().for_each(|member| fields.push(table.pages_with(member.name)));
            } else if let Some(set) = ZSet::of_ref(value) {
                same.iter().for_each(|member| sorted.push((set, member.name)));
            }
        }
        entries(fields.iter().copied());
        ZSet::warm(sorted.iter().copied(), in_order);
    }
}

/// Loads the entries with these hashes, and the beginnings of their values.
fn entries<'a>(hashes: impl Iterator<Item = (&'a Pages, KeyHash)>) {
    let mut homes: ArrayVec<(&Page, u8), MOST> = ArrayVec::new();
    for (page, tag) in hashes.take(MOST).filter_map(|(pages, hash)| pages.home(hash)) {
        super::prefetch::whole(page);
        homes.push((page, tag));
    }
    homes.iter().for_each(|(page, _)| page.warm_directory());
    let mut with_objects: ArrayVec<(&Page, usize), MOST> = ArrayVec::new();
    for &(page, tag) in &homes {
        if let Some(index) = page.warm_entry(tag).filter(|_| page.has_objects()) {
            with_objects.push((page, index));
        }
    }
    with_objects.iter().for_each(|(page, index)| page.warm_object(*index));
    with_objects.iter().filter_map(|(page, index)| page.value(*index)).for_each(Value::warm);
}
