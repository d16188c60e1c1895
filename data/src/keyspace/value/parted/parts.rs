//! Where the parts of all collections are: in memory, on disk, or both.
//!
//! A part has a slot here. Its content is a record and the changes since that was written, so a change needs no read and no write.
//! Nothing in this module alters a content. Therefore it works without the collections, also for their copies.

mod spilling;

use std::cell::{Cell, RefCell};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kv_disk::{Locator, ReadError, Store};

use super::block::{self, Block, Content};
use crate::keyspace::compaction::Mover;

/// A part with more bytes is split, and the same in tests with `kv-tiering-all-cold`.
const PART_BYTES: usize = 8 * 1024;
const PART_BYTES_IN_TESTS: usize = 128;
/// The memory of a part in its tree, and that of a block beside its bytes.
const IN_TREE: usize = 132;
const BESIDE_BLOCK: usize = 48;
/// How many slots are visited in a step.
const STEP: usize = 16 * 1024;

#[derive(Clone, Debug, Default)]
pub(super) struct Slot {
    pub(super) record: Option<Locator>,
    /// It has the record's bytes only while they are cached. Without a record, the changes are all entries.
    pub(super) content: Content,
    is_used: bool,
}

impl Slot {
    pub(super) fn new(record: Option<Locator>, changes: Vec<u8>) -> Self {
        let changes = (!changes.is_empty()).then(|| Arc::new(changes));
        Self { record, content: Content { stored: None, changes }, is_used: record.is_none() }
    }

    /// The record, if it would have to be read.
    pub(super) fn missing(&self) -> Option<Locator> {
        self.record.filter(|_| self.content.stored.is_none())
    }

