//! Accounting for disk records. Every change to an entry's record goes through this module, so that the value
//! log and the totals count each reference exactly once.

use std::sync::Arc;

use kv_disk::Store;
use kv_types::slot::{SLOT_COUNT, Slot};
use kv_value::page::entry::Meta;
use kv_value::page::{NewValue, Residence, Stub};

use super::Cold;
use crate::keyspace::Page;
use crate::keyspace::db::{Address, Db, Seen};
use crate::keyspace::table::{Gone, Place};
use crate::value::Value;
use crate::value::chunked::{ChunkTable, Chunked};

/// Disk record accounting for one database.
#[derive(Debug)]
pub(in crate::keyspace) struct Accounts {
    store: Arc<Store>,
    pub(super) totals: Cold,
    /// Total size of the chunked collections, whether in memory or on disk.
    pub(super) chunk_bytes: usize,
    /// Per-slot size of chunked collections and cold values, in bytes.
    slots: Box<[usize]>,
}

impl Accounts {
    fn count_chunks(&mut self, slot: Slot, bytes: usize, sign: isize) {
        self.totals.in_parts = self.totals.in_parts.saturating_add_signed(sign);
        for total in self.slots.get_mut(usize::from(slot)).into_iter().chain([&mut self.chunk_bytes]) {
            *total = total.saturating_add_signed(sign * bytes.cast_signed());
        }
    }

    /// Records that an entry's value has moved between memory and disk. The caller must already hold a reference to any
    /// new record.
    fn note(&mut self, slot: Slot, before: Residence, after: Residence) {
        for (residence, sign) in [(before, -1), (after, 1)] {
            let add = |total: &mut usize, count: usize| {
                *total = total.saturating_add_signed(sign * count.cast_signed())
            };
            match residence {
                Residence::Dirty => {}
                Residence::Clean(locator) => add(&mut self.totals.clean_bytes, locator.size()),
                Residence::Cold(locator) => {
                    add(&mut self.totals.keys, 1);
                    add(&mut self.totals.bytes, locator.size());
                    self.slots
                        .get_mut(usize::from(slot))
                        .into_iter()
                        .for_each(|total| add(total, locator.size()));
                }
            }
        }
        if let Some(old) = before.locator().filter(|old| after.locator() != Some(*old)) {
            self.store.release(old);
        }
    }
}

impl Db {
    /// Total size of a slot's cold values and chunked collections, in bytes.
    pub(in crate::keyspace) fn cold_bytes(&self, slot: Slot) -> usize {
        self.accounts
            .as_ref()
            .and_then(|accounts| accounts.slots.get(usize::from(slot)).copied())
            .unwrap_or(0)
    }

    #[inline]
    pub(in crate::keyspace) fn page(&self, slot: Slot, place: Place) -> Option<&Page> {
        self.slot(slot)?.pages().get(place.page)
    }

    pub(super) fn residence(&self, slot: Slot, place: Place) -> Residence {
        self.page(slot, place).map_or(Residence::Dirty, |page| page.residence(place.index))
    }

    /// Changes where an entry's value is stored. If the entry gets a new record, the caller must already have
    /// taken a reference for it.
    pub(super) fn change_residence<R>(
        &mut self,
        store: &Arc<Store>,
        slot: Slot,
        place: Place,
        change: impl FnOnce(&mut Page) -> Option<R>,
    ) -> Option<R> {
        let before = self.residence(slot, place);
        let result = self.change_page(slot, place.page, change)??;
        let after = self.residence(slot, place);
        self.accounts_for(store).note(slot, before, after);
        Some(result)
    }

    fn accounts_for(&mut self, store: &Arc<Store>) -> &mut Accounts {
        self.accounts.get_or_insert_with(|| {
            let slots = vec![0; usize::from(SLOT_COUNT)].into();
            Box::new(Accounts { store: Arc::clone(store), totals: Cold::default(), chunk_bytes: 0, slots })
        })
    }

