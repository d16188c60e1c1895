//! The memory budget for buffered requests and replies.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// The memory that the process needs without any traffic.
const BASELINE: usize = 16 << 20;

/// The minimum budget, however small the container.
const MINIMUM: usize = 2 << 20;

/// The memory budget: `maxMemory`, capped at 40 % of the container's limit after [`BASELINE`] is subtracted. The cap
/// allows for socket buffers, and for data being in memory twice while it is copied from one connection to another.
pub fn current(max_memory: usize) -> usize {
    let limit = kv_cgroup::memory(Path::new("/")).and_then(|memory| usize::try_from(memory.limit).ok());
    limit.map_or(max_memory, |limit| (limit.saturating_sub(BASELINE) / 5 * 2).max(MINIMUM).min(max_memory))
}

/// The error for data that can be neither streamed nor buffered.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "OOM the {what} needs at least {bytes} bytes, which do not fit in the free part of the proxy's memory budget of \
     {limit} bytes. Use less data at a time, or raise the proxy's memory limit and maxMemory"
)]
pub struct Shortfall {
    what: &'static str,
    bytes: usize,
    limit: usize,
}

/// The memory accounting of the whole process.
#[derive(Debug, Default)]
pub struct Budget {
    limit: AtomicUsize,
    /// The size of all clients' buffers, as last reported by the workers.
    buffered: AtomicUsize,
    /// The sum of all [`Reservation`]s.
    reserved: AtomicUsize,
    has_refused: AtomicBool,
}

/// Memory that is returned to the budget on drop.
#[derive(Debug)]
pub struct Reservation {
    budget: Arc<Budget>,
    bytes: usize,
}

impl Budget {
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit: limit.into(), ..Self::default() })
    }

    pub fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    pub fn set_limit(&self, limit: usize) {
        self.limit.store(limit, Relaxed);
    }

    pub fn buffered(&self) -> usize {
        self.buffered.load(Relaxed)
    }

    pub fn used(&self) -> usize {
        self.buffered() + self.reserved.load(Relaxed)
    }

    /// Records that one worker's buffers have changed from `old` to `new` bytes.
    pub fn report(&self, old: usize, new: usize) {
        self.buffered.fetch_add(new.wrapping_sub(old), Relaxed);
    }

    /// Whether `bytes` more bytes fit. An eighth of the budget is kept for short requests and replies.
    pub fn fits(&self, bytes: usize) -> bool {
        self.used().saturating_add(bytes) <= self.limit() / 8 * 7
    }

    pub fn reserve(self: &Arc<Self>, bytes: usize) -> Option<Reservation> {
        // Check again after counting, so that two threads cannot reserve the same free memory.
        self.fits(bytes).then(|| self.account_for(bytes)).filter(|_| self.fits(0))
    }

    /// Counts memory that is already allocated, even if it exceeds the budget.
    pub fn account_for(self: &Arc<Self>, bytes: usize) -> Reservation {
        self.reserved.fetch_add(bytes, Relaxed);
        Reservation { budget: Arc::clone(self), bytes }
    }

    /// Records that a request fails because its `what` needs `bytes` bytes.
    pub fn refuse(&self, what: &'static str, bytes: usize) -> Shortfall {
        self.has_refused.store(true, Relaxed);
        Shortfall { what, bytes, limit: self.limit() }
    }

    /// Whether clients' buffers take most of the budget, and a request has failed since they last did not.
    pub fn is_contended(&self) -> bool {
        let is_mostly_used = self.buffered() > self.limit() / 2;
        self.has_refused.fetch_and(is_mostly_used, Relaxed) && is_mostly_used
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.reserved.fetch_sub(self.bytes, Relaxed);
    }
}

/// Makes the allocator return large buffers to the kernel as soon as they are freed, and enlarge them without copying.
/// By default glibc keeps up to 64 MB of them for each thread, which the budget cannot account for.
pub fn configure_allocator() {
    #[cfg(target_env = "gnu")]
    {
        use std::ffi::c_int;

        const M_TRIM_THRESHOLD: c_int = -1;
        const M_MMAP_THRESHOLD: c_int = -3;

        #[expect(unsafe_code, reason = "declares a glibc function, which validates its arguments")]
        unsafe extern "C" {
            safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
        }
        mallopt(M_MMAP_THRESHOLD, 3 << 20);
        mallopt(M_TRIM_THRESHOLD, 8 << 20);
    }
}
