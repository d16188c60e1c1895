//! Whether memory is so short that nothing more should be kept for replicas.

use std::time::{Duration, Instant};

use crate::memory;
use crate::server::Server;

/// Memory is short if the system has fewer free bytes than this. The value is low, because closing a replica costs more
/// than buffering data for it: the replica then needs a snapshot while clients write.
const SPARE: u64 = 16 << 20;

/// The last result of the check for short memory.
#[derive(Debug, Default)]
pub(in crate::server) struct Shortage {
    /// The bytes that were free.
    free: u64,
    /// The time of the check, and the offset of the stream at that time.
    seen: Option<(Instant, u64)>,
}

impl Shortage {
    /// How long a result is valid.
    const FOR: Duration = Duration::from_millis(100);

    /// A result is valid until this part of the free memory was written, or an eighth of [`SPARE`]. During a snapshot a write copies a
    /// page, which has some dozen times its size.
    const WRITTEN_PART: u64 = 128;

    fn holds(&self, now: Instant, offset: u64) -> bool {
        let most = (self.free / Self::WRITTEN_PART).max(SPARE / 8);
        self.seen.is_some_and(|(then, at)| now < then + Self::FOR && offset.saturating_sub(at) < most)
    }
}

impl Server {
    /// Whether memory is so short that everything dispensable should be freed.
    pub(in crate::server) fn is_short_of_memory(&mut self) -> bool {
        let (now, offset) = (self.clock.instant, self.log.offset());
        if !self.storage.shortage.holds(now, offset) {
            let free = memory::free().unwrap_or(u64::MAX);
            self.storage.shortage = Shortage { free, seen: Some((now, offset)) };
        }
        self.storage.shortage.free < SPARE
    }
}
