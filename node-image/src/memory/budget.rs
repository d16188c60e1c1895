//! Decides whether the container has enough free memory for a large reply or temporary allocation.
//!
//! Nothing is reserved. Commands run one at a time and use the memory as soon as it is granted, so the next
//! measurement includes it.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use kv_cgroup::Memory;
use kv_data::resp::Shortfall;
use kv_heap::HEAP;

use super::waste::reserve;

/// How long a reading of the cgroup files is used. In between, it is adjusted by the change in resident memory.
const READING_TTL: Duration = Duration::from_millis(100);

/// Resident memory is measured again after this many bytes were requested or allocated.
const MEASURE_EVERY: u64 = 256 << 10;

/// glibc maps larger blocks separately, and enlarges them without copying.
const LARGEST_COPY: usize = 32 << 20;

/// Requests up to this size are covered by the reserve, and are not checked.
pub(crate) const LARGE_REQUEST: usize = 512 << 10;

/// A cached measurement of the container's memory.
#[derive(Clone, Copy)]
struct Gauge {
    read_at: Instant,
    container: Option<Memory>,
    /// Free plus resident memory at `read_at`.
    capacity: u64,
    /// The value of `HEAP.grown()` at which the next measurement is due. Each memory request lowers this threshold.
    due: u64,
    /// The value of `HEAP.grown()` when freed pages were returned to the kernel, if that preceded this reading.
    purged: Option<u64>,
}

thread_local! {
    static GAUGE: Cell<Option<Gauge>> = const { Cell::new(None) };
}

impl Gauge {
    fn read() -> Self {
        let container = kv_cgroup::memory(Path::new("/"));
        let capacity = container.map_or(0, |memory| memory.free + super::resident().anonymous);
        Self { read_at: Instant::now(), container, capacity, due: 0, purged: None }
    }

    /// Returns the current memory measurement for a caller that is about to allocate `bytes`.
    fn current(now: Instant, bytes: u64) -> Self {
        let mut gauge =
            GAUGE.get().filter(|gauge| now < gauge.read_at + READING_TTL).unwrap_or_else(Self::read);
        if let Some(memory) = &mut gauge.container {
            if HEAP.grown().saturating_add(bytes) >= gauge.due {
                memory.free = gauge.capacity.saturating_sub(super::resident().anonymous);
                gauge.due = HEAP.grown() + MEASURE_EVERY;
            }
            gauge.due = gauge.due.saturating_sub(bytes);
        }
        GAUGE.set(Some(gauge));
        gauge
    }

    fn check(self, bytes: usize, held: usize, is_incoming: bool) -> Result<(), Shortfall> {
        let needed = held.saturating_add(bytes);
        match self.container.map(|memory| available(memory, if is_incoming { 0 } else { needed })) {
            Some(available) if available < bytes => Err(Shortfall { needed, available: held + available }),
            _ => Ok(()),
        }
    }
}

/// The free bytes that a request may use if it needs `total` bytes in all.
///
/// A large request may not use the memory reserve, because that triggers eviction of clients and keys. A medium-sized
/// request may use half of the reserve, so that a full cache can still be read.
fn available(memory: Memory, total: usize) -> usize {
    let reserve = reserve(memory.limit);
    let margin = if total as u64 <= reserve / 3 { reserve / 2 } else { reserve * 2 };
    usize::try_from(memory.free.saturating_sub(margin)).unwrap_or(usize::MAX)
}

/// The node's [`kv_data::resp::Budget`].
pub(crate) fn check(bytes: usize, held: usize) -> Result<(), Shortfall> {
    measure_and_check(bytes, held, false)
}

/// Like [`check`], but allows half of the reserve to be used regardless of the size. This is for incoming data,
/// which a full cache must accept and then make up for by evicting keys.
#[cold]
pub(crate) fn check_incoming(bytes: usize, held: usize) -> Result<(), Shortfall> {
    measure_and_check(bytes, held, true)
}

/// Checks a request against the available memory. Returns freed pages to the kernel before rejecting the request.
fn measure_and_check(bytes: usize, held: usize, is_incoming: bool) -> Result<(), Shortfall> {
    let mut gauge = Gauge::current(Instant::now(), bytes as u64);
    if gauge.check(bytes, held, is_incoming).is_err()
        && gauge.purged.is_none_or(|then| HEAP.grown() > then + MEASURE_EVERY)
    {
        super::give_back();
        gauge = Gauge { purged: Some(HEAP.grown()), ..Gauge::read() };
        GAUGE.set(Some(gauge));
    }
    gauge.check(bytes, held, is_incoming)
}

/// The budget inside a transaction or script. Replies that cannot be refused may follow and enlarge the output buffer,
/// so there must be memory left to copy it.
pub(crate) fn check_in_transaction(bytes: usize, held: usize) -> Result<(), Shortfall> {
    check(bytes.saturating_add(held.saturating_add(bytes).min(LARGEST_COPY)), held)
}

/// Whether to check a transaction or script whose commands grow from `before` to `after` bytes.
#[inline]
pub(crate) fn is_check_due(before: usize, after: usize) -> bool {
    before / LARGE_REQUEST != after / LARGE_REQUEST
}

/// Checks that an input buffer can receive `bytes` more.
pub(crate) fn check_input(buffer: &Vec<u8>, bytes: usize) -> Result<(), Shortfall> {
    let copied = if buffer.capacity() - buffer.len() < bytes { buffer.len().min(LARGEST_COPY) } else { 0 };
    check_incoming(bytes + copied, buffer.len())
}

/// Whether appending even an error reply to an output buffer could get the process OOM-killed.
pub(crate) fn is_critical(length: usize, capacity: usize) -> bool {
    const ERROR: usize = 1024;
    let bytes = if capacity - length < ERROR { length.min(LARGEST_COPY) } else { ERROR } as u64;
    let container = Gauge::current(Instant::now(), bytes).container;
    container.is_some_and(|memory| memory.free < bytes + reserve(memory.limit) / 2)
}

/// The bytes that a large request may use, or `None` without a container limit.
pub(crate) fn headroom(now: Instant) -> Option<usize> {
    Gauge::current(now, 0).container.map(|memory| available(memory, usize::MAX))
}

/// The container's memory limit in bytes.
pub(crate) fn container_limit() -> Option<usize> {
    usize::try_from(Gauge::current(Instant::now(), 0).container?.limit).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_moderate_requests_may_use_the_reserve() {
        let with_free = |megabytes: u64| Memory { limit: 256 << 20, free: megabytes << 20 };
        assert_eq!(available(with_free(100), 50 << 20), 84 << 20);
        assert_eq!(available(with_free(8), 50 << 20), 0);
        assert_eq!(available(with_free(8), 1 << 20), 4 << 20);
        assert_eq!(available(with_free(3), 1 << 20), 0);
    }
}