    fn totals(&self) -> Totals {
        let weight =
            |block: &Option<Block>| block.as_ref().map_or(0, |block| block.capacity() + BESIDE_BLOCK);
        Totals {
            cached: weight(&self.content.stored),
            changes: weight(&self.content.changes),
            changed: usize::from(self.content.changes.is_some()),
            records: usize::from(self.record.is_some()),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    /// The bytes of records in memory.
    pub cached: usize,
    /// The bytes that are only in memory, and the number of parts that have any.
    pub changes: usize,
    changed: usize,
    pub records: usize,
}

#[derive(Debug, Default)]
struct Slots {
    all: Vec<Slot>,
    vacant: Vec<u32>,
    totals: Totals,
    hand: spilling::Hand,
}

impl Slots {
    /// Changes a slot. A record that it gets must have a reference for it.
    fn change<R>(&mut self, store: &Store, index: usize, change: impl FnOnce(&mut Slot) -> R) -> Option<R> {
        let slot = self.all.get_mut(index)?;
        let (before, record) = (slot.totals(), slot.record);
        let result = change(slot);
        let (after, totals) = (slot.totals(), &mut self.totals);
        totals.cached = totals.cached + after.cached - before.cached;
        totals.changes = totals.changes + after.changes - before.changes;
        totals.changed = totals.changed + after.changed - before.changed;
        totals.records = totals.records + after.records - before.records;
        let (changes, cached) =
            (after.changes.saturating_sub(before.changes), after.cached.saturating_sub(before.cached));
        self.hand.note_growth(changes, cached, *totals);
        record
            .filter(|record| slot.record != Some(*record))
            .into_iter()
            .for_each(|record| store.release(record));
        Some(result)
    }

    fn resident(&self) -> usize {
        self.totals.cached + self.totals.changes
    }
}

/// The parts of all collections that use one log of values.
#[derive(Debug)]
pub struct Parts {
    store: Arc<Store>,
    slots: Mutex<Slots>,
    memory: AtomicUsize,
    /// The memory that the data may take; `usize::MAX` if nothing should go to the disk.
    budget: AtomicUsize,
    is_all_cold: AtomicBool,
    /// The bytes that were read or changed since the owner could last make room.
    grown: AtomicUsize,
    reads: AtomicU64,
}

thread_local! {
    /// How many reads have failed, and the last one with a number for its collection. A thread that loads a snapshot must not hear
    /// of those of clients, nor they of its.
    static FAILURES: Cell<u64> = const { Cell::new(0) };
    static FAILURE: RefCell<Option<(ReadError, usize)>> = const { RefCell::new(None) };
}

// Values are unwind safe. Only the function by which the store notifies its owner is not known to be.
impl UnwindSafe for Parts {}
impl RefUnwindSafe for Parts {}

impl Parts {
    /// No parts yet.
    #[must_use]
    pub fn new(store: Arc<Store>) -> Arc<Self> {
        Arc::new(Self {
            store,
            slots: Mutex::default(),
            memory: AtomicUsize::new(0),
            budget: AtomicUsize::new(usize::MAX),
            is_all_cold: AtomicBool::new(false),
            grown: AtomicUsize::new(0),
            reads: AtomicU64::new(0),
        })
    }

    /// With `is_on`, for tests: every collection with a large encoding is kept in parts, and these are tiny.
    pub fn set_all_cold(&self, is_on: bool) {
        self.is_all_cold.store(is_on, Relaxed);
    }

    pub(in crate::keyspace) fn is_all_cold(&self) -> bool {
        self.is_all_cold.load(Relaxed)
    }

    pub(in crate::keyspace) fn set_budget(&self, budget: Option<usize>) {
        self.budget.store(budget.unwrap_or(usize::MAX), Relaxed);
    }

    pub(super) fn part_bytes(&self) -> usize {
        if self.is_all_cold() { PART_BYTES_IN_TESTS } else { PART_BYTES }
    }

    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.store
    }

    fn lock(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<R>(&self, change: impl FnOnce(&mut Slots) -> R) -> R {
        let slots = &mut *self.lock();
        let result = change(slots);
        let own = slots.all.len() * size_of::<Slot>() + (slots.all.len() - slots.vacant.len()) * IN_TREE;
        self.memory.store(own + slots.resident(), Relaxed);
        result
    }

    /// The bytes that all parts take in memory, with the trees that lead to them.
    pub(in crate::keyspace) fn memory(&self) -> usize {
        self.memory.load(Relaxed)
    }

    pub(crate) fn totals(&self) -> Totals {
        self.lock().totals
    }

    /// Gives a new part a slot. Its record must have a reference for it.
    pub(super) fn add(&self, slot: Slot) -> u32 {
        self.grown.fetch_add(slot.totals().changes, Relaxed);
        self.with(|slots| {
            let index = slots.vacant.pop().unwrap_or_else(|| {
                slots.all.push(Slot::default());
                slots.all.len() as u32 - 1
            });
            slots.change(&self.store, index as usize, |place| *place = slot);
            index
        })
    }

    /// Gives the content of a slot a second one.
    pub(super) fn copy(&self, index: u32) -> u32 {
        let slot = self.lock().all.get(index as usize).cloned().inspect(|slot| {
            slot.record.into_iter().for_each(|record| _ = self.store.retain(record));
        });
        self.add(slot.unwrap_or_default())
    }

    pub(super) fn remove(&self, index: u32) {
        self.with(|slots| {
            slots.change(&self.store, index as usize, std::mem::take);
            slots.vacant.push(index);
            if slots.vacant.len() == slots.all.len() {
                *slots = Slots::default();
            }
        });
    }

    /// What a slot has now. With `uses` it stays in memory for longer.
    pub(super) fn get(&self, index: u32, uses: bool) -> Slot {
        let found = self.lock().all.get_mut(index as usize).map(|slot| {
            slot.is_used |= uses;
            slot.clone()
        });
        found.unwrap_or_default()
    }

    /// Gives a slot all its entries anew.
    pub(super) fn replace(&self, index: u32, entries: Vec<u8>) {
        self.edit(index, |slot| *slot = Slot::new(None, entries));
    }

    /// Changes the content of a slot. Another thread may spill it at any other time.
    pub(super) fn edit(&self, index: u32, edit: impl FnOnce(&mut Slot)) {
        let change = |slot: &mut Slot| {
            let before = slot.totals().changes;
            edit(slot);
            self.grown.fetch_add(slot.totals().changes.saturating_sub(before), Relaxed);
        };
        self.with(|slots| slots.change(&self.store, index as usize, change));
    }

    /// The content of a slot, for which it may wait for the disk. With `caches` that stays in memory.
    pub(super) fn read(&self, index: u32, caches: bool) -> Result<Content, ReadError> {
        let mut slot = self.get(index, caches);
        let Some(record) = slot.missing() else { return Ok(slot.content) };
        self.reads.fetch_add(1, Relaxed);
        let stored = match self.store.read(record) {
            Ok(bytes) => slot.content.stored.insert(Arc::new(bytes)),
            // Another thread has given the slot a new record, and the old one is gone.
            Err(_) if self.get(index, false).record != Some(record) => return self.read(index, caches),
            Err(error) => return Err(error),
        };
        if caches {
            self.cache(index, record, Arc::clone(stored));
            self.grown.fetch_add(record.size(), Relaxed);
            self.make_room();
        }
        Ok(slot.content)
    }

    /// Tells the disk that a slot will be read soon.
    pub(super) fn will_read(&self, index: u32) {
        self.get(index, false).missing().into_iter().for_each(|record| self.store.will_read(record));
    }

    /// Keeps a record that was read, unless its slot has another one by now.
    pub(in crate::keyspace) fn cache(&self, index: u32, record: Locator, stored: Block) {
        let change = |slot: &mut Slot| {
            if slot.record == Some(record) {
                (slot.content.stored, slot.is_used) = (Some(stored), true);
            }
        };
        self.with(|slots| slots.change(&self.store, index as usize, change));
    }

    /// How many records [`Parts::read`] has waited for.
    pub fn blocking_reads(&self) -> u64 {
        self.reads.load(Relaxed)
    }

    /// A count of this thread's reads for which a collection has lacked elements.
    pub(crate) fn failures(&self) -> u64 {
        FAILURES.get()
    }

    pub(super) fn note_failure(&self, error: ReadError, collection: usize) {
        FAILURE.set(Some((error, collection)));
        FAILURES.set(self.failures() + 1);
    }

    /// The last failure and its collection, if there was one since [`Parts::failures`] returned `before`.
    pub(crate) fn failure_since(&self, before: u64) -> Option<(ReadError, usize)> {
        (self.failures() != before).then(|| FAILURE.with_borrow(Clone::clone))?
    }

    /// Says that the owner has had the chance to make room for all that came into memory so far.
    pub(in crate::keyspace) fn forget_growth(&self) {
        self.grown.store(0, Relaxed);
    }

    /// Shows the next slots from `hand` on that have a record, which `change` may replace by one with a reference. Returns whether
    /// the pass has ended; it then begins again.
    fn pass(&self, hand: &mut usize, mut change: impl FnMut(u32, &mut Slot) -> bool) -> bool {
        self.with(|slots| {
            let end = slots.all.len().min(*hand + STEP);
            while *hand < end {
                let index = std::mem::replace(hand, *hand + 1);
                let has_record = slots.all.get(index).is_some_and(|slot| slot.record.is_some());
                if has_record
                    && slots.change(&self.store, index, |slot| change(index as u32, slot)) == Some(false)
                {
                    return false;
                }
            }
            let is_over = *hand >= slots.all.len();
            *hand = if is_over { 0 } else { *hand };
            is_over
        })
    }

    /// A step of a pass over all records. `replace` may return a copy of one. Returns whether the pass has ended.
    pub(in crate::keyspace) fn relocate(
        &self,
        hand: &mut usize,
        mut replace: impl FnMut(Locator) -> Option<Locator>,
    ) -> bool {
        self.pass(hand, |_, slot| {
            slot.record =
                slot.record.and_then(&mut replace).filter(|copy| self.store.retain(*copy)).or(slot.record);
            true
        })
    }

    /// Works towards parts without records: those in memory give theirs up. Returns up to `most` others, which should be read.
    pub(in crate::keyspace) fn leave_disk(&self, most: usize) -> Vec<(u32, Locator)> {
        let (mut missing, mut seen) = (Vec::new(), 0);
        // The hand stays at the first part that is missing, so it comes by again when that has been read.
        let mut hand = self.lock().hand.at;
        self.pass(&mut hand, |index, slot| {
            match slot.missing() {
                Some(record) => missing.push((index, record)),
                None => *slot = Slot::new(None, block::of(slot.content.entries())),
            }
            seen += 1;
            seen < 2 * most && missing.len() < most
        });
        self.lock().hand.at = missing.first().map_or(hand, |(index, _)| *index as usize);
        missing
    }

    /// Compacts the blocks of a slot.
    pub(super) fn compact(&self, index: u32, mover: &mut Mover<'_>) {
        if let Some(Slot { content, .. }) = self.lock().all.get_mut(index as usize) {
            for block in content.stored.iter_mut().chain(&mut content.changes) {
                mover.shared(block, Vec::new).into_iter().for_each(|bytes| mover.vec(bytes));
            }
        }
    }
}
