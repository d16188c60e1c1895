//! Forkless snapshots. A point-in-time view of the data is serialised incrementally while clients keep
//! writing.
//!
//! A [`Walker`] visits the keyspace's pages in order. It also observes writes, and serialises an unvisited
//! page just before it is modified. The snapshot therefore contains exactly the data at its start time, and a
//! write is delayed by at most one page. Large collections and long strings are serialised incrementally, one
//! value at a time. Each key must be contiguous in the output, so other pages go to a side buffer in the
//! meantime. Cold values and chunked collections are written last.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kv_core::slot::{Slot, SlotSet};

use super::pace;
use super::rdb::{AuxFields, ChunkedValue, ColdValues, Layout, Piece, RdbWriter};
use crate::keyspace::{Keyspace, Page, ResidentEntry, WriteObserver};
use crate::value::stream::StreamId;
use crate::value::{Element, ElementCursor, ReadMode, Stream, Tap};

/// Time limit for one step, however little it has serialised. Data that is scattered in memory is slower to
/// serialise.
const STEP: Duration = Duration::from_millis(1);

/// How many bytes of a long string are serialised at a time.
const TEXT_PART: usize = 64 * 1024;

/// How many bytes of a stream are serialised at a time.
const BLOCKS_PART: usize = 8 * 1024;

/// Why a snapshot was aborted. A new one can be started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Aborted {
    /// FLUSHALL, FLUSHDB, SWAPDB or a full resync from the upstream.
    #[error("a database was emptied, swapped or replaced during the snapshot")]
    Flushed,
    /// Another snapshot began, or the keyspace was replaced.
    #[error("the keyspace is no longer being observed: it was replaced, or another snapshot was started")]
    NotObserved,
    /// A cold value could not be read, or a collection disappeared before it was fully serialised (which no
    /// command should cause).
    #[error("a collection disappeared before it was fully serialised")]
    Lost,
}

/// A snapshot in progress. A keyspace can have only one; starting another aborts the first.
#[derive(Debug)]
pub struct Walker(Arc<Mutex<Walk>>);

#[derive(Debug)]
struct Walk {
    writer: RdbWriter,
    /// Position of the next page. All earlier pages have been visited.
    db: usize,
    slot: Slot,
    page: usize,
    /// Large values from visited pages, which are serialised incrementally.
    parts: VecDeque<IncrementalValue>,
    /// Side buffer for the output that must follow the first value in `parts`. `None` until that value's
    /// header has been written.
    aside: Option<RdbWriter>,
    state: Result<bool, Aborted>,
    began: Instant,
    /// Number of keys serialised so far, including those in progress.
    keys: u64,
    /// `None` if the keyspace has no disk tier, or once the walk has finished.
    cold: Option<ColdValues>,
    /// Copies of the chunked collections from visited pages. They are written after the last page, so they
    /// need no side buffer.
    parted: VecDeque<ChunkedValue>,
    /// The error encountered while reading cold values.
    disk_error: Option<String>,
    /// The slots whose keys are serialised; `None` for all.
    only: Option<SlotSet>,
}

/// A value that is serialised incrementally.
#[derive(Debug)]
struct IncrementalValue {
    head: RdbWriter,
    rest: Rest,
}

/// The part of the value that is still to be serialised.
#[derive(Debug)]
enum Rest {
    Elements { shown: Arc<Mutex<Piece>>, part: ElementCursor },
    Bytes { bytes: Arc<Vec<u8>>, done: usize },
    Stream { stream: Stream, done: Option<StreamId> },
    Blocks(std::vec::IntoIter<Arc<Vec<u8>>>),
}

impl Rest {
    /// Creates the state for a collection, along with the tap to install in that collection.
    fn elements(db: usize, entry: &ResidentEntry<'_>, layout: Layout) -> (Self, Tap) {
        let shown = Arc::new(Mutex::new(Piece::default()));
        let sink = Arc::clone(&shown);
        let sink = Box::new(move |elements: &mut dyn Iterator<Item = Element<'_>>| {
            let mut piece = lock(&sink);
            elements.for_each(|element| layout.write(&mut piece, element));
        });
        let (part, tap) = ElementCursor::new(db, entry.key, entry.value.elements(), sink);
        (Self::Elements { shown, part }, tap)
    }

    /// Writes a part. Returns whether it was the last one.
    fn step(&mut self, keyspace: &mut Keyspace, writer: &mut RdbWriter) -> Result<bool, Aborted> {
        match self {
            Self::Elements { shown, part } => {
                let left = part.left();
                let is_lost = !keyspace.advance_cursor(part) && left > 0;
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
                    keyspace.free_lazily(std::mem::take(stream).into());
                }
                Ok(done.is_none())
            }
        }
    }
}

