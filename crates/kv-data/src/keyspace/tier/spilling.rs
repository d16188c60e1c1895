//! Selects values to spill to disk. A sweep visits all pages in batches of a few dozen values, and spills the least
//! used quarter of each batch.

use std::cmp::Reverse;
use std::sync::Arc;

use kv_value::page::entry::KEY_MAX;
use kv_value::page::{Residence, Stub};

use super::Hand;
use super::chunking::IDLE;
use crate::keyspace::table::Place;
use crate::keyspace::{Keyspace, Page, Policy, ResidentEntry};
use crate::rdb::record;
use crate::value::{LONG, Value, ValueRef};

/// Number of candidates per batch, and the maximum number of entries scanned to find them.
const CANDIDATES: usize = 24;
const ENTRIES: usize = 2048;

/// Minimum size of a spilled value. Replacing a smaller value with a stub would save too little.
const SMALLEST: usize = 24;
/// Values larger than `LARGEST` bytes or 1/`LARGEST_DIVISOR` of the memory budget are not spilled, because
/// writing them would stall all clients for too long.
pub(super) const LARGEST: usize = 64 << 20;
const LARGEST_DIVISOR: usize = 8;

/// If a full sweep finds less than 1/`SCARCE_DIVISOR` of the memory budget to spill, further searching is not
/// worth its cost.
const SCARCE_DIVISOR: usize = 64;

/// A load leaves `LOAD_HEADROOM` bytes of the memory budget free, but at most 1/`LOAD_HEADROOM_DIVISOR` of it. The
/// reader needs them for a collection that grows until it is split into chunks, and for the copy that the split makes.
const LOAD_HEADROOM: usize = 24 << 20;
const LOAD_HEADROOM_DIVISOR: usize = 4;

/// Bytes of chunks to spill per step.
const CHUNK_STEP_BYTES: usize = 64 * 1024;

/// State of the spill sweep.
#[derive(Debug, Default)]
pub struct Spilling {
    hand: Hand,
    /// Total size of the spillable values found in this sweep, in bytes.
    found: usize,
    /// The values found in this sweep that are too large to spill. Those from the previous sweep are also kept if they
    /// used over half of the memory budget.
    oversized: Oversized,
    evictable: Oversized,
    record: Vec<u8>,
    /// Bytes of the memory budget that stay free while a snapshot is loading.
    headroom: usize,
    /// The headroom at the time when freed memory was last returned to the kernel.
    purged_headroom: usize,
}

impl Spilling {
    /// Leaves memory free during the rest of a load for reading a value of `bytes`, and for the two copies that
    /// spilling it takes.
    pub(crate) fn reserve_for(&mut self, bytes: usize) {
        self.headroom = self.headroom.max(bytes.saturating_mul(3));
    }
}

/// Values that are too large to spill. Because of their size, there are only a few.
#[derive(Debug, Default)]
struct Oversized {
    bytes: usize,
    /// The eviction score, database and key of each value.
    keys: Vec<(u64, usize, Box<[u8]>)>,
}

/// The result of [`Keyspace::spill`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Swept {
    /// The sweep is still in progress.
    Partly,
    /// A sweep has finished.
    Round,
    /// A sweep has finished and found almost nothing to spill, because memory is full of keys and unspillable
    /// values.
    Exhausted,
}

struct Candidate {
    idleness: u64,
    at: Hand,
    index: usize,
}

/// The sizes of the values that can be spilled whole, for a memory budget.
pub(super) fn spillable_sizes(memory: usize) -> std::ops::RangeInclusive<usize> {
    SMALLEST..=LARGEST.min(memory / LARGEST_DIVISOR)
}

/// Returns an entry and the size of its value, if the value can be spilled.
fn freeable(page: &Page, index: usize) -> Option<(ResidentEntry<'_>, usize)> {
    let entry = page.entry(index)?.resident().filter(|entry| entry.key.len() <= KEY_MAX)?;
    (!page.value(index).is_some_and(Value::is_traversed) && !entry.value.is_chunked())
        .then(|| (entry, entry.value.memory()))
}

