//! Multi-threaded snapshot loading. The caller's thread reads keys into batches, and each full batch is
//! decompressed in parallel on its own thread. Batches are then inserted one at a time, in order.

use std::collections::VecDeque;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{Scope, ScopedJoinHandle};

use kv_types::key_groups::KeyGroups;

use super::batch::{Batch, Properties, Room};
use super::source::NOT_LZF;
use super::{RdbError, RdbErrorKind};
use crate::keyspace::Keyspace;
use crate::keyspace::tier::Spilling;

/// Maximum number of full batches in flight. More would not help, because reading and insertion are
/// sequential.
const THREADS: usize = 3;
/// Maximum batch size in bytes. With small keys, this gives a few keys per slot.
const BATCH: usize = 8 << 20;
/// With tiering, memory is scarce, so a batch uses at most 1/`BATCH_DIVISOR` of the memory budget.
const BATCH_DIVISOR: usize = 256;
/// Batches grow with the data: each is 1/`GROWTH_DIVISOR` of the data loaded so far, but at least `SMALLEST`
/// bytes.
const GROWTH_DIVISOR: usize = 64;
const SMALLEST: usize = 256 * 1024;
/// Keys in slot order do not need large batches. A sorted batch is cut at the first slot boundary after it
/// reaches 1/`SORTED_DIVISOR` of the batch size.
const SORTED_DIVISOR: usize = 4;
/// Starting a thread takes too much of the time for a sorted batch with fewer keys, so such a batch grows three times as
/// large.
const FEW_KEYS: usize = 2048;

/// The keyspace that is being loaded.
pub(super) struct Inserter {
    pub(super) keyspace: Keyspace,
    now: u64,
    /// How many batches were inserted.
    done: usize,
    /// See [`Keyspace::spill_loaded`].
    spilling: Spilling,
    floor: usize,
}

impl Inserter {
    /// Spills values to disk, if tiering is enabled, until the data is within its memory budget.
    pub(super) fn make_room(&mut self) -> Result<(), RdbErrorKind> {
        let spilled = self.keyspace.spill_loaded(&mut self.spilling, &mut self.floor, self.now);
        spilled.map_err(|error| RdbErrorKind::Io(io::Error::other(error)))
    }
}

/// State shared between the threads. Lock order: the inserter first, then a batch.
pub(super) struct Shared {
    inserter: Mutex<Inserter>,
    full: [Mutex<Batch>; THREADS],
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    pub(super) fn new(keyspace: Keyspace, now: u64) -> Self {
        let inserter = Inserter { keyspace, now, done: 0, spilling: Spilling::default(), floor: 0 };
        Self { inserter: Mutex::new(inserter), full: Default::default() }
    }

    pub(super) fn take_keyspace(&self) -> Keyspace {
        std::mem::replace(&mut lock(&self.inserter).keyspace, Keyspace::new(1))
    }

    /// With tiering, spills values until a string of `len` bytes can be read and spilled.
    pub(super) fn before_long_string(&self, len: usize) {
        let inserter = &mut *lock(&self.inserter);
        inserter.spilling.reserve_for(len);
        // A lasting disk error is reported when the value is inserted.
        let _ = inserter.make_room();
    }

    fn batch(&self, number: usize) -> MutexGuard<'_, Batch> {
        lock(self.full.get(number % THREADS).unwrap_or(&self.full[0]))
    }

    /// Blocks until batch `number` and all earlier batches have been inserted. An error is returned to
    /// whichever thread encounters it.
    fn complete(&self, number: usize) -> Result<(), RdbErrorKind> {
        self.batch(number).prepare();
        let inserter = &mut *lock(&self.inserter);
        while inserter.done <= number {
            let mut batch = self.batch(inserter.done);
            inserter.done += 1;
            batch.insert(&mut inserter.keyspace, inserter.now)?;
            inserter.make_room()?;
        }
        Ok(())
    }
}

/// Collects keys, and starts a thread for each full batch.
pub(super) struct Batches<'scope, 'env> {
    shared: &'env Shared,
    scope: &'scope Scope<'scope, 'env>,
    threads: VecDeque<ScopedJoinHandle<'scope, Result<(), RdbErrorKind>>>,
    groups: KeyGroups,
    filling: Batch,
    /// The count and total size of the batches submitted so far.
    count: usize,
    memory: usize,
    largest: usize,
    spills: bool,
}

