//! The memory budget for buffered requests and replies.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

/// The memory that the process needs without any traffic.
const BASELINE: usize = 16 << 20;

/// The minimum budget, however small the container.
const MINIMUM: usize = 2 << 20;

/// The container memory that each client needs. It is several times the cost of an idle connection, most of which is in
/// the kernel or in the TLS session.
const PER_CLIENT: usize = 16 << 10;
const PER_TLS_CLIENT: usize = 48 << 10;

/// The client limit in the smallest container.
const MIN_CLIENTS: usize = 128;

/// The container's memory limit, if it has one.
pub fn container_limit() -> Option<usize> {
    kv_cgroup::memory(Path::new("/")).and_then(|memory| usize::try_from(memory.limit).ok())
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
    /// The container's memory limit, or 0 if it has none.
    container: AtomicUsize,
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

    /// Sets the budget to `max_memory`, capped at 40 % of the container's limit after [`BASELINE`] is subtracted. The
    /// rest allows for connections, and for data being in memory twice while it is copied from one to another.
    pub fn resize(&self, max_memory: usize, container: Option<usize>) {
        let cap = container.map(|limit| (limit.saturating_sub(BASELINE) / 5 * 2).max(MINIMUM));
        self.limit.store(cap.map_or(max_memory, |cap| cap.min(max_memory)), Relaxed);
        self.container.store(container.unwrap_or(0), Relaxed);
    }

    /// Whether the container has a memory limit, which also applies to the kernel's socket queues.
    pub fn is_in_container(&self) -> bool {
        self.container.load(Relaxed) > 0
    }

    /// The number of clients that fit in the container.
    pub fn max_clients(&self, has_tls: bool) -> usize {
        let per_client = if has_tls { PER_TLS_CLIENT } else { PER_CLIENT };
        match self.container.load(Relaxed) {
            0 => usize::MAX,
            limit => (limit.saturating_sub(BASELINE) / per_client).max(MIN_CLIENTS),
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_follow_the_container() {
        let budget = Budget::new(0);
        for (container, megabytes, clients) in [
            (Some(16 << 20), 2, [128, 128]),
            (Some(64 << 20), 19, [3072, 1024]),
            (Some(1 << 30), 100, [64_512, 21_504]),
            (None, 100, [usize::MAX; 2]),
        ] {
            budget.resize(100 << 20, container);
            assert_eq!(budget.limit() >> 20, megabytes);
            assert_eq!([false, true].map(|has_tls| budget.max_clients(has_tls)), clients);
        }
    }
}
