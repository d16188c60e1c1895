//! Delays a failover if the master went down before this operator started.
//!
//! The master may have been shut down with writes that no replica has, while no operator was there to read its
//! [stop record](kv_protocol::stop). Its pod usually returns within seconds, and the election then sees its data.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_plan::spec::PlannerSpec;
use kv_plan::{Observed, Plan, Presence, Reason, Step};
use kv_protocol::opinion::Trouble;
use kv_types::policy::Acknowledge;
use tokio::time::Instant;

/// How long after its start an operator waits for such a master.
const WAIT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct UnseenStops {
    until: Instant,
    /// The shards whose master has responded to this operator.
    seen: BTreeSet<u16>,
}

impl UnseenStops {
    pub fn new(now: Instant) -> Self {
        Self { until: now + WAIT, seen: BTreeSet::new() }
    }

    /// Replaces the elections that must wait. A master whose host or process hangs is not restarting, and an
    /// election that has begun was started by someone who saw the master fail.
    pub fn delay_elections(
        &mut self,
        spec: &PlannerSpec,
        observed: &Observed,
        plan: &mut Plan,
        now: Instant,
    ) {
        if now >= self.until || !spec.durable {
            return;
        }
        for shard in &mut plan.shards {
            let nodes = observed.shards.iter().find(|seen| seen.index == shard.index);
            let Some((config, nodes)) = shard.config.as_ref().zip(nodes.map(|seen| &seen.nodes)) else {
                continue;
            };
            let Some(name) = config.member(config.master).map(|master| &master.name) else { continue };
            let master = nodes.iter().find(|node| node.name == *name);
            if master.is_some_and(|master| master.report.is_some()) {
                self.seen.insert(shard.index);
            }
            let hangs = master.is_some_and(|master| {
                matches!(master.presence, Presence::Running | Presence::Leaving)
                    && matches!(master.site.trouble, Some(Trouble::Unreachable | Trouble::Stuck))
            });
            let mut reports = nodes.iter().filter_map(|node| node.report.as_ref());
            let has_begun = reports.any(|report| report.promised > config.epoch);
            let is_known = self.seen.contains(&shard.index) || spec.stops.contains_key(&shard.index);
            let is_safe = matches!(config.acknowledge, Acknowledge::Quorum { .. }) || config.source.is_some();
            if matches!(shard.step, Step::Do(_, Reason::Electing { .. }))
                && !(hangs || has_begun || is_known || is_safe)
            {
                shard.step = Step::Wait(Reason::WaitingForMaster { master: name.clone() });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_plan::plan_cluster;

    use super::*;
    use crate::next_pass::tests::shard;

    /// Whether a replica is elected after this many seconds, in place of a master that has never responded.
    fn elects(stops: &mut UnseenStops, seconds: u64, presence: Presence, trouble: Option<Trouble>) -> bool {
        let (mut spec, mut observed) = shard(2, 0);
        spec.durable = true;
        let master = &mut observed.shards[0].nodes[0];
        (master.report, master.silent_ms, master.presence, master.site.trouble) =
            (None, 5000, presence, trouble);
        let mut plan = plan_cluster(&spec, &observed);
        let now = stops.until - WAIT + Duration::from_secs(seconds);
        stops.delay_elections(&spec, &observed, &mut plan, now);
        matches!(plan.shards[0].step, Step::Do(_, Reason::Electing { .. }))
    }

    #[test]
    fn a_new_operator_waits_only_for_a_master_that_is_restarting_and_not_for_long() {
        let stops = &mut UnseenStops::new(Instant::now());
        assert!(!elects(stops, 0, Presence::Starting, None));
        assert!(!elects(stops, 5, Presence::Running, Some(Trouble::Ended)));
        assert!(elects(stops, 5, Presence::Running, Some(Trouble::Unreachable)));
        assert!(elects(stops, 30, Presence::Starting, None));

        let (mut spec, observed) = shard(2, 0);
        spec.durable = true;
        stops.delay_elections(&spec, &observed, &mut plan_cluster(&spec, &observed), Instant::now());
        assert!(elects(stops, 5, Presence::Starting, None), "it has seen the master");
    }
}
