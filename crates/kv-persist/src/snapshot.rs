//! Forkless snapshots. A point-in-time view of the data is serialised incrementally while clients keep
//! writing.
//!
//! A [`Walker`] visits the keyspace's pages in order. It also observes writes, and serialises an unvisited
//! page just before it is modified. The snapshot therefore contains exactly the data at its start time, and a
//! write is delayed by at most one page. Large collections and long strings are serialised incrementally, one
//! value at a time. Each key must be contiguous in the output, so other pages go to a side buffer in the
//! meantime. Cold values and chunked collections are written last.
//!
//! Output that the receiver is not ready for overflows to disk. Flushed databases and deleted values are *retained*
//! until they have been serialised, which happens ahead of the receiver if the node needs their memory.

mod incremental;
mod queue;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kv_data::keyspace::{FlushedDb, Keyspace, ObserverMemory, Page, Urgency, WriteObserver};
use kv_data::rdb::{AuxFields, ChunkedValue, ColdValues, Piece, RdbWriter, pace};
use kv_data::value::{LONG, ReadMode, Unreadable};
use kv_runtime::memory::budget;
use kv_runtime::warning;
use kv_types::slot::{Slot, SlotSet};

use incremental::IncrementalValue;
use queue::{Buffers, Queue, SharedQueue};

/// Time limit for one step, however little it has serialised. Data that is scattered in memory is slower to
/// serialise.
const STEP: Duration = Duration::from_millis(1);

/// Output is queued in pieces of about this many bytes.
const PIECE: usize = 64 * 1024;

/// Maximum number of queued bytes that are delivered at a time, or fewer in a small container. Each delivery is
/// copied several times.
const DELIVERY: usize = 512 * 1024;

/// While this many values are waiting to be serialised incrementally, values below [`LONG`] bytes are serialised at
/// once.
const MAX_WAITING: usize = 64;

/// How many bytes of output may be queued in memory, given the memory used by the data and the container's limit.
fn buffer_limit(data: usize, container: Option<usize>) -> usize {
    let least = budget::scaled(2 << 20, container);
    (data / 16).min(container.map_or(usize::MAX, |limit| limit / 64)).clamp(least, 64 << 20)
}

/// Why a snapshot was aborted. A new one can be started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Aborted {
    /// A full resync from the upstream, FLUSHALL during BGSAVE, or deleted data that fits neither in memory nor on disk.
    #[error("a database was emptied, swapped or replaced during the snapshot")]
    Flushed,
    /// Another snapshot began, the keyspace was replaced, or the node needed the snapshot's memory.
    #[error("the node was almost out of memory, its data was replaced, or another snapshot was started")]
    NotObserved,
    /// A cold value could not be read, or a collection disappeared before it was fully serialised (which no
    /// command should cause).
    #[error("a collection disappeared before it was fully serialised")]
    Lost,
}

/// A snapshot in progress. A keyspace can have only one; starting another aborts the first.
#[derive(Debug)]
pub struct Walker(Arc<Mutex<Walk>>);

/// A writer and the queue that it fills.
#[derive(Debug)]
struct Output {
    writer: RdbWriter,
    queue: SharedQueue,
}

impl Output {
    fn new(writer: RdbWriter, buffers: &Arc<Mutex<Buffers>>) -> Self {
        let queue = Queue::shared(buffers);
        Self { writer: writer.with_sink(queue.clone()), queue }
    }

    fn len(&self) -> usize {
        self.writer.pending() + lock(&self.queue).len()
    }

    fn flush_if_full(&mut self) {
        if self.writer.pending() >= PIECE {
            self.writer.flush();
        }
    }

    /// See [`Queue::take_from`].
    fn take_from(&mut self, other: &SharedQueue, bytes: usize) {
        self.writer.flush();
        lock(&self.queue).take_from(&mut lock(other), bytes);
    }
}

/// The progress through one database.
#[derive(Clone, Copy, Debug)]
struct Scan {
    /// The database's number in the snapshot, which differs from its current number after SWAPDB.
    number: usize,
    /// Position of the next page. All earlier pages have been visited.
    slot: Slot,
    page: usize,
}

