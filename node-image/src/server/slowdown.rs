//! Throttles writes to a given rate by inserting short pauses.

use std::time::{Duration, Instant};

/// Burst allowance: writes may run this far ahead of the rate, so that light workloads never wait.
const BURST: Duration = Duration::from_millis(10);
/// Maximum pause that a single large write can cause.
const LONGEST: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct Slowdown {
    /// Bytes per second, or `None` for no limit.
    pub(super) rate: Option<u64>,
    offset: u64,
    /// The time at which the writes so far fall within the allowed rate.
    allowed_at: Option<Instant>,
    pub(super) holds_writes: bool,
}

impl Slowdown {
    /// Called every tick with the current replication offset.
    pub(super) fn note(&mut self, offset: u64, now: Instant) {
        let bytes = offset.saturating_sub(std::mem::replace(&mut self.offset, offset));
        self.allowed_at = self.rate.map(|rate| {
            let cost = Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / rate.max(1));
            (self.allowed_at.map_or(now, |at| at.max(now)) + cost.min(LONGEST)).min(now + LONGEST)
        });
        self.holds_writes = self.allowed_at.is_some_and(|at| at > now + BURST);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the bytes written in one second when `offered` bytes are offered every millisecond.
    fn written(rate: Option<u64>, offered: u64) -> u64 {
        let (mut slowdown, start) = (Slowdown { rate, ..Slowdown::default() }, Instant::now());
        (0..1000).fold(0, |offset, millis| {
            let offset = offset + if slowdown.holds_writes { 0 } else { offered };
            slowdown.note(offset, start + Duration::from_millis(millis));
            offset
        })
    }

    #[test]
    fn only_writes_beyond_the_rate_wait_and_none_for_long() {
        assert_eq!(written(None, 5000), 5_000_000);
        assert_eq!(written(Some(1_000_000), 900), 900_000);
        assert!((1_000_000..1_020_000).contains(&written(Some(1_000_000), 5000)));
        assert_eq!(written(Some(1_000_000), 1 << 40), 5 << 40);
    }
}
