//! Loads a snapshot on several threads. The caller's thread reads keys into a batch. Each full batch gets a thread, which decompresses it
//! beside the others. Batches are inserted one at a time, in their order.

use std::collections::VecDeque;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{Scope, ScopedJoinHandle};

use kv_core::key_groups::KeyGroups;

use super::batch::{Batch, Properties, Room};
use super::source::NOT_LZF;
use super::{RdbError, RdbErrorKind};
use crate::keyspace::Keyspace;
use crate::keyspace::tier::Spilling;

/// How many full batches there are at most. More would only wait for the reader or the keyspace.
const THREADS: usize = 3;
/// The memory of a batch. With small keys it has a few for each slot.
const BATCH: usize = 8 << 20;
/// A keyspace that spills has little memory to spare: each batch takes this part of it at most.
const BATCH_PART: usize = 256;
/// While the data is small, so are the batches: they take this part of what came before them, or the smallest size.
const GROWTH_PART: usize = 64;
const SMALLEST: usize = 256 * 1024;
/// Keys in the order of their slots need no large batch. It ends with a slot, once it has this part of its size.
const SORTED_PART: usize = 4;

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
    /// Lets values go to the disk, if there is one, until the data is within its budget.
    pub(super) fn make_room(&mut self) -> Result<(), RdbErrorKind> {
        let spilled = self.keyspace.spill_loaded(&mut self.spilling, &mut self.floor, self.now);
        spilled.map_err(|error| RdbErrorKind::Io(io::Error::other(error)))
    }
}

/// What the threads share. The inserter is locked before a batch.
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

    pub(super) fn into_keyspace(self) -> Keyspace {
        self.inserter.into_inner().unwrap_or_else(PoisonError::into_inner).keyspace
    }

    fn batch(&self, number: usize) -> MutexGuard<'_, Batch> {
        lock(self.full.get(number % THREADS).unwrap_or(&self.full[0]))
    }

    /// Returns when the batch with this number is inserted, and all before it. An error goes to the thread that meets it.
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
    /// The number and the memory of all full batches so far.
    count: usize,
    memory: usize,
    largest: usize,
}

impl<'scope, 'env> Batches<'scope, 'env> {
    pub(super) fn new(shared: &'env Shared, scope: &'scope Scope<'scope, 'env>) -> Self {
        let keyspace = &lock(&shared.inserter).keyspace;
        let budget = keyspace.tier().and_then(|tier| tier.budget);
        let largest = budget.map_or(BATCH, |budget| BATCH.min(budget / BATCH_PART));
        let (threads, groups) = (VecDeque::new(), keyspace.groups().clone());
        Self { shared, scope, threads, groups, filling: Batch::default(), count: 0, memory: 0, largest }
    }

    /// The inserter, once it has inserted all full batches.
    pub(super) fn inserter(&mut self) -> Result<MutexGuard<'env, Inserter>, RdbErrorKind> {
        if self.filling.memory > self.size() {
            self.pass_on()?;
        }
        self.wait(0).map(|()| lock(&self.shared.inserter))
    }

    /// Where the value of the next key goes.
    #[inline]
    pub(super) fn room_for<'a>(
        &'a mut self,
        key: &'a [u8],
        properties: Properties,
    ) -> Result<Room<'a>, RdbErrorKind> {
        let (slot, memory, size) = (self.groups.slot(key), self.filling.memory, self.size());
        if memory > size || (memory > size / SORTED_PART && self.filling.ends_before(properties.db, slot)) {
            self.pass_on()?;
        }
        Ok(Room { batch: &mut self.filling, slot, key, properties })
    }

    /// Returns when all keys are in the keyspace.
    pub(super) fn finish(&mut self) -> Result<(), RdbErrorKind> {
        self.wait(0)?;
        self.shared.complete(self.submit())
    }

    /// After an error: a string before it that cannot be decompressed.
    pub(super) fn earlier_damage(&mut self) -> Option<RdbError> {
        let damage = |batch: &mut Batch| {
            batch.prepare();
            batch.damage
        };
        let full = self.shared.full.iter().filter_map(|batch| damage(&mut lock(batch)));
        full.chain(damage(&mut self.filling)).min().map(|offset| RdbError { offset, kind: NOT_LZF })
    }

    /// The memory at which a batch is full.
    #[inline]
    fn size(&self) -> usize {
        (self.memory / GROWTH_PART).max(SMALLEST).min(self.largest)
    }

    /// Waits until so many threads are left.
    fn wait(&mut self, left: usize) -> Result<(), RdbErrorKind> {
        while self.threads.len() > left
            && let Some(thread) = self.threads.pop_front()
        {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok(())
    }

    /// Puts the present batch among the full ones, and returns its number. The thread of the batch in its place must have ended.
    fn submit(&mut self) -> usize {
        self.memory += self.filling.memory;
        std::mem::swap(&mut *self.shared.batch(self.count), &mut self.filling);
        self.count += 1;
        self.count - 1
    }

    fn pass_on(&mut self) -> Result<(), RdbErrorKind> {
        // A batch with a huge value goes alone, so that few such values wait to be spilled.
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
