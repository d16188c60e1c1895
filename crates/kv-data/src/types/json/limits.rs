//! Limits on documents and paths, and on the time and memory that one command may use.

use std::cell::{Cell, OnceCell, RefCell};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use super::error::{JsonError, Result};
use crate::command::Ctx;
use crate::resp::Meter;

/// Maximum number of nested arrays and objects.
pub(super) const MAX_DEPTH: usize = 128;
pub(super) const MAX_PATH_BYTES: usize = 64 << 10;
pub(super) const MAX_FILTER_DEPTH: usize = 32;

/// A node parses a document in one step when it loads or receives it, so this size bounds that pause.
const MAX_DOCUMENT_BYTES: usize = 64 << 20;

/// The work that any command may do. One unit is about the time to scan one byte.
const BASE_WORK: usize = 64 << 20;
/// The additional work for each byte of the documents that a command reads.
const WORK_PER_BYTE: usize = 64;
const MAX_WORK: usize = 1 << 30;
/// The work to visit a value, in addition to scanning it.
pub(super) const VISIT_WORK: usize = 16;

/// The work to match a regular expression against one string, which cannot be interrupted.
const MAX_MATCH_WORK: usize = 128 << 20;
/// The CPU time that a command may use for its work. The time per unit varies too much for the work limit alone to keep
/// a node responsive.
const MAX_TIME: Duration = Duration::from_secs(1);
/// The work between two readings of the clock. Most commands need less, and never read it.
const WORK_PER_CHECK: usize = 256 << 10;

/// The resources that one command has used. Replicated commands have no size, work or time limit, because the master
/// has already accepted them.
pub(super) struct Budget {
    max_bytes: usize,
    max_work: Cell<usize>,
    work: Cell<usize>,
    /// The work above which the limits are checked again.
    checkpoint: Cell<usize>,
    deadline: OnceCell<Duration>,
    memory: RefCell<Meter>,
}

impl Budget {
    pub(super) fn new(ctx: &Ctx<'_>) -> Self {
        let (max_bytes, max_work) = match ctx.settings.obeys {
            true => (usize::MAX, usize::MAX),
            false => (MAX_DOCUMENT_BYTES.min(ctx.settings.max_bulk), BASE_WORK),
        };
        Self {
            max_bytes,
            max_work: max_work.into(),
            work: 0.into(),
            checkpoint: WORK_PER_CHECK.into(),
            deadline: OnceCell::new(),
            memory: ctx.reply.meter().into(),
        }
    }

    /// Raises the work limit for a document of `bytes` bytes.
    pub(super) fn allow_document(&self, bytes: usize) {
        self.max_work.update(|max| max.saturating_add(bytes * WORK_PER_BYTE).min(MAX_WORK).max(max));
    }

    /// Records work. The next call to [`Self::spend`] enforces the limit.
    pub(super) fn record(&self, work: usize) {
        self.work.update(|done| done.saturating_add(work));
    }

    pub(super) fn spend(&self, work: usize) -> Result<()> {
        self.record(work);
        if self.work > self.checkpoint { self.check() } else { Ok(()) }
    }

    #[cold]
    fn check(&self) -> Result<()> {
        if !self.is_replicated() {
            let now = cpu_time();
            if self.work > self.max_work || now > *self.deadline.get_or_init(|| now + MAX_TIME) {
                return Err(JsonError::TooCostly);
            }
        }
        self.checkpoint.set(self.work.get().saturating_add(WORK_PER_CHECK).min(self.max_work.get()));
        Ok(())
    }

    fn is_replicated(&self) -> bool {
        self.max_work.get() == usize::MAX
    }

    /// Like [`Self::spend`], for matching a regular expression against one string.
    pub(super) fn spend_on_match(&self, work: usize) -> Result<()> {
        if work > MAX_MATCH_WORK && !self.is_replicated() {
            Err(JsonError::TooCostly)
        } else {
            self.spend(work)
        }
    }

    /// Checks that the node has memory for `bytes` more bytes.
    pub(super) fn allocate(&self, bytes: usize) -> Result<()> {
        Ok(self.memory.borrow_mut().add(bytes)?)
    }

    /// Like [`Self::allocate`], for memory that is freed again immediately.
    pub(super) fn ensure(&self, bytes: usize) -> Result<()> {
        Ok(self.memory.borrow().ensure(bytes)?)
    }

    /// Appends an item to a list whose length depends on the document.
    pub(super) fn push<T>(&self, list: &mut Vec<T>, item: T) -> Result<()> {
        /// Filters create and free many short lists, which must not add up.
        const SHORT: usize = 64;
        self.spend(VISIT_WORK)?;
        if list.len() >= SHORT {
            self.allocate(size_of::<T>())?;
        }
        list.push(item);
        Ok(())
    }

    pub(super) fn check_size(&self, bytes: usize) -> Result<()> {
        if bytes > self.max_bytes { Err(JsonError::TooLarge(self.max_bytes)) } else { Ok(()) }
    }
}

/// The CPU time of this thread. Unlike elapsed time, it does not make a request fail because the host is busy.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

pub(super) fn check_depth(depth: usize) -> Result<()> {
    if depth > MAX_DEPTH { Err(JsonError::TooDeep) } else { Ok(()) }
}
