//! Snapshots without a second process. The data of one moment is serialised in steps, while clients continue to write.
//!
//! A [`Walker`] visits the pages of keys in order. It also observes the keyspace: before a page changes that it has not
//! visited yet, it serialises that page at once. So the snapshot contains exactly the data of the moment at which it
//! began, and a write waits for one page at most. Large collections and long strings are serialised in parts, one value
//! after the other. The bytes of one key must follow each other, so other pages are kept aside meanwhile. Values that are
//! only on disk, or kept in parts, follow at the end.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kv_core::slot::{Slot, SlotSet};

use super::pace;
use super::rdb::{Aux, ColdValues, Layout, PartedValue, Piece, RdbWriter, bloom_blocks};
use crate::keyspace::value::stream::StreamId;
use crate::keyspace::value::{Element, Part, Stream, Tap};
use crate::keyspace::{EntryRef, Keyspace, Page, Showing, WriteObserver};

/// The longest time for one step, even if it serialised little. Data that is scattered in memory takes longer.
const STEP: Duration = Duration::from_millis(1);

/// How many bytes of a long string are serialised at a time.
const TEXT_PART: usize = 64 * 1024;

/// How many bytes of a stream are serialised at a time.
const BLOCKS_PART: usize = 8 * 1024;

/// Why a snapshot cannot be finished. A new one can begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Aborted {
    /// FLUSHALL, FLUSHDB, SWAPDB, or a full synchronisation with a parent.
    #[error("a database was emptied, swapped or replaced while its snapshot was made")]
    Flushed,
    /// Another snapshot began, or the keyspace was replaced.
    #[error("the keyspace is not observed any more: another snapshot was begun, or it was replaced")]
    NotObserved,
    /// A collection disappeared before all of it was serialised, which no command does; or a value on disk was not to be had.
    #[error("a collection went before all of it was serialised")]
    Lost,
}

/// A snapshot that is being made. A keyspace can have only one; a second one aborts the first.
#[derive(Debug)]
pub struct Walker(Arc<Mutex<Walk>>);

#[derive(Debug)]
struct Walk {
    writer: RdbWriter,
    /// The next page. All pages before it were visited.
    db: usize,
    slot: Slot,
    page: usize,
    /// Values of visited pages that are serialised in parts.
    parts: VecDeque<InParts>,
    /// The bytes that follow the first of `parts`. `None` until the head of that value is written.
    aside: Option<RdbWriter>,
    state: Result<bool, Aborted>,
    began: Instant,
    /// How many keys were serialised, or are being serialised.
    keys: u64,
    /// `None` if the keyspace has no disk, and after the end.
    cold: Option<ColdValues>,
    /// Copies of the collections in parts of visited pages. They follow the last page, so nothing is kept aside for them.
    parted: VecDeque<PartedValue>,
    /// Why values on disk were not to be had.
    disk_error: Option<String>,
    /// The slots whose keys are serialised; `None` for all.
    only: Option<SlotSet>,
}

/// A value that is serialised in parts.
#[derive(Debug)]
struct InParts {
    head: RdbWriter,
    rest: Rest,
}

/// The part of the value that is still to be serialised.
#[derive(Debug)]
enum Rest {
    Elements { shown: Arc<Mutex<Piece>>, part: Part },
    Bytes { bytes: Arc<Vec<u8>>, done: usize },
    Stream { stream: Stream, done: Option<StreamId> },
    Blocks(std::vec::IntoIter<Arc<Vec<u8>>>),
}

impl Rest {
    /// For a collection. Also returns the tap to set in it.
    fn elements(db: usize, entry: &EntryRef<'_>, layout: Layout) -> (Self, Tap) {
        let shown = Arc::new(Mutex::new(Piece::default()));
        let sink = Arc::clone(&shown);
        let sink = Box::new(move |elements: &mut dyn Iterator<Item = Element<'_>>| {
            let mut piece = lock(&sink);
            elements.for_each(|element| layout.write(&mut piece, element));
        });
        let (part, tap) = Part::new(db, entry.key, entry.value.elements(), sink);
        (Self::Elements { shown, part }, tap)
    }

    /// Writes a part. Returns whether it was the last one.
    fn step(&mut self, keyspace: &mut Keyspace, writer: &mut RdbWriter) -> Result<bool, Aborted> {
        match self {
            Self::Elements { shown, part } => {
                let left = part.left();
                let is_lost = !keyspace.show_more(part) && left > 0;
                writer.elements(&std::mem::take(&mut *lock(shown)));
                if is_lost { Err(Aborted::Lost) } else { Ok(left == 0) }
            }
            Self::Bytes { bytes, done } => {
                let rest = bytes.get(*done..).unwrap_or_default();
                let part = rest.get(..TEXT_PART).unwrap_or(rest);
                writer.text(part);
                *done += part.len();
                Ok(part.len() == rest.len())
            }
            Self::Blocks(blocks) => {
                blocks.next().into_iter().for_each(|block| writer.text(&block));
                Ok(blocks.len() == 0)
            }
            Self::Stream { stream, done } => {
                *done = writer.stream_part(stream, *done, BLOCKS_PART);
                if done.is_none() {
                    // This may be the last copy of the stream, if the key was removed.
                    keyspace.release(std::mem::take(stream).into());
                }
                Ok(done.is_none())
            }
        }
    }
}

