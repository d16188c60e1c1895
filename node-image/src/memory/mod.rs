//! The memory of the process: how much it has and may still take, and returning what it does not use.

mod groups;
mod spare;
mod waste;

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::LazyLock;

use kv_heap::HEAP;
pub(crate) use spare::SpareBuffers;
pub(crate) use waste::{Reading, Waste};

/// The bytes that the process has from the system; 0 if the system does not say.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resident {
    pub(crate) all: u64,
    /// Without the pages of files, which the system can drop.
    pub(crate) anonymous: u64,
}

pub(crate) fn resident() -> Resident {
    /// It stays open, so that it can be read when clients have taken all descriptors.
    static STATM: LazyLock<Option<File>> = LazyLock::new(|| File::open("/proc/self/statm").ok());
    let mut text = [0; 128];
    let len = STATM.as_ref().and_then(|file| file.read_at(&mut text, 0).ok()).unwrap_or(0);
    let text = text.get(..len).and_then(|text| str::from_utf8(text).ok()).unwrap_or_default();
    let mut bytes =
        text.split(' ').skip(1).map(|pages| pages.parse().unwrap_or(0) * rustix::param::page_size() as u64);
    let (all, files) = (bytes.next().unwrap_or(0), bytes.next().unwrap_or(0));
    Resident { all, anonymous: all.saturating_sub(files) }
}

/// How many bytes the containers around the process leave to it. `None` if none has a limit.
pub(crate) fn free_in_container() -> Option<u64> {
    /// Version 1 of control groups writes "no limit" as a number near 2⁶³.
    const UNLIMITED: u64 = 1 << 60;
    groups::free(Path::new("/")).into_iter().filter(|free| *free < UNLIMITED).min()
}

/// How many bytes this process may still take before the system ends it. This considers the memory of the machine, and
/// the limits of all containers around the process. `None` if the system does not say.
#[must_use]
pub fn free() -> Option<u64> {
    machine(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default())
        .into_iter()
        .chain(free_in_container())
        .min()
}

/// The memory that the machine has available.
fn machine(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    line.split_ascii_whitespace().next()?.parse::<u64>().ok().map(|kilobytes| kilobytes * 1024)
}

/// Returns freed memory to the system. This takes some time, and other threads have to wait for parts of it.
pub fn give_back() {
    HEAP.purge().for_each(drop);
    trim();
}

/// Returns the free pages of the system's allocator, which has the largest blocks.
pub(crate) fn trim() {
    #[cfg(target_env = "gnu")]
    malloc_trim(0);
}

#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "a promise that its signature is this one, and that any number will do")]
unsafe extern "C" {
    /// A function of glibc. It returns all free pages, and keeps `pad` bytes at the end of the heap.
    safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
}

/// Detects that much memory was freed, but is still held by the process. Nodes no longer use it; it stays for programs
/// that do.
#[derive(Debug)]
pub struct Slack {
    /// The unused memory at the last check, or less if it has become less since. This part cannot be returned.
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