    /// If the value at `place` is chunked, adds it to the totals, or subtracts it if `sign` is -1. Called
    /// before and after each change.
    #[inline(never)]
    pub(in crate::keyspace) fn count_chunks(&mut self, slot: Slot, place: Place, sign: isize) {
        let bytes = self.slot(slot).and_then(|table| table.object(place)?.chunked()).map(Chunked::bytes);
        self.accounts
            .iter_mut()
            .zip(bytes)
            .for_each(|(accounts, bytes)| accounts.count_chunks(slot, bytes, sign));
    }

    /// Accounts for a chunked collection that is about to be inserted.
    #[cold]
    pub(in crate::keyspace) fn count_new_chunks(&mut self, slot: Slot, chunked: &Chunked) {
        self.accounts_for(chunked.chunks().store()).count_chunks(slot, chunked.bytes(), 1);
    }

    /// Converts the collection at `place` to chunks and returns its previous representation. Observers are
    /// not notified.
    pub(super) fn split_into_chunks(
        &mut self,
        chunks: &Arc<ChunkTable>,
        slot: Slot,
        place: Place,
    ) -> Option<Value> {
        self.accounts_for(chunks.store());
        self.make_dirty(slot, place);
        let old = self.change_page(slot, place.page, |page| {
            page.change_object(place.index, |value| value.split_into_chunks(chunks))
        })???;
        self.count_chunks(slot, place, 1);
        Some(old)
    }

    /// Releases the disk record of the value at `place`. Called before the value is replaced or removed.
    #[cold]
    pub(in crate::keyspace) fn give_up_record(&mut self, slot: Slot, place: Place) {
        let before = self.residence(slot, place);
        self.accounts.iter_mut().for_each(|accounts| accounts.note(slot, before, Residence::Dirty));
    }

    /// Marks the value at `place` as dirty. Called before a change that makes its disk record stale.
    #[cold]
    pub(in crate::keyspace) fn make_dirty(&mut self, slot: Slot, place: Place) {
        if let Residence::Clean(_) = self.residence(slot, place) {
            self.give_up_record(slot, place);
            self.change_page(slot, place.page, |page| page.set_record(place.index, None));
        }
    }

    /// Sets a key to a cold value and returns the previous value. The caller must already have taken a
    /// reference to the record.
    pub(in crate::keyspace) fn insert_cold(
        &mut self,
        (seen, store): (Seen<'_>, &Arc<Store>),
        address: Address,
        key: &[u8],
        stub: Stub,
        meta: Meta,
    ) -> Option<Gone> {
        let found = self.place(address, key).map(|(place, _)| place);
        // Insert a placeholder string of the same length to reserve space for the stub.
        let gone = self.insert(seen, address, found, key, NewValue::string(&stub.to_bytes()), meta);
        let (place, _) = self.place(address, key)?;
        self.change_residence(store, address.slot, place, |page| page.set_stub(place.index, stub));
        self.hashes.change(address.slot, address.hash(), 0, stub.first_expiry);
        gone
    }

    /// Moves a cold key to another slot.
    pub(in crate::keyspace) fn relocate_cold(
        &mut self,
        mut seen: Seen<'_>,
        key: &[u8],
        (from, to): (Address, Address),
    ) -> Option<()> {
        let (place, entry) = self.find(from, key)?;
        let (stub, meta) = (entry.stub()?, Meta { expire_at: entry.expire_at, access: entry.access });
        let store = Arc::clone(&self.accounts.as_ref()?.store);
        store.retain(stub.locator);
        self.remove(seen.again(), from, place);
        self.insert_cold((seen, &store), to, key, stub, meta);
        Some(())
    }
}

impl Drop for Db {
    fn drop(&mut self) {
        let Some(accounts) = &self.accounts else { return };
        for page in self.occupied().filter_map(|slot| self.slot(slot)).flat_map(|table| table.pages()) {
            let records = (0..page.len()).filter_map(|index| page.residence(index).locator());
            records.for_each(|locator| accounts.store.release(locator));
        }
    }
}
