//! Paces the probes of shards whose clients are waiting, such as during the write pause of a switchover. A short wait is
//! polled continuously. Polling a long one in that way would take the CPU time that other clusters need to fail over.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Polling lengthens a wait by at most this fraction.
const FRACTION: u32 = 8;
const MAX_DELAY: Duration = Duration::from_millis(50);

/// The resolution of the runtime's timers.
const MIN_DELAY: Duration = Duration::from_millis(1);

/// When each shard's current wait began.
#[derive(Debug, Default)]
pub(super) struct FastPolls(BTreeMap<u16, Instant>);

impl FastPolls {
    /// Ends the waits of all other shards.
    pub fn retain(&mut self, is_waiting: impl Fn(u16) -> bool) {
        self.0.retain(|shard, _| is_waiting(*shard));
    }

    /// The delay before the next probes of a waiting shard, if any.
    pub fn delay(&mut self, shard: u16, now: Instant) -> Option<Duration> {
        let waited = now.saturating_duration_since(*self.0.entry(shard).or_insert(now));
        Some((waited / FRACTION).min(MAX_DELAY)).filter(|delay| *delay >= MIN_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_slows_down_during_a_wait_and_is_fast_again_in_the_next_one() {
        let (mut polls, began) = (FastPolls::default(), Instant::now());
        let at = |milliseconds| began + Duration::from_millis(milliseconds);
        let delays = [0, 4, 80, 5000].map(|milliseconds| polls.delay(0, at(milliseconds)));
        assert_eq!(delays, [None, None, Some(Duration::from_millis(10)), Some(MAX_DELAY)]);
        polls.retain(|_| false);
        assert_eq!(polls.delay(0, at(6000)), None);
    }
}
