//! The chunk table, which tracks whether each chunk of every collection is in memory, on disk, or both.
//!
//! Each chunk occupies a *slot* in this table (unrelated to hash slots). A chunk consists of a disk record
//! plus the changes made since the record was written, so a change needs no disk I/O. This module never
//! alters a chunk's logical content, so it works independently of the collections and also serves their
//! copies.

mod spilling;

use std::cell::{Cell, RefCell};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use kv_disk::{Locator, ReadError, Store};

use super::block::{self, Block, Content};
use crate::value::compaction::{Mover, Progress};

/// A chunk larger than this is split. The smaller limit applies in tests with `kv-tiering-all-cold`.
const CHUNK_BYTES: usize = 8 * 1024;
const CHUNK_BYTES_IN_TESTS: usize = 128;
/// Memory overhead per chunk in its tree, and per block.
const IN_TREE: usize = 132;
const BESIDE_BLOCK: usize = 48;
/// Number of slots visited per step.
const STEP: usize = 16 * 1024;

#[derive(Clone, Debug, Default)]
pub(super) struct Slot {
    pub(super) record: Option<Locator>,
    /// Holds the record's bytes only while they are cached. If there is no record, the changes contain all
    /// entries.
    pub(super) content: Content,
    is_used: bool,
}

impl Slot {
    pub(super) fn new(record: Option<Locator>, changes: Vec<u8>) -> Self {
        let changes = (!changes.is_empty()).then(|| Arc::new(changes));
        Self { record, content: Content { stored: None, changes }, is_used: record.is_none() }
    }

