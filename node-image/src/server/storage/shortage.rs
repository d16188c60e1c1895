//! Detects when memory is too low to keep buffering data for replicas.

use std::time::{Duration, Instant};

use crate::memory;
use crate::server::Clock;
use crate::server::write_log::Log;

/// The low-memory threshold in free bytes. It is small because disconnecting a replica costs more than
/// buffering for it: the replica would need a full resync under write load.
const SPARE: u64 = 16 << 20;

/// The cached result of the last low-memory check.
#[derive(Debug, Default)]
pub(crate) struct Shortage {
    /// Free bytes at the last check.
    free: u64,
    /// The time and replication offset of the last check.
    seen: Option<(Instant, u64)>,
}

impl Shortage {
    /// How long a result is valid.
    const FOR: Duration = Duration::from_millis(100);

    /// The cached result expires once the bytes written reach `free / WRITTEN_PART`, or an eighth of [`SPARE`] if that
    /// is larger. During a snapshot, each write copies a page that is dozens of times larger than the write.
    const WRITTEN_PART: u64 = 128;

    fn holds(&self, now: Instant, offset: u64) -> bool {
        let max = (self.free / Self::WRITTEN_PART).max(SPARE / 8);
        self.seen.is_some_and(|(then, at)| now < then + Self::FOR && offset.saturating_sub(at) < max)
    }

    /// Whether memory is so low that everything non-essential should be freed.
    pub(in crate::server) fn is_low(&mut self, log: &Log, clock: Clock) -> bool {
        let (now, offset) = (clock.instant, log.offset());
        if !self.holds(now, offset) {
            let free = memory::free()
                .into_iter()
                .chain(memory::budget::free_for_buffers(now))
                .min()
                .unwrap_or(u64::MAX);
            *self = Shortage { free, seen: Some((now, offset)) };
        }
        self.free < SPARE
    }
}