#[derive(Debug)]
struct Walk {
    output: Output,
    buffers: Arc<Mutex<Buffers>>,
    /// The databases that have unvisited pages, by their current number.
    scans: BTreeMap<usize, Scan>,
    /// The databases that were flushed before their scan finished, with their numbers in the snapshot.
    flushed: Vec<(usize, FlushedDb)>,
    /// Large values from visited pages, which are serialised incrementally.
    parts: VecDeque<IncrementalValue>,
    /// Side buffer for the output that must follow the first value in `parts`. `None` until that value's
    /// header has been written.
    aside: Option<Output>,
    state: Result<bool, Aborted>,
    began: Instant,
    /// Number of keys serialised so far, including those in progress.
    keys: u64,
    /// `None` if the keyspace has no disk tier, or once the walk has finished.
    cold: Option<ColdValues>,
    /// Copies of the chunked collections from visited pages. They are written after the last page, so they
    /// need no side buffer.
    parted: VecDeque<(usize, ChunkedValue)>,
    /// The error encountered while reading from disk.
    disk_error: Option<String>,
    /// The slots whose keys are serialised; `None` for all.
    only: Option<SlotSet>,
    ends_at_flush_all: bool,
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
        let occupied = (0..keyspace.stored_databases()).filter(|db| keyspace.len(*db) > 0);
        let buffers = Arc::default();
        let walk = Walk {
            output: Output::new(writer, &buffers),
            buffers,
            scans: occupied.map(|number| (number, Scan { number, slot: 0, page: 0 })).collect(),
            flushed: Vec::new(),
            parts,
            aside,
            state,
            began,
            keys: 0,
            cold,
            parted: VecDeque::new(),
            disk_error,
            only: None,
            ends_at_flush_all: false,
        };
        let walk = Arc::new(Mutex::new(walk));
        // This drops the observer of an earlier snapshot, which aborts that snapshot.
        drop(keyspace.observe(Some(Box::new(Observer(Arc::clone(&walk))))));
        Self(walk)
    }

    /// Restricts a newly started snapshot to the keys in `slots`.
    #[doc(hidden)]
    pub fn restrict(&self, slots: SlotSet) {
        lock(&self.0).only = Some(slots);
    }

    /// Limits the memory for queued output. The rest goes to an unlinked file in `dir`.
    #[doc(hidden)]
    pub fn overflow_to(&self, dir: &Path, keyspace: &Keyspace) {
        let limit = buffer_limit(keyspace.used_memory(), budget::container_limit());
        lock(&lock(&self.0).buffers).overflow_to(dir, limit);
    }

    /// Makes FLUSHALL abort the snapshot.
    pub(crate) fn end_at_flush_all(&self) {
        lock(&self.0).ends_at_flush_all = true;
    }

    /// Returns a bounded amount of output, and whether it is the last. Performs a [step](Walker::step) first, unless
    /// `budget` bytes are already queued.
    #[doc(hidden)]
    pub fn next_piece(&mut self, keyspace: &mut Keyspace, budget: usize) -> Result<(Piece, bool), Aborted> {
        let delivery = budget::buffer_size(DELIVERY);
        let is_short = lock(&self.0).output.len() < budget.clamp(1, delivery);
        if is_short {
            self.step(keyspace, budget.min(delivery))?;
        }
        let mut walk = lock(&self.0);
        let piece = walk.pop(delivery);
        Ok((piece, walk.state? && walk.output.len() == 0))
    }

    /// Whether [`Walker::next_piece`] has anything to do now.
    #[doc(hidden)]
    pub fn is_ready(&self) -> bool {
        let walk = lock(&self.0);
        walk.is_due() || walk.output.len() > 0
    }

    /// Whether [`Walker::next_piece`] can return a full piece without serialising anything.
    pub(crate) fn has_backlog(&self) -> bool {
        lock(&self.0).output.len() >= budget::buffer_size(DELIVERY)
    }

    /// Number of bytes that are queued in memory or on disk.
    #[doc(hidden)]
    pub fn queued(&self) -> usize {
        let walk = lock(&self.0);
        let buffers = lock(&walk.buffers);
        buffers.in_memory + buffers.on_disk
    }

    /// Serialises pages until `budget` bytes of output are pending, including pages serialised because
    /// clients modified them. Each call serialises at least one page, apart from its large values, and runs
    /// for at most [`STEP`]. A budget of `usize::MAX` serialises everything that is in memory. Returns true
    /// once all data has been serialised, at which point the observer is removed.
    ///
    /// # Errors
    /// Fails if the keyspace was replaced, or has a different observer.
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
        lock(&self.0).pop(usize::MAX)
    }

    /// Whether [`Walker::step`] would serialise data now. `rdb-key-save-delay` can make it wait.
    #[must_use]
    pub fn is_due(&self) -> bool {
        lock(&self.0).is_due()
    }

    /// The disk error that aborted the snapshot, if any.
    #[doc(hidden)]
    pub fn disk_error(&self) -> Option<String> {
        lock(&self.0).disk_error.clone()
    }

    /// Number of bytes in the side buffer, waiting for a large value to complete.
    #[must_use]
    pub fn aside(&self) -> usize {
        lock(&self.0).aside.as_ref().map_or(0, Output::len)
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
        lock(&self.0).abort(Aborted::NotObserved);
    }
}

