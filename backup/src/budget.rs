//! Derives the sizes of all large buffers from the container's memory limit.

use std::cell::Cell;
use std::path::Path;
use std::sync::LazyLock;

use kv_data::resp::Shortfall;

use crate::error::{Error, Result};

const MB: usize = 1 << 20;

/// Buffers are sized for this limit if the container has none.
const DEFAULT_LIMIT: usize = 256 * MB;

thread_local! {
    /// The last refusal of [`Budget::check_allocation`]. A command's own error contains only text.
    static REFUSAL: Cell<Option<Error>> = const { Cell::new(None) };
}

/// The memory budget of this process. All sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    /// The container's memory limit.
    pub limit: Option<usize>,
}

impl Budget {
    pub(crate) fn of_container() -> Self {
        static LIMIT: LazyLock<Option<usize>> =
            LazyLock::new(|| kv_cgroup::memory(Path::new("/"))?.limit.try_into().ok());
        Self { limit: *LIMIT }
    }

    fn total(self) -> usize {
        self.limit.unwrap_or(DEFAULT_LIMIT)
    }

    /// The size of a snapshot part before compression.
    pub(crate) fn part(self) -> usize {
        (self.total() / 64).min(8 * MB)
    }

    /// How many snapshot parts may be filled or uploaded at a time, for all shards together.
    pub(crate) fn uploads(self) -> usize {
        (self.total() / (64 * MB)).clamp(4, 9)
    }

    /// How many snapshot parts are downloaded at a time.
    pub(crate) fn downloads(self) -> usize {
        (self.total() / (128 * MB)).clamp(1, 4)
    }

    /// How many segments are downloaded at a time, if they are small. Each request needs a connection with buffers.
    pub(crate) fn log_requests(self) -> usize {
        (self.batch() / (MB / 6)).max(1)
    }

    /// The maximum size of a pack of segments before compression.
    pub(crate) fn pack(self) -> usize {
        (self.total() / 64).min(4 * MB)
    }

    /// How much of the replication streams may wait for upload. Beyond that, the masters retain the streams.
    pub(crate) fn stream_buffer(self) -> usize {
        (self.limit.unwrap_or(usize::MAX) / 16).min(48 * MB)
    }

    /// The size at which a segment is uploaded.
    pub(crate) fn segment(self) -> usize {
        (self.stream_buffer() / 2).min(8 * MB)
    }

    /// Memory for work that can be divided, such as partitions and prefetched segments. It is capped because the
    /// estimated size of a partition is only accurate up to a few million keys.
    pub(crate) fn batch(self) -> usize {
        self.total().min(DEFAULT_LIMIT) / 4
    }

    /// Memory for the keys that are being replayed.
    pub(crate) fn keyspace(self) -> usize {
        self.total() / 4
    }

    /// Like [`Self::keyspace`], but larger if `pinned` bytes, which cannot be spilled to disk, require it.
    pub(crate) fn keyspace_for(self, pinned: usize) -> usize {
        pinned.saturating_add(pinned / 3).min(self.total() / 2).max(self.keyspace())
    }

    /// Fails if `needed` bytes of data that cannot be divided would exhaust the container's memory.
    pub(crate) fn check(self, needed: usize) -> Result<()> {
        match self.limit {
            Some(limit) if needed > limit / 4 * 3 => {
                Err(Error::OutOfMemory { needed: needed / 3 * 4, limit })
            }
            _ => Ok(()),
        }
    }

    /// Checks that a command may allocate `bytes` in addition to the process's current memory usage.
    pub(crate) fn check_allocation(self, bytes: usize) -> std::result::Result<(), Shortfall> {
        let Some(limit) = self.limit else { return Ok(()) };
        let usable = limit / 8 * 7;
        let mut used = resident_memory().unwrap_or(0);
        if used.saturating_add(bytes) > usable {
            release_free_memory();
            used = resident_memory().unwrap_or(0);
        }
        let total = used.saturating_add(bytes);
        if total <= usable {
            return Ok(());
        }
        REFUSAL.set(Some(Error::OutOfMemory { needed: total.saturating_add(total / 7), limit }));
        Err(Shortfall { needed: bytes, available: usable.saturating_sub(used) })
    }
}

/// Fails if [`Budget::check_allocation`] has refused an allocation on this thread since the last call.
pub(crate) fn take_refusal() -> Result<()> {
    REFUSAL.take().map_or(Ok(()), Err)
}

/// The anonymous resident memory of this process.
fn resident_memory() -> Option<usize> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    value.split_whitespace().next()?.parse::<usize>().ok()?.checked_mul(1024)
}

/// Makes glibc return large buffers to the kernel when they are freed, and share its free memory between threads. By
/// default, each thread retains memory that the budget cannot account for.
pub(crate) fn configure_allocator() {
    #[cfg(target_env = "gnu")]
    {
        glibc::mallopt(glibc::M_MMAP_THRESHOLD, 1 << 20);
        glibc::mallopt(glibc::M_TRIM_THRESHOLD, 4 << 20);
        glibc::mallopt(glibc::M_ARENA_MAX, 1);
    }
}

/// Returns the allocator's free memory to the kernel.
pub(crate) fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    glibc::malloc_trim(0);
}

#[cfg(target_env = "gnu")]
mod glibc {
    use std::ffi::c_int;

    pub(super) const M_TRIM_THRESHOLD: c_int = -1;
    pub(super) const M_MMAP_THRESHOLD: c_int = -3;
    pub(super) const M_ARENA_MAX: c_int = -8;

    #[expect(unsafe_code, reason = "declares glibc functions, which accept any arguments")]
    unsafe extern "C" {
        pub(super) safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
        pub(super) safe fn malloc_trim(pad: usize) -> c_int;
    }
}