/// Whether a value is spilled in chunks.
fn spills_in_chunks(page: &Page, index: usize) -> bool {
    let is_large =
        |value: &Value| (IDLE..=LARGEST).contains(&value.memory()) && ValueRef::from(value).can_be_chunked();
    page.residence(index) == Residence::Dirty && page.value(index).is_some_and(is_large)
}

impl Keyspace {
    /// Spills a batch of idle values or chunks. Unless `may_write` is set, only data that already has an up-to-date
    /// copy on disk is dropped from memory. `memory` is the memory budget for the data.
    pub fn spill(&mut self, state: &mut Spilling, memory: usize, may_write: bool, now: u64) -> Swept {
        let Some(chunks) = self.chunks().map(Arc::clone) else { return Swept::Exhausted };
        chunks.forget_growth();
        let totals = chunks.totals();
        let resident = totals.cached + totals.changes;
        // Spill chunks and whole values in proportion to their memory usage.
        let others = self.used_memory().saturating_sub(chunks.memory());
        let is_due = resident > 0 && self.random.usize(..others + resident) < resident;
        if is_due
            && resident >= memory / SCARCE_DIVISOR
            && chunks.spill(CHUNK_STEP_BYTES, may_write).is_some()
        {
            return Swept::Partly;
        }
        match self.spill_values(state, memory, may_write, now) {
            Swept::Partly => Swept::Partly,
            swept => match chunks.spill(CHUNK_STEP_BYTES, may_write) {
                Some(_) if resident >= memory / SCARCE_DIVISOR => Swept::Round,
                _ => swept,
            },
        }
    }

    fn spill_values(&mut self, state: &mut Spilling, memory: usize, may_write: bool, now: u64) -> Swept {
        let sizes = spillable_sizes(memory);
        let (mut candidates, mut entries, mut swept) = (Vec::with_capacity(2 * CANDIDATES), 0, Swept::Partly);
        while candidates.len() < CANDIDATES && entries < ENTRIES {
            let Some((at, page)) = self.next_page(&mut state.hand) else {
                let is_scarce = std::mem::take(&mut state.found) < memory / SCARCE_DIVISOR;
                let oversized = std::mem::take(&mut state.oversized);
                state.evictable = if oversized.bytes > memory / 2 { oversized } else { Oversized::default() };
                swept = if is_scarce { Swept::Exhausted } else { Swept::Round };
                break;
            };
            entries += page.len().max(1);
            for index in (0..page.len()).filter(|index| !page.is_cold(*index)) {
                let is_clean = page.residence(index) != Residence::Dirty;
                let Some((entry, bytes)) = freeable(page, index) else { continue };
                let idleness = self.accesses.tracking.idleness(entry.access, now);
                if is_clean || sizes.contains(&bytes) || spills_in_chunks(page, index) {
                    state.found += bytes;
                    candidates.extend((is_clean || may_write).then_some(Candidate { idleness, at, index }));
                } else if bytes > *sizes.end().max(&IDLE) {
                    state.oversized.bytes += bytes;
                    state.oversized.keys.push((idleness, at.db, entry.key.into()));
                }
            }
        }
        candidates.sort_by_key(|candidate| Reverse(candidate.idleness));
        candidates.truncate(candidates.len().div_ceil(4));
        for Candidate { at, index, .. } in candidates {
            let place = Place { page: at.page, index };
            match self
                .db(at.db)
                .and_then(|db| db.page(at.slot, place))
                .is_some_and(|page| spills_in_chunks(page, index))
            {
                true => self.split_into_chunks(at.db, at.slot, place),
                false => self.make_cold(at, index, &mut state.record),
            };
        }
        if state.record.capacity() > 64 * 1024 {
            state.record = Vec::new();
        }
        swept
    }

    /// If oversized values used over half of the memory budget in the last sweep, evicts the least used such value that
    /// the policy allows. Returns its database and key.
    pub fn evict_oversized(&mut self, state: &mut Spilling, policy: Policy) -> Option<(usize, Box<[u8]>)> {
        let mut keys = std::mem::take(&mut state.evictable).keys;
        keys.sort_unstable();
        keys.into_iter()
            .rev()
            .map(|(_, db, key)| (db, key))
            .find(|(db, key)| self.evict_key(policy, *db, key))
    }