impl Walk {
    fn step(&mut self, keyspace: &mut Keyspace, budget: usize) -> Result<bool, Aborted> {
        let enough = budget.max(self.output.len().saturating_add(1));
        let began = Instant::now();
        while self.state == Ok(false) && self.output.len() < enough {
            if budget < usize::MAX && (began.elapsed() > STEP || !self.is_due()) {
                break;
            }
            if !self.parts.is_empty() {
                self.step_part(keyspace);
            } else if !self.flushed.is_empty() {
                self.step_flushed(keyspace);
            } else if !self.scans.is_empty() {
                self.step_scan(keyspace);
            } else if !self.parted.is_empty() {
                self.step_chunked(keyspace);
            } else {
                self.step_cold(keyspace);
                if !self.is_due() {
                    break;
                }
            }
        }
        self.state
    }

    /// Visits the next page of the keyspace.
    fn step_scan(&mut self, keyspace: &mut Keyspace) {
        let Some((&db, &scan)) = self.scans.first_key_value() else { return };
        let Some(slot) = keyspace.next_occupied_slot(db, scan.slot) else {
            self.scans.remove(&db);
            return;
        };
        let page = if slot == scan.slot { scan.page } else { 0 };
        let exists =
            self.has(slot) && keyspace.visit_page(db, slot, page, |page| self.visit(db, scan.number, page));
        let (slot, page) = if exists { (slot, page + 1) } else { (slot.saturating_add(1), 0) };
        self.scans.entry(db).and_modify(|scan| (scan.slot, scan.page) = (slot, page));
    }

    /// Serialises and frees the next page of a flushed database.
    fn step_flushed(&mut self, keyspace: &mut Keyspace) {
        let Some((number, mut db)) = self.flushed.pop() else { return };
        let visit = |slot, page: &mut Page| {
            if self.has(slot) {
                self.visit(number, number, page);
            }
        };
        if db.consume_page(keyspace, visit) && self.state.is_ok() {
            self.flushed.push((number, db));
        } else {
            drop_in_background(db);
        }
    }

    /// Appends the next cold values, or completes the snapshot if none remain.
    fn step_cold(&mut self, keyspace: &Keyspace) {
        match self.cold.as_mut().map_or(Ok(true), |cold| cold.finish(&mut self.output.writer)) {
            Ok(false) => {}
            Ok(true) => {
                self.output.writer.finish();
                (self.state, self.cold) = (Ok(true), None);
            }
            Err(error) => self.fail(keyspace, error),
        }
    }

