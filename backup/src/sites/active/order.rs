//! Which site's copies are merged first. Pure.
//!
//! A copy brings the dots of what its sender has evicted, and no values for them. No other site is asked for those afterwards. So sites
//! that may evict come last.

use std::time::{Duration, Instant};

/// For how long a site that fails is waited for. After a partition, not all are reached again at the same moment.
const PATIENCE: Duration = Duration::from_secs(30);

/// For how long any site is waited for. Its new writes may need the very ones that are missing.
const LONGEST: Duration = Duration::from_secs(300);

/// Another site, which is not known to evict.
#[derive(Clone, Copy, Debug)]
pub(super) struct Preferred {
    /// Up to when this site has all that it had.
    pub reached: Option<Instant>,
    pub fails: bool,
}

/// Whether a site that evicts may fill a gap that was noticed at `since`.
pub(super) fn may_merge(preferred: &[Preferred], since: Instant, now: Instant) -> bool {
    preferred
        .iter()
        .all(|site| site.reached >= Some(since) || now >= since + if site.fails { PATIENCE } else { LONGEST })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_waits_for_the_sites_that_keep_all_but_not_for_ever() {
        let [before, since, later] = [0, 1, 3].map(|times| Instant::now() + times * PATIENCE);
        let may = |reached, fails, now| may_merge(&[Preferred { reached, fails }], since, now);
        assert!(may_merge(&[], since, since) && may(Some(since), false, since));
        assert!(!may(None, false, later) && !may(Some(before), false, later));
        assert!(may(None, false, since + LONGEST));
        assert!(!may(Some(before), true, since) && may(Some(before), true, later));
    }
}
