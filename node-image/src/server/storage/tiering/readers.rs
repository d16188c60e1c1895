//! The threads that read values from the disk. One is added whenever all are busy.
//!
//! The reads of a tick go to a thread together. It announces all of them to the system before it waits for the first. So the disk works
//! on them side by side, and the thread is woken once rather than for each, which takes half the processor time.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use crate::keyspace::tier::{Fetch, Fetched};
use crate::server::Mailbox;

/// The most batches that are read at a time.
const THREADS: usize = 16;

/// The most reads of a batch, and their most bytes. A larger value is read alone, so that no other waits for it.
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
    /// The reads that no thread has yet.
    waiting: VecDeque<Fetch>,
    /// The bytes of those that have begun, and whose results were not taken yet.
    begun: usize,
}

impl Readers {
    pub(super) fn new(mailbox: Mailbox) -> Self {
        let shared = Arc::new(Shared { queues: Mutex::default(), has_work: Condvar::new(), mailbox });
        Self { shared, waiting: VecDeque::new(), begun: 0 }
    }

    /// Adds a read, for [`Readers::submit`].
    pub(super) fn add(&mut self, fetch: Fetch) {
        self.waiting.push_back(fetch);
    }

    /// Lets these reads begin before all others that wait.
    pub(super) fn prefer(&mut self, is_urgent: impl Fn(&Fetch) -> bool) {
        self.waiting.make_contiguous().sort_by_cached_key(|fetch| !is_urgent(fetch));
    }

    /// Begins reads in their order, until their results will take more than `memory`. The data thread is woken when there are results.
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

    /// If no thread can be started, the reads happen here.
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

    /// The results since the last call.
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