    /// Returns the disk record if it is not cached.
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
pub struct Totals {
    /// Size of the cached records in bytes.
    pub cached: usize,
    /// Size of the unflushed changes in bytes, and the number of chunks that have any.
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
    /// Modifies a slot. If the slot gets a new record, the caller must already have taken a reference for it.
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

/// The chunk table for all collections that share one value log.
#[derive(Debug)]
pub struct ChunkTable {
    store: Arc<Store>,
    slots: Mutex<Slots>,
    memory: AtomicUsize,
    /// The memory budget for the data, or `usize::MAX` if spilling is disabled.
    budget: AtomicUsize,
    is_all_cold: AtomicBool,
    /// Bytes read or changed since the owner last had a chance to free memory.
    grown: AtomicUsize,
    reads: AtomicU64,
    /// See [`ChunkTable::set_memory_check`].
    is_memory_low: OnceLock<fn() -> bool>,
    purge: OnceLock<fn()>,
}

thread_local! {
    /// The number of failed reads, and the last error with its collection's ID. These are thread-local so
    /// that a snapshot loader and client commands do not see each other's failures.
    static FAILURES: Cell<u64> = const { Cell::new(0) };
    static FAILURE: RefCell<Option<(ReadError, usize)>> = const { RefCell::new(None) };
}

// Values are unwind safe. Only the store's notification callback prevents the compiler from inferring this.
impl UnwindSafe for ChunkTable {}
impl RefUnwindSafe for ChunkTable {}

impl ChunkTable {
    /// Creates an empty chunk table.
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
            is_memory_low: OnceLock::new(),
            purge: OnceLock::new(),
        })
    }

    /// Sets a function that is called whenever a command changes or caches a chunk. While it returns true, the command
    /// also spills chunks. Rewriting many chunks fragments the heap, which the size of the chunks does not show.
    #[doc(hidden)]
    pub fn set_memory_check(&self, is_memory_low: fn() -> bool) {
        self.is_memory_low.get_or_init(|| is_memory_low);
    }

    /// Sets the function that returns freed memory to the kernel.
    #[doc(hidden)]
    pub fn set_purge(&self, purge: fn()) {
        self.purge.get_or_init(|| purge);
    }

    /// Makes the memory of spilled values available for a large allocation.
    #[doc(hidden)]
    pub fn purge(&self) {
        self.purge.get().into_iter().for_each(|purge| purge());
    }

    /// Enables or disables a test mode that splits every collection with a large encoding into tiny chunks.
    pub fn set_all_cold(&self, is_on: bool) {
        self.is_all_cold.store(is_on, Relaxed);
    }

    #[doc(hidden)]
    pub fn is_all_cold(&self) -> bool {
        self.is_all_cold.load(Relaxed)
    }

    #[doc(hidden)]
    pub fn set_budget(&self, budget: Option<usize>) {
        self.budget.store(budget.unwrap_or(usize::MAX), Relaxed);
    }

    pub(super) fn chunk_bytes(&self) -> usize {
        if self.is_all_cold() { CHUNK_BYTES_IN_TESTS } else { CHUNK_BYTES }
    }

    #[doc(hidden)]
    pub fn store(&self) -> &Arc<Store> {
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

    /// Memory used by all chunks and their trees, in bytes.
    #[doc(hidden)]
    pub fn memory(&self) -> usize {
        self.memory.load(Relaxed)
    }

    #[doc(hidden)]
    pub fn totals(&self) -> Totals {
        self.lock().totals
    }

    /// Allocates a slot for a new chunk. The caller must already have taken a reference to its record.
    pub(super) fn add(&self, slot: Slot) -> u32 {
        // A cached record that two slots share is only freed once both have been spilled.
        let Totals { cached, changes, .. } = slot.totals();
        self.grown.fetch_add(cached + changes + IN_TREE, Relaxed);
        self.with(|slots| {
            let index = slots.vacant.pop().unwrap_or_else(|| {
                slots.all.push(Slot::default());
                slots.all.len() as u32 - 1
            });
            slots.change(&self.store, index as usize, |place| *place = slot);
            index
        })
    }

    /// Duplicates a slot and returns the index of the copy.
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

    /// Returns the current state of a slot. If `uses` is set, marks the slot as recently used so that it
    /// stays in memory longer.
    pub(super) fn get(&self, index: u32, uses: bool) -> Slot {
        let found = self.lock().all.get_mut(index as usize).map(|slot| {
            slot.is_used |= uses;
            slot.clone()
        });
        found.unwrap_or_default()
    }

    /// Replaces all entries of a slot.
    pub(super) fn replace(&self, index: u32, entries: Vec<u8>) {
        self.edit(index, |slot| *slot = Slot::new(None, entries));
    }

    /// Modifies a slot's content under the lock. Outside this call, another thread may spill the slot at any
    /// time.
    pub(super) fn edit(&self, index: u32, edit: impl FnOnce(&mut Slot)) {
        let change = |slot: &mut Slot| {
            let before = slot.totals().changes;
            edit(slot);
            self.grown.fetch_add(slot.totals().changes.saturating_sub(before), Relaxed);
        };
        self.with(|slots| slots.change(&self.store, index as usize, change));
    }

    /// Returns a slot's content, blocking on the disk if necessary. If `caches` is set, the record stays
    /// cached in memory.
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

    /// Starts readahead for a slot's record.
    pub(super) fn will_read(&self, index: u32) {
        self.get(index, false).missing().into_iter().for_each(|record| self.store.will_read(record));
    }

    /// Caches a record that was read, unless the slot has been given another record in the meantime.
    #[doc(hidden)]
    pub fn cache(&self, index: u32, record: Locator, stored: Block) {
        let change = |slot: &mut Slot| {
            if slot.record == Some(record) {
                (slot.content.stored, slot.is_used) = (Some(stored), true);
            }
        };
        self.with(|slots| slots.change(&self.store, index as usize, change));
    }

    /// The number of blocking disk reads made by [`ChunkTable::read`].
    pub fn blocking_reads(&self) -> u64 {
        self.reads.load(Relaxed)
    }

    /// The number of failed reads on this thread that left a collection with missing elements.
    #[doc(hidden)]
    pub fn failures(&self) -> u64 {
        FAILURES.get()
    }

    pub(super) fn note_failure(&self, error: ReadError, collection: usize) {
        FAILURE.set(Some((error, collection)));
        FAILURES.set(self.failures() + 1);
    }

    /// Counts a read that [`ReadLimit`](super::ReadLimit) has refused, and will report.
    #[doc(hidden)]
    pub fn note_refusal(&self) {
        FAILURE.set(None);
        FAILURES.set(self.failures() + 1);
    }

    /// The last failure and its collection, if there was one since [`ChunkTable::failures`] returned `before`.
    #[doc(hidden)]
    pub fn failure_since(&self, before: u64) -> Option<(ReadError, usize)> {
        (self.failures() != before).then(|| FAILURE.with_borrow(Clone::clone))?
    }

    /// Resets the growth counter after the owner has had a chance to free memory.
    #[doc(hidden)]
    pub fn forget_growth(&self) {
        self.grown.store(0, Relaxed);
    }

    /// Visits the next batch of slots that have a record, starting at `hand`. `change` may replace the record
    /// with another for which it has taken a reference. Returns whether the pass is complete, in which case
    /// `hand` is reset.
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

    /// Performs one step of a pass over all records. `replace` may return a copy to use instead of a record.
    /// Returns whether the pass is complete.
    #[doc(hidden)]
    pub fn relocate(&self, hand: &mut usize, mut replace: impl FnMut(Locator) -> Option<Locator>) -> bool {
        self.pass(hand, |_, slot| {
            slot.record =
                slot.record.and_then(&mut replace).filter(|copy| self.store.retain(*copy)).or(slot.record);
            true
        })
    }

    /// Performs one step of moving chunks off the disk. Releases the records of resident chunks, and returns up to
    /// `max` chunks that are only on disk, for the caller to read.
    #[doc(hidden)]
    pub fn leave_disk(&self, max: usize) -> Vec<(u32, Locator)> {
        let (mut missing, mut seen) = (Vec::new(), 0);
        // Leave the sweep position at the first missing chunk, so that the chunk is revisited once it has been read.
        let mut hand = self.lock().hand.at;
        self.pass(&mut hand, |index, slot| {
            match slot.missing() {
                Some(record) => missing.push((index, record)),
                None => *slot = Slot::new(None, block::of(slot.content.entries())),
            }
            seen += 1;
            seen < 2 * max && missing.len() < max
        });
        self.lock().hand.at = missing.first().map_or(hand, |(index, _)| *index as usize);
        missing
    }

    /// Resumes defragmenting the chunks of all collections at the slot `at`.
    #[doc(hidden)]
    pub fn compact(&self, at: &mut usize, mover: &mut Mover<'_>) -> Progress {
        for Slot { content, .. } in self.lock().all.iter_mut().skip(*at) {
            content.stored.iter_mut().chain(&mut content.changes).for_each(|block| mover.shared_bytes(block));
            *at += 1;
            mover.pass(size_of::<Slot>() + IN_TREE)?;
        }
        Progress::Continue(())
    }
}
