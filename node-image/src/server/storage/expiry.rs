//! Active expiry.
//!
//! In each `hz` period, the scan for expired keys may use a share of CPU time set by `active-expire-effort`.
//! It runs in sub-millisecond slices, with an event loop iteration between them. It stops once only a small
//! fraction of the sampled keys have expired, which indicates that few are left.

use std::time::{Duration, Instant};

use crate::keyspace::ExpirySearch;
use crate::server::Server;

/// Maximum duration of a time slice.
const SLICE: Duration = Duration::from_micros(500);

/// Number of keys sampled between clock checks.
const STEP: usize = 100;

/// Active expiry state for the current period.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// Remaining time budget for this period.
    left: Duration,
    /// Whether the scan should continue.
    goes_on: bool,
    /// Active expiry is disabled by `DEBUG SET-ACTIVE-EXPIRE 0`.
    off: bool,
}

impl Pace {
    fn begin(&mut self, period: Duration, effort: u32) {
        // As in Redis: 25% of the period, plus up to 18% depending on the effort.
        self.left = period * (25 + 2 * effort.saturating_sub(1)) / 100;
        self.goes_on = true;
    }

    /// Whether another slice is due.
    fn is_due(&self) -> bool {
        self.goes_on && !self.left.is_zero() && !self.off
    }

    /// Runs one slice and returns its counts. The scan stops once at most `stale` percent of the sampled keys
    /// have expired.
    fn slice(
        &mut self,
        stale: usize,
        clock: impl Fn() -> Instant,
        mut step: impl FnMut() -> ExpirySearch,
    ) -> ExpirySearch {
        let began = clock();
        let mut found = ExpirySearch::default();
        while !found.round {
            found += step();
            if clock().saturating_duration_since(began) >= SLICE.min(self.left) {
                break;
            }
        }
        let few = found.expired * 100 <= found.looked_at * stale;
        self.goes_on = !few || (!found.round && found.looked_at == 0);
        self.left = self.left.saturating_sub(clock().saturating_duration_since(began));
        found
    }

    /// Enables or disables active expiry. When it is disabled, expired keys are only removed on access.
    pub(crate) fn set_enabled(&mut self, is_enabled: bool) {
        self.off = !is_enabled;
    }
}

impl Server {
    /// Begins a new period, and runs its first slice.
    pub(in crate::server) fn begin_expiry(&mut self) {
        let period = Duration::from_millis(1000 / self.tunables.hz.max(1));
        self.storage.expiry.begin(period, self.tunables.expire_effort);
        self.expire_slice();
        if !self.storage.expiry.off {
            self.expire_local_keys();
        }
    }

    /// Whether active expiry has more to do in this period.
    pub(in crate::server) fn is_expiring(&self) -> bool {
        let may_remove = || self.may_remove_keys() || (self.keyspace.is_active() && self.may_originate());
        self.storage.expiry.is_due() && may_remove() && !self.keyspace.tuning().imports
    }

    /// Runs one time slice of active expiry.
    pub(in crate::server) fn expire_slice(&mut self) {
        if !self.is_expiring() {
            return;
        }
        self.set_expiry_mode();
        let stale = 11_usize.saturating_sub(self.tunables.expire_effort as usize);
        let mut pace = std::mem::take(&mut self.storage.expiry);
        let (before, began) = (pace.left, Instant::now());
        let found = pace.slice(stale, Instant::now, || {
            if self.keyspace.is_active() {
                return self.expire_with_sites(STEP);
            }
            let mut found = self.keyspace.expire_cycle(self.clock.unix_ms, STEP);
            let fields = self.keyspace.expire_fields(self.clock.unix_ms, STEP);
            self.replicate_expired(None);
            let round = found.round && fields.round;
            found += fields;
            ExpirySearch { round, ..found }
        });
        self.counters.note_delay(&self.tunables, "expire-cycle", began.elapsed(), self.clock);
        let stats = &mut self.stats;
        stats.expiry_time += before - pace.left;
        stats.expiry_cut_short += u64::from(pace.goes_on && pace.left.is_zero());
        if found.looked_at > 0 {
            let percent = found.expired as f64 * 100.0 / found.looked_at as f64;
            stats.stale_percent += (percent - stats.stale_percent) / 20.0;
        }
        self.storage.expiry = pace;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const PERIOD: Duration = Duration::from_millis(100);

    /// Returns the slice durations for one period, where each scan step takes `step` and returns `found`.
    fn period(effort: u32, step: Duration, found: ExpirySearch) -> Vec<Duration> {
        let start = Instant::now();
        let now = Cell::new(start);
        let mut pace = Pace::default();
        pace.begin(PERIOD, effort);
        let mut slices = vec![];
        while pace.is_due() && slices.len() < 10_000 {
            let before = now.get();
            pace.slice(
                10,
                || now.get(),
                || {
                    now.set(now.get() + step);
                    found
                },
            );
            slices.push(now.get() - before);
        }
        slices
    }

    #[test]
    fn a_slice_ends_at_its_budget_and_a_period_at_its_share() {
        let many = ExpirySearch { looked_at: 100, expired: 100, round: false };
        for (effort, share) in [(1, 25), (10, 43)] {
            let slices = period(effort, Duration::from_micros(30), many);
            assert!(slices.iter().all(|slice| *slice < SLICE + Duration::from_micros(30)));
            let total: Duration = slices.iter().sum();
            let wanted = PERIOD * share / 100;
            assert!(total >= wanted && total < wanted + Duration::from_micros(30), "{total:?}");
        }
        // One long step uses up the budget for the whole period.
        assert_eq!(period(1, Duration::from_millis(60), many).len(), 1);
    }

    #[test]
    fn it_ends_early_where_little_is_expired() {
        let step = Duration::from_micros(30);
        let few = ExpirySearch { looked_at: 100, expired: 10, round: false };
        assert_eq!(period(1, step, few).len(), 1);
        let over = ExpirySearch { looked_at: 0, expired: 0, round: true };
        assert_eq!(period(1, step, over), [step]);
        let nothing_yet = ExpirySearch { round: false, ..over };
        assert!(period(1, step, nothing_yet).len() > 10, "it is to go on to where something is");
    }
}