    /// Spills a key's value to disk regardless of its size and last use. Unless `may_write` is set, the value must
    /// already have an up-to-date copy on disk.
    pub fn spill_key(&mut self, db: usize, key: &[u8], may_write: bool) -> Option<()> {
        if may_write && let Some(chunks) = self.chunks().filter(|chunks| chunks.is_all_cold()).map(Arc::clone)
        {
            self.chunk_key_if_outgrown(db, key);
            chunks.spill_all();
        }
        let (address, place, _) = self.locate(db, key)?;
        let page = self.db(db)?.page(address.slot, place)?;
        freeable(page, place.index)
            .filter(|_| may_write || page.residence(place.index) != Residence::Dirty)?;
        self.make_cold(Hand { db, slot: address.slot, page: place.page }, place.index, &mut Vec::new())
    }

    fn make_cold(&mut self, at: Hand, index: usize, scratch: &mut Vec<u8>) -> Option<()> {
        let (store, db) = (&self.tier.as_ref()?.store, self.dbs.get_mut(at.db)?.as_mut()?);
        let place = Place { page: at.page, index };
        let page = db.page(at.slot, place)?;
        let clean = page.stub(index);
        let stub = match clean {
            Some(stub) => stub,
            None => {
                let tag = record::encode(page.entry(index)?.value.resident()?, scratch)?;
                let first_expiry = page.value(index).map_or(0, Value::first_expiry);
                Stub { locator: store.append(tag, scratch)?, first_expiry }
            }
        };
        let object = db.change_residence(store, at.slot, place, |page| {
            page.set_stub(index, stub).inspect(|_| page.pack_objects())
        });
        if object.is_none() && clean.is_none() {
            store.release(stub.locator);
        }
        self.freer.value(object?, true);
        Some(())
    }

    /// The part of the memory budget that must stay free because of long records. Compaction and snapshots need two
    /// copies of each record that they read, and unlike commands they cannot be refused.
    #[must_use]
    #[doc(hidden)]
    pub fn read_reserve(&self, budget: usize) -> usize {
        /// Copies of up to this fraction of the budget fit in the rest of the container.
        const SPARE_DIVISOR: usize = 16;
        let longest = self.store().map_or(0, |store| store.longest_record());
        (2 * longest).saturating_sub(LONG.max(budget / SPARE_DIVISOR)).min(budget / 4 * 3)
    }

    /// Keeps the data within the memory budget while a snapshot is loading, blocking on the disk if
    /// necessary. `floor` is the memory usage below which nothing more could be spilled. Fails if disk writes
    /// fail while the data is far over budget.
    #[doc(hidden)]
    pub fn spill_loaded(&mut self, state: &mut Spilling, floor: &mut usize, now: u64) -> Result<(), String> {
        let Some(budget) = self.tier.as_ref().and_then(|tier| tier.budget) else { return Ok(()) };
        self.chunks().into_iter().for_each(|chunks| chunks.forget_growth());
        let usual = LOAD_HEADROOM.min(budget / LOAD_HEADROOM_DIVISOR);
        let headroom = state.headroom.max(usual).max(self.read_reserve(budget));
        let target = budget - headroom.min(budget / 4 * 3);
        while self.used_memory() > target.max(*floor) {
            if let Some(Err(error)) = self.store().map(|store| store.wait(budget as u64 / 32)) {
                return if self.used_memory() > budget + budget / 8 { Err(error) } else { Ok(()) };
            }
            if self.spill(state, budget, true, now) == Swept::Exhausted {
                *floor = self.used_memory() + self.used_memory() / 32;
            }
        }
        if headroom > usual.max(state.purged_headroom).saturating_add(LONG) {
            state.purged_headroom = headroom;
            self.chunks().into_iter().for_each(|chunks| chunks.purge());
        }
        Ok(())
    }
}