/// The write observer installed in the keyspace. It shares its state with the walker.
struct Observer(Arc<Mutex<Walk>>);

impl Walker {
    /// Starts a snapshot of the current data. `aux` is written to the header.
    #[doc(hidden)]
    pub fn new(keyspace: &mut Keyspace, aux: &AuxFields) -> Self {
        let writer = RdbWriter::for_keyspace(aux, keyspace);
        let (parts, aside) = (VecDeque::new(), None);
        let (began, state) = (Instant::now(), Ok(false));
        let (cold, disk_error) = (ColdValues::for_snapshot(keyspace, aux, &writer), None);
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

    /// Restricts a newly started snapshot to the keys in `slots`.
    pub(crate) fn restrict(&self, slots: SlotSet) {
        lock(&self.0).only = Some(slots);
    }

    /// Serialises pages until `budget` bytes of output are pending, including pages serialised because
    /// clients modified them. Each call serialises at least one page, apart from its large values, and runs
    /// for at most [`STEP`]. A budget of `usize::MAX` serialises everything that is in memory. Returns true
    /// once all data has been serialised, at which point the observer is removed.
    ///
    /// # Errors
    /// Fails if the keyspace was flushed or replaced, or has a different observer.
    pub fn step(&mut self, keyspace: &mut Keyspace, budget: usize) -> Result<bool, Aborted> {
        let before = lock(&self.0).state?;
        let done = lock(&self.0).step(keyspace, budget)?;
        if done && !before {
            keyspace.observe(None);
        }
        Ok(done)
    }

    /// Takes the bytes serialised since the last call, in order. May be called at any time, since client
    /// writes can also produce output between steps.
    pub fn take_output(&mut self) -> Piece {
        lock(&self.0).writer.take()
    }

    /// Whether [`Walker::step`] would serialise data now. `rdb-key-save-delay` can make it wait.
    #[must_use]
    pub fn is_due(&self) -> bool {
        lock(&self.0).is_due()
    }

    /// The disk tier error that aborted the snapshot, if any.
    pub(crate) fn disk_error(&self) -> Option<String> {
        lock(&self.0).disk_error.clone()
    }

    /// Number of bytes in the side buffer, waiting for a large value to complete.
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
                self.step_chunked(keyspace);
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
        let mut is_lost = false;
        page.visit(|entry, stub, read_mode| {
            *keys += 1;
            if stub.zip(cold.as_mut()).is_some_and(|(stub, cold)| cold.add_entry(writer, db, entry, stub)) {
                return None;
            }
            if let Some(value) = cold.as_ref().and_then(|cold| cold.chunked(writer, db, entry)) {
                parted.push_back(value);
                return None;
            }
            let Some(entry) = &entry.resident() else {
                is_lost = true;
                return None;
            };
            let (rest, tap) = match read_mode {
                ReadMode::Whole => {
                    writer.write_entry(db, entry);
                    return None;
                }
                ReadMode::Elements => {
                    let (rest, tap) = Rest::elements(db, entry, writer.layout_for(entry.value));
                    (rest, Some(tap))
                }
                ReadMode::Bytes(bytes) => (Rest::Bytes { bytes, done: 0 }, None),
                ReadMode::Module(value) => (Rest::Blocks(value.rdb_blocks().into_iter()), None),
                ReadMode::Stream(stream) => (Rest::Stream { stream, done: None }, None),
            };
            parts.push_back(IncrementalValue { head: writer.header_for(db, entry), rest });
            tap
        });
        if is_lost {
            // The value was spilled to a disk tier that did not exist when the snapshot started.
            self.abort(Aborted::Lost);
        }
    }

    /// Serialises the next part of the first queued large value.
    fn step_part(&mut self, keyspace: &mut Keyspace) {
        let Some(IncrementalValue { head, rest }) = self.parts.front_mut() else { return };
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

    /// Serialises the next part of the first queued chunked collection.
    fn step_chunked(&mut self, keyspace: &mut Keyspace) {
        match self.parted.front_mut().map(|value| value.step(&mut self.writer)) {
            Some(Ok(true)) => {
                self.parted.pop_front().into_iter().for_each(|value| keyspace.free_lazily(value.into_copy()))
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

/// Only the data thread takes this lock. It exists so that a keyspace can be sent to another thread.
fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests;
