//! Stops a resync with the source of a migration if the data does not fit in this node's memory. Unlike a node's
//! master, a source can have any amount of data.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kv_heap::HEAP;

use crate::memory;

/// The problem that the node reports. The planner recognizes the advice, and lets the nodes restart for it. A restart can
/// discard the copy, so this may be reported only if the source was just seen to have the data.
pub(crate) const NO_SPACE: &str =
    "this node has no space for the source's data: raise the memory limit, and maxmemory if it is set";

/// The circumstances of an attempt to load a snapshot.
#[derive(Clone, Copy, Debug, Default)]
struct Attempt {
    /// `maxmemory` and the container's limit.
    limits: (Option<u64>, Option<u64>),
    /// The source's `used_memory`.
    source_bytes: u64,
    has_overflowed: bool,
}

impl Attempt {
    /// Whether this attempt would fail like `earlier`. A source's memory usage fluctuates, so it must fall noticeably.
    fn is_futile_after(&self, earlier: &Self) -> bool {
        earlier.has_overflowed
            && self.limits == earlier.limits
            && self.source_bytes >= earlier.source_bytes - earlier.source_bytes / 50
    }
}

/// The memory for a source's data. Clones share the record of the latest attempt.
#[derive(Clone, Debug, Default)]
pub(crate) struct Capacity {
    /// `None` with tiering, which moves the data to disk while it is loaded.
    maxmemory: Option<u64>,
    /// Whether the data that the node already has leaves no space for more.
    is_full: bool,
    latest: Arc<Mutex<Attempt>>,
}

impl Capacity {
    pub(crate) fn for_attempt(&self, maxmemory: Option<u64>, is_full: bool) -> Self {
        Self { maxmemory, is_full, ..self.clone() }
    }

    fn latest(&self) -> MutexGuard<'_, Attempt> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails if the node is full, or if the last snapshot did not fit and nothing has changed. This spares the source
    /// another snapshot.
    pub(super) fn begin(&self, source_bytes: u64) -> io::Result<()> {
        let limits = (self.maxmemory, memory::container_limit());
        let (attempt, mut latest) = (Attempt { limits, source_bytes, has_overflowed: false }, self.latest());
        if self.is_full || attempt.is_futile_after(&latest) {
            return Err(io::Error::other(NO_SPACE));
        }
        *latest = attempt;
        Ok(())
    }

    /// Fails if the snapshot that is being loaded does not fit. `baseline` is the size of the heap before its first key.
    pub(super) fn check(&self, baseline: u64) -> io::Result<()> {
        let Some(maxmemory) = self.maxmemory else { return Ok(()) };
        // The heap also contains the loader's buffers and the allocator's rounding, which `maxmemory` does not count.
        let limit = maxmemory.saturating_add(maxmemory / 16 + (2 << 20));
        let loaded = HEAP.allocated().saturating_sub(baseline);
        // Other threads are still decompressing and inserting batches, whose size grows with the data.
        let margin = (loaded / 10).min(48 << 20) + (4 << 20);
        let is_low = || memory::free_in_container().is_some_and(|free| free < margin);
        let is_low_after_purge = || {
            memory::give_back();
            is_low()
        };
        if (maxmemory > 0 && loaded > limit) || (is_low() && is_low_after_purge()) {
            self.latest().has_overflowed = true;
            return Err(io::Error::other(NO_SPACE));
        }
        Ok(())
    }
}