impl<'scope, 'env> Batches<'scope, 'env> {
    pub(super) fn new(shared: &'env Shared, scope: &'scope Scope<'scope, 'env>) -> Self {
        let keyspace = &lock(&shared.inserter).keyspace;
        let budget = keyspace.tier().and_then(|tier| tier.budget);
        let largest = budget.map_or(BATCH, |budget| BATCH.min(budget / BATCH_DIVISOR));
        let (threads, groups) = (VecDeque::new(), keyspace.groups().clone());
        Self {
            shared,
            scope,
            threads,
            groups,
            filling: Batch::default(),
            count: 0,
            memory: 0,
            largest,
            spills: budget.is_some(),
        }
    }

    /// Waits until all full batches have been inserted, then returns the inserter.
    pub(super) fn inserter(&mut self) -> Result<MutexGuard<'env, Inserter>, RdbErrorKind> {
        if self.filling.memory > self.size() {
            self.pass_on()?;
        }
        self.wait(0).map(|()| lock(&self.shared.inserter))
    }

    /// Returns a handle for adding the next key's value.
    #[inline]
    pub(super) fn room_for<'a>(
        &'a mut self,
        key: &'a [u8],
        properties: Properties,
    ) -> Result<Room<'a>, RdbErrorKind> {
        let (slot, memory, size) = (self.groups.slot(key), self.filling.memory, self.size());
        let enough = size / SORTED_DIVISOR * if self.filling.keys() < FEW_KEYS { 3 } else { 1 };
        if memory > size || (memory > enough && self.filling.ends_before(properties.db, slot)) {
            self.pass_on()?;
        }
        Ok(Room { batch: &mut self.filling, slot, key, properties })
    }

    /// Called after a large value was added. With tiering, inserts the value now, and from then on leaves memory free
    /// for another such value.
    #[cold]
    pub(super) fn after_large_value(&mut self, bytes: usize) -> Result<(), RdbErrorKind> {
        if !self.spills {
            return Ok(());
        }
        lock(&self.shared.inserter).spilling.reserve_for(bytes);
        self.finish()
    }

    /// Blocks until all keys are in the keyspace.
    pub(super) fn finish(&mut self) -> Result<(), RdbErrorKind> {
        self.wait(0)?;
        self.shared.complete(self.submit())
    }

    /// Called after an error. Returns the earliest decompression failure that precedes it, if any.
    pub(super) fn earlier_damage(&mut self) -> Option<RdbError> {
        let damage = |batch: &mut Batch| {
            batch.prepare();
            batch.damage
        };
        let full = self.shared.full.iter().filter_map(|batch| damage(&mut lock(batch)));
        full.chain(damage(&mut self.filling)).min().map(|offset| RdbError { offset, kind: NOT_LZF })
    }

    /// The size in bytes at which a batch is full.
    #[inline]
    fn size(&self) -> usize {
        (self.memory / GROWTH_DIVISOR).max(SMALLEST).min(self.largest)
    }

    /// Waits until at most `left` threads remain.
    fn wait(&mut self, left: usize) -> Result<(), RdbErrorKind> {
        while self.threads.len() > left
            && let Some(thread) = self.threads.pop_front()
        {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok(())
    }

    /// Moves the current batch into the ring of full batches and returns its number. The thread for the batch
    /// that it replaces must have finished.
    fn submit(&mut self) -> usize {
        self.memory += self.filling.memory;
        std::mem::swap(&mut *self.shared.batch(self.count), &mut self.filling);
        self.count += 1;
        self.count - 1
    }

    fn pass_on(&mut self) -> Result<(), RdbErrorKind> {
        // Process a batch with a huge value with no other batch in flight, to limit how many such values are waiting to
        // be spilled.
        self.wait(if self.filling.memory > 2 * self.largest { 0 } else { THREADS - 1 })?;
        let (shared, number) = (self.shared, self.submit());
        let thread = std::thread::Builder::new().name("kv-load".into());
        match thread.spawn_scoped(self.scope, move || shared.complete(number)) {
            Ok(thread) => self.threads.push_back(thread),
            Err(_) => self.wait(0).and_then(|()| shared.complete(number))?,
        }
        Ok(())
    }
}
