//! The thread pool that reads cold values. It grows whenever all threads are busy.
//!
//! The reads from one tick are passed to a thread as a batch. The thread issues readahead hints for all of
//! them before blocking on the first, so the disk serves them in parallel. The thread is also woken once per
//! batch rather than once per read, which halves the CPU time.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use crate::keyspace::tier::{Fetch, Fetched};
use crate::server::Mailbox;

/// Maximum number of batches read concurrently.
const THREADS: usize = 16;

/// Maximum number of reads and bytes per batch. A larger value is read on its own, so that it does not delay
/// others.
const BATCH: usize = 32;
const BATCH_BYTES: usize = 256 * 1024;

#[derive(Default)]
struct Queues {
    due: VecDeque<Vec<Fetch>>,
    done: Vec<Fetched>,
    threads: usize,
    idle: usize,
    is_closed: bool,
}

struct Shared {
    queues: Mutex<Queues>,
    has_work: Condvar,
    mailbox: Mailbox,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn work(&self) {
        let mut queues = self.lock();
        while !queues.is_closed {
            let Some(batch) = queues.due.pop_front() else {
                queues.idle += 1;
                queues = self.has_work.wait(queues).unwrap_or_else(PoisonError::into_inner);
                queues.idle -= 1;
                continue;
            };
            drop(queues);
            if batch.len() > 1 {
                batch.iter().for_each(Fetch::announce);
            }
            let fetched: Vec<_> = batch.into_iter().map(Fetch::run).collect();
            queues = self.lock();
            let is_first = queues.done.is_empty();
            queues.done.extend(fetched);
            if is_first {
                drop(queues);
                self.mailbox.wake();
                queues = self.lock();
            }
        }
    }
}

pub(super) struct Readers {
    shared: Arc<Shared>,
    /// Reads not yet submitted to a thread.
    waiting: VecDeque<Fetch>,
    /// Total size of the submitted reads whose results have not been collected yet.
    begun: usize,
}

impl Readers {
    pub(super) fn new(mailbox: Mailbox) -> Self {
        let shared = Arc::new(Shared { queues: Mutex::default(), has_work: Condvar::new(), mailbox });
        Self { shared, waiting: VecDeque::new(), begun: 0 }
    }

    /// Queues a read for [`Readers::submit`].
    pub(super) fn add(&mut self, fetch: Fetch) {
        self.waiting.push_back(fetch);
    }

    /// Moves the matching reads to the front of the queue.
    pub(super) fn prefer(&mut self, is_urgent: impl Fn(&Fetch) -> bool) {
        self.waiting.make_contiguous().sort_by_cached_key(|fetch| !is_urgent(fetch));
    }

    /// Submits reads in order until their results would exceed `memory` bytes. The data thread is woken when
    /// results are ready.
    pub(super) fn submit(&mut self, memory: usize) {
        while !self.waiting.is_empty() && self.begun <= memory {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while let Some(fetch) = self.waiting.pop_front_if(|next| {
                batch.is_empty() || (batch.len() < BATCH && bytes + next.locator().size() <= BATCH_BYTES)
            }) {
                bytes += fetch.locator().size();
                batch.push(fetch);
            }
            self.begun += bytes;
            self.pass_on(batch);
        }
    }

    /// Hands a batch to the pool, or reads it inline if no thread can be spawned.
    fn pass_on(&self, batch: Vec<Fetch>) {
        let mut queues = self.shared.lock();
        if queues.due.len() >= queues.idle && queues.threads < THREADS {
            let shared = Arc::clone(&self.shared);
            let thread = std::thread::Builder::new().name("kv-read".into()).spawn(move || shared.work());
            queues.threads += usize::from(thread.is_ok());
        }
        if queues.threads == 0 {
            queues.done.extend(batch.into_iter().map(Fetch::run));
            return self.shared.mailbox.wake();
        }
        queues.due.push_back(batch);
        let is_idle = queues.idle > 0;
        drop(queues);
        if is_idle {
            self.shared.has_work.notify_one();
        }
    }

    /// Takes the results completed since the last call.
    pub(super) fn take(&mut self) -> Vec<Fetched> {
        let done = std::mem::take(&mut self.shared.lock().done);
        self.begun -= done.iter().map(|fetched| fetched.locator().size()).sum::<usize>();
        done
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        self.shared.has_work.notify_all();
    }
}
