//! Value log compaction. Copies the live records of sparse segments to the end of the log, so that those
//! segments can be deleted.
//!
//! A pass over all keys and chunks finds the records, a background thread copies them, and a second pass
//! points the keys at the copies. A key that a pass misses keeps its old record, which keeps the segment
//! alive until the next compaction.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, channel};

use kv_disk::{Locator, Pin, Store};
use kv_value::page::Stub;

use super::Hand;
use crate::keyspace::Keyspace;
use crate::keyspace::table::Place;

/// Number of entries visited per step.
const STEP: usize = 1024;
/// The compaction's memory budget is divided by this number to limit the copied bytes waiting to be written.
const PENDING_DIVISOR: usize = 4;

/// Sorted pairs of records and their copies. Holds a reference to each copy until dropped.
#[derive(Debug)]
struct Copies {
    pairs: Vec<(Locator, Locator)>,
    store: Arc<Store>,
}

impl Drop for Copies {
    fn drop(&mut self) {
        self.pairs.iter().for_each(|(_, copy)| self.store.release(*copy));
    }
}

/// The segments being compacted. A bitmap keeps the membership test cheap, since it runs twice for every key.
#[derive(Debug)]
struct Victims(Vec<u64>);

impl Victims {
    fn of(numbers: &[u32]) -> Self {
        let mut words = vec![0; numbers.iter().max().map_or(0, |last| *last as usize / 64 + 1)];
        for number in numbers {
            words.get_mut(*number as usize / 64).into_iter().for_each(|word| *word |= 1 << (number % 64));
        }
        Self(words)
    }

    fn contains(&self, number: u32) -> bool {
        self.0.get(number as usize / 64).is_some_and(|word| word >> (number % 64) & 1 == 1)
    }
}

#[derive(Debug)]
enum Phase {
    Find(Vec<Locator>),
    /// Copying the given number of records.
    Copy(usize, Receiver<Copies>),
    Point(Copies),
}

/// A compaction in progress.
#[derive(Debug)]
pub struct Relocation {
    /// Prevents segment numbers from being reused during the compaction.
    pin: Pin,
    victims: Victims,
    /// Maximum number of records to copy, and maximum number of copied bytes waiting to be written.
    max: usize,
    pending: u64,
    hand: Hand,
    /// Position in the pass over chunks, which follows the pass over keys.
    slot: Option<usize>,
    phase: Phase,
    copied: u64,
}

impl Relocation {
    /// Starts a compaction that uses at most about `memory` bytes. Returns `None` if there is too little
    /// garbage.
    #[must_use]
    pub fn begin(store: &Arc<Store>, memory: usize) -> Option<Self> {
        let (max, hand, phase) =
            (memory / (3 * size_of::<Locator>()), Hand::default(), Phase::Find(Vec::new()));
        let (pin, victims) = (store.pin(), store.victims(max));
        let pending = (memory / PENDING_DIVISOR) as u64;
        (!victims.is_empty()).then(|| Self {
            pin,
            victims: Victims::of(&victims),
            max,
            pending,
            hand,
            slot: None,
            phase,
            copied: 0,
        })
    }

    /// Whether the compaction is waiting for the copy thread. The store sends a notification when the thread
    /// finishes.
    #[must_use]
    pub fn waits(&self) -> bool {
        matches!(self.phase, Phase::Copy(..))
    }

