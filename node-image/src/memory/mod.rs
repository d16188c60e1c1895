//! Process memory: measures usage and headroom, and releases unused memory to the OS.

pub(crate) mod budget;
mod spare;
mod waste;

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::LazyLock;

use kv_heap::HEAP;
pub(crate) use spare::SpareBuffers;
pub(crate) use waste::{Reading, Waste};

/// Resident memory in bytes, or 0 if the OS does not report it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resident {
    pub(crate) all: u64,
    /// Excludes file-backed pages, which the kernel can reclaim.
    pub(crate) anonymous: u64,
}

pub(crate) fn resident() -> Resident {
    /// Kept open so that it remains readable when clients have exhausted the file descriptors.
    static STATM: LazyLock<Option<File>> = LazyLock::new(|| File::open("/proc/self/statm").ok());
    let mut text = [0; 128];
    let len = STATM.as_ref().and_then(|file| file.read_at(&mut text, 0).ok()).unwrap_or(0);
    let text = text.get(..len).and_then(|text| str::from_utf8(text).ok()).unwrap_or_default();
    let mut bytes =
        text.split(' ').skip(1).map(|pages| pages.parse().unwrap_or(0) * rustix::param::page_size() as u64);
    let (all, files) = (bytes.next().unwrap_or(0), bytes.next().unwrap_or(0));
    Resident { all, anonymous: all.saturating_sub(files) }
}

/// Free bytes under the process's cgroup limits, or `None` if there is no limit.
pub(crate) fn free_in_container() -> Option<u64> {
    kv_cgroup::memory(Path::new("/")).map(|memory| memory.free)
}

/// How many more bytes the process can use before it is OOM-killed, considering both host memory and all
/// cgroup limits. Returns `None` if the OS does not report this.
#[must_use]
pub fn free() -> Option<u64> {
    machine(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default())
        .into_iter()
        .chain(free_in_container())
        .min()
}

/// The host's available memory.
fn machine(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    line.split_ascii_whitespace().next()?.parse::<u64>().ok().map(|kilobytes| kilobytes * 1024)
}

/// Releases freed memory to the OS. This is slow, and blocks other threads for part of the time.
pub fn give_back() {
    HEAP.purge().for_each(drop);
    trim();
}

/// Releases the free pages of the system allocator, which serves the largest allocations.
pub(crate) fn trim() {
    #[cfg(target_env = "gnu")]
    malloc_trim(0);
}

#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "the signature matches glibc's, and any argument is valid")]
unsafe extern "C" {
    /// Releases all of glibc's free pages, except for `pad` bytes at the top of the heap.
    safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
}

/// Detects when a lot of freed memory is still resident. The node no longer uses this type; it is kept for
/// API compatibility.
#[derive(Debug)]
pub struct Slack {
    /// The low-water mark of unused memory since the last release. This much is assumed to be unreclaimable.
    least: u64,
}

impl Default for Slack {
    fn default() -> Self {
        Self { least: u64::MAX }
    }
}

impl Slack {
    /// The smallest amount that is worth returning.
    const MUCH: u64 = 32 << 20;

    /// Whether memory should be returned. The process holds `resident` bytes, and uses `used` of them.
    pub fn is_due(&mut self, resident: u64, used: u64) -> bool {
        let present = resident.saturating_sub(used);
        self.least = self.least.min(present);
        let due = present - self.least > Self::MUCH.max(used / 8);
        if due {
            self.least = present;
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_given_back_when_much_was_freed_and_not_again_and_again() {
        const MB: u64 = 1 << 20;
        let mut slack = Slack::default();
        let mut is_due = |resident: u64, used: u64| slack.is_due(resident * MB, used * MB);
        assert!(!is_due(1020, 1000), "nothing was freed");
        assert!(!is_due(1020, 900), "little was");
        assert!(is_due(1020, 800));
        assert!(!is_due(1020, 800), "none of it could be had");
        assert!(!is_due(850, 800));
        assert!(is_due(850, 600), "the next time it counts from there on");
        assert!(!is_due(2000, 2000));
    }

    #[test]
    fn the_machine_has_memory_left() {
        assert!(free().is_some_and(|free| free > 0));
        assert_eq!(machine("MemTotal: 8 kB\nMemAvailable:   4 kB\n"), Some(4096));
        assert_eq!(machine("MemTotal: 8 kB\n"), None);
    }
}
