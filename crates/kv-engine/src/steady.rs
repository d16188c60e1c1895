//! Implements `spec.rebalance.stabilizationWindow`, which delays scale-in in case the user or an autoscaler
//! scales back out.

use std::time::Duration;

use kv_plan::condition::{Condition, ConditionType};
use kv_plan::spec::PlannerSpec;
use tokio::time::Instant;

/// Computes the target shard count, taking the stabilization window into account.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScaleInStabilizer {
    /// The target shard count, or `None` before the first pass.
    target: Option<u16>,
    /// The latest `spec.shards`, and when it was last lowered.
    requested: (u16, Instant),
}

impl ScaleInStabilizer {
    /// `target` is the previous engine's target, if any. The window restarts, because its original start time
    /// is unknown.
    pub(super) fn new(target: Option<u16>, now: Instant) -> Self {
        Self { target, requested: (0, now) }
    }

    /// Records the current `spec.shards` and returns the target shard count.
    pub(super) fn observe(&mut self, shards: u16, window: Duration, now: Instant) -> u16 {
        if shards < self.requested.0 {
            self.requested.1 = now;
        }
        self.requested.0 = shards;
        let is_over = now.duration_since(self.requested.1) >= window;
        let target = self.target.filter(|target| *target > shards && !is_over).unwrap_or(shards);
        *self.target.insert(target)
    }
}

/// The condition that reports a delayed scale-in.
pub(super) fn waiting(requested: u16, spec: &PlannerSpec) -> Condition {
    let seconds = spec.rebalance.stabilization_ms / 1000;
    Condition {
        kind: ConditionType::Rebalancing,
        status: false,
        reason: "Stabilizing".to_owned(),
        message: format!(
            "scale-in from {} shards is delayed until spec.shards has been {requested} or lower for {seconds} \
             s (spec.rebalance.stabilizationWindow)",
            spec.shards
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(60);

    #[test]
    fn shards_stay_until_no_more_were_asked_for_during_the_window() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut steady = ScaleInStabilizer::new(None, start);
        let samples = [(3, 0), (5, 1), (3, 10), (4, 20), (3, 30), (3, 89), (3, 90), (2, 91), (2, 151)];
        let targets = samples.map(|(shards, seconds)| steady.observe(shards, WINDOW, at(seconds)));
        assert_eq!(targets, [3, 5, 5, 5, 5, 5, 3, 3, 2]);
        assert_eq!(steady.observe(1, Duration::ZERO, at(151)), 1);
    }

    #[test]
    fn another_engine_goes_on_with_what_was_begun() {
        let start = Instant::now();
        assert_eq!(ScaleInStabilizer::new(Some(3), start).observe(3, WINDOW, start), 3);
        let mut steady = ScaleInStabilizer::new(Some(5), start);
        assert_eq!(steady.observe(3, WINDOW, start), 5);
        assert_eq!(steady.observe(3, WINDOW, start + WINDOW), 3);
    }
}
