//! Decides which site's copies to merge first. Does no I/O.
//!
//! A copy includes the dots of keys that its sender has evicted, but not their values, and those dots are
//! never requested from another site afterwards. Sites that may evict therefore go last.

use std::time::{Duration, Instant};

/// How long to wait for a failing site. After a network partition, sites do not all become reachable at the
/// same time.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum wait for any site. Its new writes may depend on the very writes that are missing.
const LONGEST: Duration = Duration::from_secs(300);

/// A peer site that is not known to evict.
#[derive(Clone, Copy, Debug)]
pub(super) struct Preferred {
    /// The time up to which the local site has all of this peer's writes.
    pub reached: Option<Instant>,
    pub fails: bool,
}

/// Whether a copy from a site that evicts keys may be merged to repair a gap detected at `since`.
pub(super) fn may_merge(preferred: &[Preferred], since: Instant, now: Instant) -> bool {
    preferred
        .iter()
        .all(|site| site.reached >= Some(since) || now >= since + if site.fails { TIMEOUT } else { LONGEST })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_waits_for_the_sites_that_keep_all_but_not_for_ever() {
        let [before, since, later] = [0, 1, 3].map(|times| Instant::now() + times * TIMEOUT);
        let may = |reached, fails, now| may_merge(&[Preferred { reached, fails }], since, now);
        assert!(may_merge(&[], since, since) && may(Some(since), false, since));
        assert!(!may(None, false, later) && !may(Some(before), false, later));
        assert!(may(None, false, since + LONGEST));
        assert!(!may(Some(before), true, since) && may(Some(before), true, later));
    }
}