    /// Removes about `bytes` of output.
    fn pop(&mut self, bytes: usize) -> Piece {
        self.output.writer.flush();
        let piece = lock(&self.output.queue).pop(bytes);
        piece.unwrap_or_else(|error| {
            self.disk_error = Some(format!("cannot read the snapshot's temporary file: {error}"));
            self.abort(Aborted::Lost);
            self.state = Err(Aborted::Lost); // even if all data had been serialised
            Piece::default()
        })
    }

    /// The memory retained by flushed databases, and by large values.
    fn retained(&mut self) -> (usize, usize) {
        let is_tiered = self.cold.is_some();
        let values = self.parts.iter_mut().enumerate().map(|(index, part)| {
            // A collection cannot be spilled while it waits for its turn.
            let is_pinned = is_tiered && index > 0 && part.cursor().is_some();
            part.retained().max(if is_pinned { part.size } else { 0 })
        });
        (self.flushed.iter().map(|(_, db)| db.memory()).sum(), values.sum())
    }

    /// See [`Keyspace::release_retained`].
    fn release(&mut self, keyspace: &mut Keyspace, bytes: usize, urgency: Urgency) {
        let (began, (mut databases, mut values)) = (Instant::now(), self.retained());
        let target = (databases + values).saturating_sub(bytes);
        while databases + values > target && (urgency == Urgency::Immediate || began.elapsed() < STEP) {
            if lock(&self.buffers).excess() > 0 {
                if urgency == Urgency::Immediate {
                    warning!(
                        "Neither memory nor the disk has space for the deleted data that a snapshot needs"
                    );
                    self.abort(Aborted::Flushed);
                }
                return;
            }
            if values < databases.min(LONG) {
                self.step_flushed(keyspace)
            } else {
                self.step_part(keyspace)
            }
            (databases, values) = self.retained();
        }
    }

    fn has(&self, slot: Slot) -> bool {
        self.only.as_ref().is_none_or(|only| only.contains(slot))
    }

    fn is_due(&self) -> bool {
        let least = pace::SAVING.of(self.keys);
        (least.is_zero() || self.began.elapsed() >= least)
            && !self.cold.as_ref().is_some_and(ColdValues::waits)
    }

    /// Serialises the entries of a page in database `db`, which is database `number` of the snapshot. Large values are
    /// added to `parts`.
    fn visit(&mut self, db: usize, number: usize, page: &mut Page) {
        let Self { output, aside, parts, parted, keys, cold, buffers, .. } = self;
        let output = aside.as_mut().unwrap_or(output);
        let mut is_lost = false;
        page.visit(|entry, stub, mode| {
            *keys += 1;
            output.flush_if_full();
            let writer = &mut output.writer;
            if stub.zip(cold.as_mut()).is_some_and(|(stub, cold)| cold.add_entry(writer, number, entry, stub))
            {
                return None;
            }
            if let Some(value) = cold.as_ref().and_then(|cold| cold.chunked(writer, number, entry)) {
                parted.push_back((number, value));
                return None;
            }
            let Some(entry) = &entry.resident() else {
                is_lost = true;
                return None;
            };
            let may_wait = parts.len() < MAX_WAITING || entry.value.memory() >= LONG;
            let mode = if may_wait { mode } else { ReadMode::Whole };
            let Some((value, tap)) = IncrementalValue::of(writer, (db, number), entry, mode, buffers) else {
                writer.write_entry(number, entry);
                return None;
            };
            parts.push_back(value);
            tap
        });
        if is_lost {
            // The value was spilled to a disk tier that did not exist when the snapshot started.
            self.abort(Aborted::Lost);
        }
    }

    /// Serialises the next part of the first queued large value.
    fn step_part(&mut self, keyspace: &mut Keyspace) {
        let Some(part) = self.parts.front_mut() else { return };
        if self.aside.is_none() {
            self.aside = Some(Output::new(self.output.writer.aside(), &self.buffers));
            self.output.writer.append(&part.head);
        }
        match part.step(keyspace, &mut self.output) {
            Ok(false) => {}
            Ok(true) => {
                self.parts.pop_front();
                if let Some(aside) = self.aside.take() {
                    self.output.take_from(&aside.queue, usize::MAX);
                    self.output.writer.append(&aside.writer);
                }
            }
            Err(why) => self.abort(why),
        }
        self.output.flush_if_full();
    }

