//! The memory budget for buffered requests and replies.

use std::path::Path;

/// The memory that the process needs without any traffic.
const BASELINE: usize = 16 << 20;

/// The minimum budget, however small the container.
const MINIMUM: usize = 2 << 20;

/// The memory budget: `maxMemory`, capped at 40 % of the container's limit after [`BASELINE`] is subtracted. The cap
/// allows for a reply being in memory twice while it is copied from the node's connection to the client's.
pub fn current(max_memory: usize) -> usize {
    let limit = kv_cgroup::memory(Path::new("/")).and_then(|memory| usize::try_from(memory.limit).ok());
    limit.map_or(max_memory, |limit| (limit.saturating_sub(BASELINE) / 5 * 2).max(MINIMUM).min(max_memory))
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
