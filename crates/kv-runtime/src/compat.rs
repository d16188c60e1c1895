//! Released public items that the node no longer uses.

use std::io;

use crate::log::{Sink, start};

/// Number of file descriptors per client.
#[deprecated(note = "a client uses one file descriptor, with or without TLS")]
pub const FILES_PER_CLIENT: usize = 1;

/// Starts logging to a file, or to standard output if the path is empty. Call this once, instead of
/// [`start`].
///
/// # Errors
/// Fails if the file cannot be opened.
#[deprecated(note = "use `start` with `Sink::open`")]
pub fn open(file: &std::path::Path) -> io::Result<()> {
    start(Sink::open(file)?)
}

/// Detects when a lot of freed memory is still resident.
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
    /// The minimum number of bytes worth returning to the OS.
    const MUCH: u64 = 32 << 20;

    /// Whether memory should be returned to the OS, given the process's `resident` and `used` bytes.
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
}