    /// Serialises the next part of the first queued chunked collection.
    fn step_chunked(&mut self, keyspace: &mut Keyspace) {
        match self.parted.front_mut().map(|(db, value)| (*db, value.step(&mut self.output.writer))) {
            Some((_, Ok(true))) => self
                .parted
                .pop_front()
                .into_iter()
                .for_each(|(_, value)| keyspace.free_lazily(value.into_copy())),
            Some((db, Err(error))) => self.fail(keyspace, Unreadable::snapshot_error(&[(db, error)])),
            _ => {}
        }
    }

    /// Aborts the snapshot because of an error in the disk tier. The node's report then names the damaged keys.
    fn fail(&mut self, keyspace: &Keyspace, error: String) {
        keyspace.store().into_iter().for_each(|store| store.describe_damage(&error));
        self.disk_error = Some(error);
        self.abort(Aborted::Lost);
    }

    fn abort(&mut self, why: Aborted) {
        if self.state == Ok(false) {
            self.state = Err(why);
            self.scans.clear();
            self.parts.clear();
            self.parted.clear();
            if !self.flushed.is_empty() {
                drop_in_background(std::mem::take(&mut self.flushed));
            }
            (self.aside, self.cold, self.buffers) = (None, None, Arc::default());
            self.output = Output::new(self.output.writer.aside(), &self.buffers);
        }
    }
}

impl WriteObserver for Observer {
    fn before_write(&mut self, db: usize, slot: Slot, page: &mut Page) {
        let mut walk = lock(&self.0);
        if let Some(&Scan { number, .. }) = walk.scans.get(&db)
            && walk.has(slot)
        {
            walk.visit(db, number, page);
        }
    }

    fn before_flush(&mut self, _dbs: &[usize]) {
        lock(&self.0).abort(Aborted::Flushed);
    }

    fn adopt(&mut self, db: usize, mut flushed: FlushedDb) -> Option<FlushedDb> {
        let mut walk = lock(&self.0);
        walk.parts
            .iter()
            .filter_map(IncrementalValue::cursor)
            .for_each(|cursor| flushed.hand_over(db, cursor));
        let Some(scan) = walk.scans.remove(&db) else { return Some(flushed) };
        walk.flushed.push((scan.number, flushed));
        None
    }

    fn before_flush_all(&mut self) {
        let mut walk = lock(&self.0);
        if walk.ends_at_flush_all {
            walk.abort(Aborted::Flushed);
        }
    }

    fn before_swap(&mut self, a: usize, b: usize) {
        let Walk { scans, parts, .. } = &mut *lock(&self.0);
        let swapped = [(a, b), (b, a)].map(|(from, to)| Some((to, scans.remove(&from)?)));
        scans.extend(swapped.into_iter().flatten());
        parts.iter().filter_map(IncrementalValue::cursor).for_each(|cursor| cursor.follow_swap(a, b));
    }

    fn before_edit(&mut self, string: &[u8]) {
        let Walk { parts, buffers, .. } = &mut *lock(&self.0);
        parts.iter_mut().for_each(|part| part.release_string(string, buffers));
    }

    fn memory(&self) -> ObserverMemory {
        let mut walk = lock(&self.0);
        let (databases, values) = walk.retained();
        let buffers = lock(&walk.buffers);
        ObserverMemory { retained: databases + values, buffered: buffers.in_memory, excess: buffers.excess() }
    }

    fn release(&mut self, keyspace: &mut Keyspace, bytes: usize, urgency: Urgency) {
        lock(&self.0).release(keyspace, bytes, urgency);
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

/// Frees something that is slow to free. If no thread can be started, it is freed here.
#[doc(hidden)]
pub fn drop_in_background(garbage: impl Send + 'static) {
    let _ = std::thread::Builder::new().name("snapshot-close".into()).spawn(move || drop(garbage));
}

#[cfg(test)]
mod tests;