    /// Memory used by the record lists, in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        let locators = match &self.phase {
            Phase::Find(found) => found.len(),
            Phase::Copy(records, _) => 3 * records,
            Phase::Point(copies) => 2 * copies.pairs.len(),
        };
        locators * size_of::<Locator>()
    }

    /// Performs one short step. Returns the number of bytes copied once the compaction is complete.
    pub fn step(&mut self, keyspace: &mut Keyspace) -> Option<u64> {
        let victims = &self.victims;
        match &mut self.phase {
            Phase::Find(found) => {
                let is_over = if let Some(slot) = &mut self.slot {
                    keyspace.relocate_chunks(victims, slot, |record| {
                        found.push(record);
                        None
                    })
                } else {
                    let (some, is_over) = keyspace.records_in(victims, &mut self.hand);
                    found.extend(some.into_iter().map(|(.., stub)| stub.locator));
                    self.slot = is_over.then_some(0);
                    false
                };
                if is_over || found.len() >= self.max {
                    self.phase = Phase::Copy(
                        found.len(),
                        copy(self.pin.store().pin(), std::mem::take(found), self.pending),
                    );
                    (self.hand, self.slot) = (Hand::default(), None);
                }
            }
            Phase::Copy(_, result) => match result.try_recv() {
                Ok(copies) => self.phase = Phase::Point(copies),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return Some(0),
            },
            Phase::Point(Copies { pairs, store }) => {
                let copy_of = |record: Locator| {
                    Some(pairs.get(pairs.binary_search_by_key(&record, |pair| pair.0).ok()?)?.1)
                };
                if let Some(slot) = &mut self.slot {
                    let point = |record| copy_of(record).inspect(|copy| self.copied += copy.size() as u64);
                    return keyspace.relocate_chunks(victims, slot, point).then_some(self.copied);
                }
                let (some, is_over) = keyspace.records_in(victims, &mut self.hand);
                for (at, index, stub) in some {
                    if let Some(copy) = copy_of(stub.locator) {
                        keyspace.point(store, at, index, Stub { locator: copy, ..stub });
                        self.copied += copy.size() as u64;
                    } else if let Some(db) = keyspace.db_mut(at.db) {
                        // The record may be corrupt, in which case an in-memory value is the only good copy.
                        db.make_dirty(at.slot, Place { page: at.page, index });
                    }
                }
                self.slot = is_over.then_some(0);
            }
        }
        None
    }
}

impl Drop for Relocation {
    /// Releasing many copies is slow, so it is done on a background thread.
    fn drop(&mut self) {
        if let Phase::Point(copies) = std::mem::replace(&mut self.phase, Phase::Find(Vec::new())) {
            // If the thread cannot be spawned, the copies are released here.
            let _ = std::thread::Builder::new().name("kv-compact".into()).spawn(move || drop(copies));
        }
    }
}

/// Copies records on a background thread. Skips unreadable records, and stops if a disk write fails.
fn copy(pin: Pin, mut records: Vec<Locator>, pending: u64) -> Receiver<Copies> {
    let (sender, result) = channel();
    let work = move || {
        let store = pin.store();
        records.sort_unstable();
        records.dedup();
        records.shrink_to_fit();
        let mut copies = Copies { pairs: Vec::with_capacity(records.len()), store: Arc::clone(store) };
        let _ = store.read_sorted(
            &records,
            |locator| *locator,
            |locator, read| {
                let copy = read.ok().and_then(|record| store.append(locator.tag(), record));
                copies.pairs.extend(copy.map(|copy| (*locator, copy)));
                store.wait(pending)
            },
        );
        drop(sender.send(copies));
        store.notify();
    };
    // If the thread cannot be spawned, the channel closes, which ends the compaction.
    let _ = std::thread::Builder::new().name("kv-compact".into()).spawn(work);
    result
}

impl Keyspace {
    /// Scans the next few pages. Returns the entries whose records are in `segments`, and whether the pass is
    /// complete.
    fn records_in(&self, segments: &Victims, hand: &mut Hand) -> (Vec<(Hand, usize, Stub)>, bool) {
        let (mut found, mut entries) = (Vec::new(), 0);
        while entries < STEP {
            let Some((at, page)) = self.next_page(hand) else { return (found, true) };
            entries += page.len().max(1);
            let moves = |record: Locator| segments.contains(record.segment());
            let indices = (0..page.len()).filter(|index| page.residence(*index).locator().is_some_and(moves));
            found.extend(indices.filter_map(|index| Some((at, index, page.stub(index)?))));
        }
        (found, false)
    }

    /// Scans the next few chunks and passes each record in `segments` to `replace`, which may return a copy
    /// to use instead. Returns whether the pass is complete.
    fn relocate_chunks(
        &self,
        segments: &Victims,
        hand: &mut usize,
        mut replace: impl FnMut(Locator) -> Option<Locator>,
    ) -> bool {
        let visit = |record: Locator| segments.contains(record.segment()).then(|| replace(record)).flatten();
        self.chunks().is_none_or(|chunks| chunks.relocate(hand, visit))
    }

    /// Points an entry at the copy of its record.
    fn point(&mut self, store: &Arc<Store>, at: Hand, index: usize, stub: Stub) -> Option<()> {
        let db = self.db_mut(at.db).filter(|_| store.retain(stub.locator))?;
        db.change_residence(store, at.slot, Place { page: at.page, index }, |page| {
            match page.is_cold(index) {
                true => page.set_stub(index, stub).map(drop),
                false => page.set_record(index, Some(stub.locator)),
            }
        })
    }
}
