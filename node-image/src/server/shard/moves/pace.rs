//! Rate limiting for outgoing slot migrations.

use std::num::NonZeroU64;
use std::time::{Duration, Instant};

/// Maximum idle time that can be made up for by a later burst.
const BURST: Duration = Duration::from_millis(200);

/// Limits throughput to a number of bytes per second, averaged over [`BURST`].
#[derive(Debug)]
pub(super) struct Pace {
    /// Bytes per second; `None` for no limit.
    rate: Option<NonZeroU64>,
    /// The time at which the data sent so far falls within the allowed rate.
    even: Instant,
}

impl Pace {
    pub(super) fn new(rate: Option<NonZeroU64>, now: Instant) -> Self {
        Self { rate, even: now }
    }

    /// Whether more can be sent now.
    pub(super) fn lets(&self, now: Instant) -> bool {
        self.rate.is_none() || self.even <= now
    }

    /// Sets the rate. Changing it resets the accounting.
    pub(super) fn set(&mut self, rate: Option<NonZeroU64>, now: Instant) {
        if self.rate != rate {
            *self = Self::new(rate, now);
        }
    }

    /// Counts bytes that were sent.
    pub(super) fn sent(&mut self, bytes: usize, now: Instant) {
        let Some(rate) = self.rate else { return };
        let nanos = bytes as u128 * 1_000_000_000 / u128::from(rate.get());
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        self.even = self.even.max(earliest) + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn so_many_bytes_are_sent_in_a_second_and_no_more() {
        let begun = Instant::now();
        let mut pace = Pace::new(NonZeroU64::new(1_000_000), begun);
        let mut sent = 0;
        for millisecond in 0..10_000 {
            let now = begun + Duration::from_millis(millisecond);
            if pace.lets(now) {
                pace.sent(7000, now);
                sent += 7000;
            }
        }
        assert!((9_990_000..=10_210_000).contains(&sent), "{sent}");
    }

    #[test]
    fn a_large_value_is_waited_for_until_the_rate_changes() {
        let begun = Instant::now();
        let mut pace = Pace::new(NonZeroU64::new(1000), begun);
        pace.sent(1_000_000, begun);
        assert!(!pace.lets(begun + Duration::from_secs(900)));
        pace.set(None, begun);
        assert!(pace.lets(begun));
    }
}