/// The observer in the keyspace. It shares its state with the walker.
struct Observer(Arc<Mutex<Walk>>);

impl Walker {
    /// Begins a snapshot of the present data. `aux` is written at its beginning.
    pub fn start(keyspace: &mut Keyspace, aux: &Aux) -> Self {
        let writer = RdbWriter::begin_for(aux, keyspace);
        let (parts, aside) = (VecDeque::new(), None);
        let (began, state) = (Instant::now(), Ok(false));
        let (cold, disk_error) = (ColdValues::of(keyspace, aux, &writer), None);
        let walk = Walk {
            writer,
            db: 0,
            slot: 0,
            page: 0,
            parts,
            aside,
            state,
            began,
            keys: 0,
            cold,
            parted: VecDeque::new(),
            disk_error,
            only: None,
        };
        let walk = Arc::new(Mutex::new(walk));
        // This drops the observer of an earlier snapshot, which aborts that snapshot.
        drop(keyspace.observe(Some(Box::new(Observer(Arc::clone(&walk))))));
        Self(walk)
    }

    /// Leaves out the keys of other slots, in a snapshot that has just begun.
    pub(crate) fn restrict(&self, slots: SlotSet) {
        lock(&self.0).only = Some(slots);
    }

    /// Serialises pages until `budget` bytes wait to be taken. Pages that clients changed count, too. Each call
    /// serialises at least one page, apart from its large values, and takes [`STEP`] at most. With a budget of
    /// `usize::MAX` it serialises everything that is in memory. Returns whether all data is serialised. Then the keyspace is no longer
    /// observed.
    ///
    /// # Errors
    /// If the keyspace was emptied or replaced, or has another observer.
    pub fn step(&mut self, keyspace: &mut Keyspace, budget: usize) -> Result<bool, Aborted> {
        let before = lock(&self.0).state?;
        let done = lock(&self.0).step(keyspace, budget)?;
        if done && !before {
            keyspace.observe(None);
        }
        Ok(done)
    }

    /// The bytes that were serialised since the last call, in order. This can be called at any time. Between two steps
    /// there may be bytes of pages that clients changed.
    pub fn take_output(&mut self) -> Piece {
        lock(&self.0).writer.take()
    }

    /// Whether [`Walker::step`] would serialise data now. `rdb-key-save-delay` can make it wait.
    #[must_use]
    pub fn is_due(&self) -> bool {
        lock(&self.0).is_due()
    }

    /// Why the snapshot was given up, if the disk of the values is to blame.
    pub(crate) fn disk_error(&self) -> Option<String> {
        lock(&self.0).disk_error.clone()
    }

    /// How many bytes are kept aside until a large value is complete.
    #[must_use]
    pub fn aside(&self) -> usize {
        lock(&self.0).aside.as_ref().map_or(0, RdbWriter::pending)
    }

    /// Cancels the snapshot.
    pub fn cancel(self, keyspace: &mut Keyspace) {
        if lock(&self.0).state == Ok(false) {
            keyspace.observe(None);
        }
    }
}

impl Drop for Walker {
    /// Frees the memory of a walker that was not cancelled properly. The next snapshot removes its observer.
    fn drop(&mut self) {
        let mut walk = lock(&self.0);
        walk.abort(Aborted::NotObserved);
        drop(walk.writer.take());
    }
}

