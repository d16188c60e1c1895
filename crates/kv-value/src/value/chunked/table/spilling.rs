//! Selects chunks to spill. A clock hand sweeps over the slots and skips those used since its last visit.
//!
//! Dropping a cached record is free. Flushing changes requires writing a new record, and usually reading the
//! old one first. Changes therefore accumulate until they use more memory than the cached records, and then
//! the largest are flushed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::{ChunkTable, STEP, Slot, Slots, Totals};
use crate::value::chunked::block;

/// The record tag for chunks.
const TAG: u8 = 15;
/// A command spills chunks itself once it has brought 1/`COMMAND_DIVISOR` of the memory budget into memory.
const COMMAND_DIVISOR: usize = 64;
/// Maximum number of records read and rewritten per step, and the readahead depth for those reads.
const REWRITES: usize = 4;
const AHEAD: usize = 16;
/// Buffered changes are flushed regardless of cost while they use more than this many times the memory of the cached
/// records.
const CACHED_DIVISOR: usize = 16;
/// Reading a record allows 1/`READ_CREDIT_DIVISOR` of its size in buffered changes to be flushed. The fraction is small
/// so that flushing barely slows down reads.
const READ_CREDIT_DIVISOR: usize = 128;
/// Changes of at least this size are worth flushing if no disk read is needed.
const WORTHWHILE: usize = 2048;

#[derive(Debug, Default)]
pub(super) struct Hand {
    pub(super) at: usize,
    /// Number of chunk table slots that the sweep has visited since it last freed memory.
    passed: usize,
    /// Slots waiting to be rewritten, for which readahead has been started.
    due: VecDeque<usize>,
    /// Bytes of changes that may be flushed. Credit is earned by the operations that consume memory.
    credit: usize,
}

impl Hand {
    /// Raises the flush allowance after a chunk's buffered changes and cached record have grown by the given byte
    /// counts.
    pub(super) fn note_growth(&mut self, changes: usize, cached: usize, totals: Totals) {
        self.credit =
            (self.credit + 2 * changes + cached / READ_CREDIT_DIVISOR).min(totals.changes / CACHED_DIVISOR);
    }
}

/// The spill policy for one step.
#[derive(Clone, Copy, Debug)]
struct Choice {
    may_write: bool,
    /// Whether to flush changes, even if their records must be read first, instead of dropping cached
    /// records.
    rewrites: bool,
    /// Minimum size of the changes to flush, in bytes.
    least: usize,
}

impl Choice {
    fn of(Totals { cached, changes, changed, .. }: Totals, credit: usize, may_write: bool) -> Self {
        let rewrites = may_write && changes > cached && (credit > 0 || cached < changes / CACHED_DIVISOR);
        Self { may_write, rewrites, least: if rewrites { changes / changed.max(1) } else { WORTHWHILE } }
    }

    /// Whether a chunk with these sizes should be flushed to a new disk record.
    fn writes(self, slot: Totals) -> bool {
        self.may_write && slot.changes > 0 && (slot.changes >= self.least || slot.records == 0)
    }
}

impl ChunkTable {
    /// Called during a command that touches many chunks. Spills as much as the command has brought into
    /// memory, and more if the process is low on memory. Blocks on the disk.
    pub(in crate::value::chunked) fn make_room(&self) {
        let (grown, max) = (self.grown.load(Relaxed), self.budget.load(Relaxed) / COMMAND_DIVISOR);
        let is_low = self.is_memory_low.get().is_some_and(|is_low| is_low());
        if grown <= max && !(is_low && self.lock().resident() > max) {
            return;
        }
        self.forget_growth();
        let mut left = if is_low { grown.saturating_add(max) } else { grown };
        while left > 0
            && let Some(freed) = self.spill(left, self.store.wait(max as u64).is_ok())
        {
            left = left.saturating_sub(freed);
        }
    }

    /// Spills up to about `wanted` bytes of idle chunks. Unless `may_write` is set, only cached records are
    /// dropped. Returns the number of bytes freed, or `None` if nothing more can be spilled.
    #[doc(hidden)]
    pub fn spill(&self, wanted: usize, may_write: bool) -> Option<usize> {
        self.with(|slots| {
            let (before, totals) = (slots.resident(), slots.totals);
            if totals.cached == 0 && (totals.changes == 0 || !may_write) {
                return None;
            }
            let (choice, mut rewritten) = (Choice::of(totals, slots.hand.credit, may_write), 0);
            for _ in 0..STEP.min(slots.all.len()) {
                rewritten += usize::from(self.advance(slots, choice));
                if rewritten == REWRITES || before.saturating_sub(slots.resident()) >= wanted {
                    break;
                }
            }
            let (freed, hand) = (before.saturating_sub(slots.resident()), &mut slots.hand);
            hand.credit = hand.credit.saturating_sub(totals.changes.saturating_sub(slots.totals.changes));
            let is_over = freed == 0 && hand.passed > 4 * slots.all.len();
            hand.passed = if freed > 0 || is_over { 0 } else { hand.passed };
            (!is_over).then_some(freed)
        })
    }

    /// Advances the sweep to the next slot. Returns whether a record was read in order to rewrite it.
    fn advance(&self, slots: &mut Slots, choice: Choice) -> bool {
        let hand = &mut slots.hand;
        (hand.at, hand.passed) = ((hand.at + 1) % slots.all.len(), hand.passed + 1);
        // After two sweeps that freed nothing, spill everything possible.
        let (index, is_stuck) = (hand.at, hand.passed > 2 * slots.all.len());
        let Some(slot) = slots.all.get_mut(index) else { return false };
        let (own, was_used) = (slot.totals(), std::mem::take(&mut slot.is_used));
        let writes = choice.writes(own) || (is_stuck && choice.may_write && own.changes > 0);
        match slot.missing() {
            _ if was_used => {}
            Some(record) if writes && (choice.rewrites || is_stuck) => {
                self.store.will_read(record);
                hand.due.push_back(index);
            }
            None if writes || (own.cached > 0 && (!choice.rewrites || is_stuck)) => {
                slots.change(&self.store, index, |slot| self.evict(slot, writes));
            }
            _ => {}
        }
        let is_due = choice.may_write && slots.hand.due.len() > if is_stuck { 0 } else { AHEAD };
        let due = is_due.then(|| slots.hand.due.pop_front()).flatten();
        due.and_then(|index| {
            slots.change(&self.store, index, |slot| self.evict(slot, slot.content.changes.is_some()))
        })
        .is_some()
    }

    /// Implements `kv-tiering-all-cold`: spills everything except changes that are small relative to their
    /// record.
    #[doc(hidden)]
    pub fn spill_all(&self) {
        self.with(|slots| {
            for index in 0..slots.all.len() {
                slots.change(&self.store, index, |slot| {
                    let changes = block::bytes(&slot.content.changes).len();
                    self.evict(slot, changes > slot.record.map_or(0, |record| record.size() / 2));
                });
            }
        });
    }

    /// Drops a cached record. If `writes` is set, first flushes the changes to a new record, provided that
    /// the old record is readable.
    fn evict(&self, slot: &mut Slot, writes: bool) {
        if writes && let Some(record) = slot.missing() {
            slot.content.stored = self.store.read(record).ok().map(Arc::new);
        }
        if writes && slot.missing().is_none() {
            let record = match slot.record {
                Some(_) => self.store.append(TAG, &block::of(slot.content.entries())),
                None => self.store.append(TAG, block::bytes(&slot.content.changes)),
            };
            if record.is_some() {
                *slot = Slot::new(record, Vec::new());
            }
        }
        slot.content.stored = None;
    }
}
