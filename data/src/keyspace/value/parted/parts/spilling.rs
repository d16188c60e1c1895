//! Chooses what leaves memory. A hand goes round the slots, and spares those that were used since it last came by.
//!
//! To drop the copy of a record costs nothing. To drop changes costs a new record, and most often a read of the old one. So changes
//! collect until they have more memory than the copies, and then the largest go.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::{Parts, STEP, Slot, Slots, Totals};
use crate::keyspace::value::parted::block;

/// The tag of the records of parts.
const TAG: u8 = 15;
/// A single command makes room by itself when its parts take this part of the memory.
const COMMAND_PART: usize = 64;
/// The most records that are read for new ones in a step, and for how many the disk is asked before that.
const REWRITES: usize = 4;
const AHEAD: usize = 16;
/// Changes make way until the copies of records have this part of the memory, whatever that costs.
const CACHED_PART: usize = 16;
/// A record that is read pays for rewriting this part of its size in changes. So reads are hardly slowed by earlier writes.
const READ_CREDIT_PART: usize = 128;
/// Changes of this size are worth a new record if that needs no read.
const WORTHWHILE: usize = 2048;

#[derive(Debug, Default)]
pub(super) struct Hand {
    pub(super) at: usize,
    /// How many slots it has passed since it last freed anything.
    passed: usize,
    /// The slots whose records the disk was asked for, so that they can get new ones.
    due: VecDeque<usize>,
    /// How many bytes of changes may go into new records. Those who need the memory earn that.
    credit: usize,
}

impl Hand {
    /// Notes that a slot has got these bytes.
    pub(super) fn note_growth(&mut self, changes: usize, cached: usize, totals: Totals) {
        self.credit =
            (self.credit + 2 * changes + cached / READ_CREDIT_PART).min(totals.changes / CACHED_PART);
    }
}

/// What goes in one step.
#[derive(Clone, Copy, Debug)]
struct Choice {
    may_write: bool,
    /// Changes go, even if their records must be read, and copies of records stay.
    rewrites: bool,
    /// Fewer bytes of changes stay.
    least: usize,
}

impl Choice {
    fn of(Totals { cached, changes, changed, .. }: Totals, credit: usize, may_write: bool) -> Self {
        let rewrites = may_write && changes > cached && (credit > 0 || cached < changes / CACHED_PART);
        Self { may_write, rewrites, least: if rewrites { changes / changed.max(1) } else { WORTHWHILE } }
    }

    /// Whether a slot with these totals should get a new record.
    fn writes(self, slot: Totals) -> bool {
        self.may_write && slot.changes > 0 && (slot.changes >= self.least || slot.records == 0)
    }
}

impl Parts {
    /// Within a command that uses many parts: lets as much leave memory as has come, and waits for the disk.
    pub(in crate::keyspace::value::parted) fn make_room(&self) {
        let (grown, most) = (self.grown.load(Relaxed), self.budget.load(Relaxed) / COMMAND_PART);
        if grown <= most {
            return;
        }
        self.forget_growth();
        let mut left = grown;
        while left > 0
            && let Some(freed) = self.spill(left, self.store.wait(most as u64).is_ok())
        {
            left = left.saturating_sub(freed);
        }
    }

    /// Lets up to about `wanted` bytes of idle parts leave memory; without `may_write` only copies of records. Returns how many did,
    /// or `None` if no more can.
    pub(in crate::keyspace) fn spill(&self, wanted: usize, may_write: bool) -> Option<usize> {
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

    /// Moves the hand to the next slot. Returns whether a record was read for a new one.
    fn advance(&self, slots: &mut Slots, choice: Choice) -> bool {
        let hand = &mut slots.hand;
        (hand.at, hand.passed) = ((hand.at + 1) % slots.all.len(), hand.passed + 1);
        // After two rounds in vain, everything goes that can.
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

    /// `kv-tiering-all-cold`: lets everything leave memory, but for changes that are small beside their record.
    pub(in crate::keyspace) fn spill_all(&self) {
        self.with(|slots| {
            for index in 0..slots.all.len() {
                slots.change(&self.store, index, |slot| {
                    let changes = block::bytes(&slot.content.changes).len();
                    self.evict(slot, changes > slot.record.map_or(0, |record| record.size() / 2));
                });
            }
        });
    }

    /// Drops the copy of a record. With `writes` the changes go into a new record first, if the old one can be read.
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