impl Walk {
    fn step(&mut self, keyspace: &mut Keyspace, budget: usize) -> Result<bool, Aborted> {
        let enough = budget.max(self.writer.pending().saturating_add(1));
        let began = Instant::now();
        while self.state == Ok(false) && self.writer.pending() < enough {
            if budget < usize::MAX && (began.elapsed() > STEP || !self.is_due()) {
                break;
            }
            if !self.parts.is_empty() {
                self.step_part(keyspace);
                continue;
            }
            if self.db >= keyspace.stored_databases() && !self.parted.is_empty() {
                self.step_parted(keyspace);
                continue;
            }
            if self.db >= keyspace.stored_databases() {
                match self.cold.as_mut().map_or(Ok(true), |cold| cold.finish(&mut self.writer)) {
                    Ok(false) if self.is_due() => continue,
                    Ok(false) => {}
                    Ok(true) => {
                        self.writer.finish();
                        (self.state, self.cold) = (Ok(true), None);
                    }
                    Err(error) => {
                        self.disk_error = Some(error);
                        self.abort(Aborted::Lost);
                    }
                }
                break;
            }
            match keyspace.next_occupied_slot(self.db, self.slot) {
                Some(slot) => {
                    if slot != self.slot {
                        (self.slot, self.page) = (slot, 0);
                    }
                    let (db, page) = (self.db, self.page);
                    if self.has(slot) && keyspace.visit_page(db, slot, page, |page| self.visit(db, page)) {
                        self.page += 1;
                    } else {
                        (self.slot, self.page) = (slot.saturating_add(1), 0);
                    }
                }
                None => {
                    self.db += 1;
                    (self.slot, self.page) = (0, 0);
                }
            }
        }
        self.state
    }

    fn has(&self, slot: Slot) -> bool {
        self.only.as_ref().is_none_or(|only| only.contains(slot))
    }

    fn is_due(&self) -> bool {
        let least = pace::SAVING.of(self.keys);
        (least.is_zero() || self.began.elapsed() >= least)
            && !self.cold.as_ref().is_some_and(ColdValues::waits)
    }

    /// Serialises the entries of a page. Large values are added to `parts`.
    fn visit(&mut self, db: usize, page: &mut Page) {
        let writer = self.aside.as_mut().unwrap_or(&mut self.writer);
        let (parts, parted, keys, cold) = (&mut self.parts, &mut self.parted, &mut self.keys, &mut self.cold);
        page.show_with_stubs(|entry, stub, showing| {
            *keys += 1;
            if stub.zip(cold.as_mut()).is_some_and(|(stub, cold)| cold.add(writer, db, entry, stub)) {
                return None;
            }
            if let Some(value) = cold.as_ref().and_then(|cold| cold.parted(writer, db, entry)) {
                parted.push_back(value);
                return None;
            }
            let (rest, tap) = match showing {
                Showing::Whole => {
                    writer.entry(db, entry);
                    return None;
                }
                Showing::Elements => {
                    let (rest, tap) = Rest::elements(db, entry, writer.layout(entry.value));
                    (rest, Some(tap))
                }
                Showing::Bytes(bytes) => (Rest::Bytes { bytes, done: 0 }, None),
                Showing::Bloom(bloom) => (Rest::Blocks(bloom_blocks(&bloom).into_iter()), None),
                Showing::Stream(stream) => (Rest::Stream { stream, done: None }, None),
            };
            parts.push_back(InParts { head: writer.head_of(db, entry), rest });
            tap
        });
    }

    /// Continues with the first value that is serialised in parts.
    fn step_part(&mut self, keyspace: &mut Keyspace) {
        let Some(InParts { head, rest }) = self.parts.front_mut() else { return };
        if self.aside.is_none() {
            self.aside = Some(self.writer.aside());
            self.writer.append(head);
        }
        match rest.step(keyspace, &mut self.writer) {
            Ok(false) => {}
            Ok(true) => {
                self.parts.pop_front();
                self.aside.take().into_iter().for_each(|aside| self.writer.append(&aside));
            }
            Err(why) => self.abort(why),
        }
    }

    /// Continues with the first collection that is kept in parts.
    fn step_parted(&mut self, keyspace: &mut Keyspace) {
        match self.parted.front_mut().map(|value| value.step(&mut self.writer)) {
            Some(Ok(true)) => {
                self.parted.pop_front().into_iter().for_each(|value| keyspace.release(value.into_value()))
            }
            Some(Err(error)) => {
                self.disk_error = Some(error.to_string());
                self.abort(Aborted::Lost);
            }
            _ => {}
        }
    }

    fn abort(&mut self, why: Aborted) {
        if self.state == Ok(false) {
            self.state = Err(why);
            self.parts.clear();
            self.parted.clear();
            (self.aside, self.cold) = (None, None);
        }
    }
}

impl WriteObserver for Observer {
    fn before_write(&mut self, db: usize, slot: Slot, page: &mut Page) {
        let mut walk = lock(&self.0);
        if walk.state == Ok(false) && walk.has(slot) {
            walk.visit(db, page);
        }
    }

    fn before_flush(&mut self, _dbs: &[usize]) {
        lock(&self.0).abort(Aborted::Flushed);
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        lock(&self.0).abort(Aborted::NotObserved);
    }
}

/// Only the data thread uses it. The lock is there so that a keyspace can be handed to another thread.
fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
