//! Computes a client's outage from the times of its acknowledged writes.

use std::fmt;
use std::time::{Duration, Instant};

/// A longer gap between two acknowledged writes is an interruption.
const INTERRUPTION: Duration = Duration::from_millis(500);
/// A client has recovered if it has had no interruption for this long.
const STEADY: Duration = Duration::from_secs(5);

/// How long a client could not write. A client that has not recovered compares as worse than any that has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Outage {
    is_ongoing: bool,
    /// The sum of all interruptions, or the longest gap if there was none.
    duration: Duration,
}

impl Outage {
    /// The outage between `from` and `to`. `acknowledged` must be in chronological order.
    pub(super) fn between(from: Instant, to: Instant, acknowledged: impl Iterator<Item = Instant>) -> Self {
        let (mut previous, mut longest, mut total, mut is_ongoing) =
            (from, Duration::ZERO, Duration::ZERO, false);
        for at in acknowledged.filter(|at| (from..to).contains(at)).chain([to]) {
            let gap = at - std::mem::replace(&mut previous, at);
            longest = longest.max(gap);
            if gap > INTERRUPTION {
                total += gap;
                is_ongoing = to - at < STEADY;
            }
        }
        Self { is_ongoing, duration: total.max(longest) }
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}{:.1} s", if self.is_ongoing { "> " } else { "" }, self.duration.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The outage in 20 seconds with a write every 100 ms, except in the given ranges of milliseconds.
    fn outage(gaps: &[(u64, u64)]) -> String {
        let from = Instant::now();
        let times =
            (0..20_000).step_by(100).filter(|ms| !gaps.iter().any(|(start, end)| start < ms && ms < end));
        let acknowledged = times.map(|ms| from + Duration::from_millis(ms));
        Outage::between(from, from + Duration::from_secs(20), acknowledged).to_string()
    }

    #[test]
    fn interruptions_add_up_and_a_recent_one_means_no_recovery() {
        assert_eq!(outage(&[(1000, 1300), (2000, 2200)]), "0.3 s");
        assert_eq!(outage(&[(0, 4000), (5000, 5300), (8000, 9000)]), "5.0 s");
        assert_eq!(outage(&[(0, 4000), (17_000, 18_000)]), "> 5.0 s");
        assert_eq!(outage(&[(0, 30_000)]), "> 20.0 s");
    }
}
