//! Tracks how long shards have lacked a quorum. A forced failover (`spec.failover.onQuorumLoss`) applies only
//! to shards that have lacked one for some time, so that restarting nodes get a chance to return.

use std::collections::BTreeMap;
use std::time::Duration;

use kv_api::annotations::force::Force;
use kv_plan::{Plan, Reason, Step};
use kv_types::id::Epoch;
use tokio::time::Instant;

/// How long a shard must lack a quorum, with forced failover permitted, before a failover is forced.
const A_WHILE: Duration = Duration::from_secs(5);

/// Quorum loss state carried over between reconciliation passes.
#[derive(Debug, Default)]
pub struct Lost {
    /// For each shard without a quorum, when the quorum was lost and the shard's configuration epoch.
    since: BTreeMap<u16, (Instant, Epoch)>,
    /// When the unused permission to force a failover was first observed.
    granted: Option<Instant>,
}

impl Lost {
    /// Records a plan and returns the shards in which to force a failover now. Returns `None` if forced
    /// failover is not permitted or the waiting period has not elapsed.
    pub fn observe(&mut self, force: &Force, plan: &Plan, now: Instant) -> Option<BTreeMap<u16, Epoch>> {
        let lost = plan.shards.iter().filter(|shard| match &shard.step {
            Step::Wait(Reason::NoQuorum { .. } | Reason::NoCandidate { .. }) => true,
            // A shard with no slots and no quorum reports this reason while its pods are starting, which may
            // never finish.
            Step::Wait(Reason::WaitingForNodes { .. }) => {
                shard.config.as_ref().is_some_and(|config| config.slots.is_empty())
            }
            _ => false,
        });
        let lost: BTreeMap<_, _> =
            lost.filter_map(|shard| Some((shard.index, shard.config.as_ref()?.epoch))).collect();
        self.since.retain(|shard, (_, epoch)| lost.get(shard) == Some(epoch));
        for (shard, epoch) in lost {
            self.since.entry(shard).or_insert((now, epoch));
        }
        if *force != Force::Granted {
            self.granted = None;
            return None;
        }
        let long = |since: Instant| now.saturating_duration_since(since) >= A_WHILE;
        if !long(*self.granted.get_or_insert(now)) {
            return None;
        }
        let long_lost = self.since.iter().filter(|(_, (since, _))| long(*since));
        Some(long_lost.map(|(shard, (_, epoch))| (*shard, *epoch)).collect())
    }
}

/// Returns the shards whose forced failover has not produced a newer configuration yet, or `None` if that set
/// is unchanged.
///
/// The permission expires for the other shards. Otherwise a later operator that sees only a stale node could
/// force a failover to it.
pub(crate) fn still_lost(used: &BTreeMap<u16, Epoch>, plan: &Plan) -> Option<BTreeMap<u16, Epoch>> {
    let newest = |index: u16| plan.shards.iter().find(|shard| shard.index == index)?.config.as_ref();
    let is_lost =
        |(index, epoch): &(&u16, &Epoch)| newest(**index).is_none_or(|config| config.epoch <= **epoch);
    let left: BTreeMap<_, _> = used.iter().filter(is_lost).map(|(index, epoch)| (*index, *epoch)).collect();
    (left.len() < used.len()).then_some(left)
}

#[cfg(test)]
mod tests {
    use kv_plan::{Loss, ShardPlan};
    use kv_protocol::shard::{ClusterMap, ShardConfig};
    use kv_types::id::{ClusterUid, NodeId};
    use kv_types::slot::SlotSet;

    use super::*;

    fn plan(lost: &[(u16, u64)]) -> Plan {
        let shard = |&(index, epoch): &(u16, u64)| {
            let loss = Loss::Exited { master: "m".into() };
            let config = ShardConfig::new(
                ClusterUid("u".into()),
                index,
                Epoch(epoch),
                NodeId::from_bytes([0; 20]),
                Vec::new(),
                SlotSet::all(),
            );
            ShardPlan {
                index,
                step: Step::Wait(Reason::NoQuorum { loss, needed: 2, answering: 1, missing: Vec::new() }),
                config: Some(config),
                serving: false,
                durable: false,
                follows: false,
                needs_vote: false,
                ready_nodes: 1,
                wish: None,
                new_nodes: 0,
            }
        };
        let map = ClusterMap { uid: ClusterUid("u".into()), ..ClusterMap::default() };
        Plan { shards: lost.iter().map(shard).collect(), map, ..Plan::default() }
    }

    #[test]
    fn a_permission_ends_when_the_shard_goes_on() {
        let used = BTreeMap::from([(0, Epoch(1)), (1, Epoch(17))]);
        assert_eq!(still_lost(&used, &plan(&[(0, 1)])), None);
        assert_eq!(still_lost(&used, &plan(&[(0, 18), (1, 17)])), Some(BTreeMap::from([(1, Epoch(17))])));
    }

    #[test]
    fn a_permission_counts_for_shards_that_have_been_lost_for_a_while() {
        let (mut lost, begun) = (Lost::default(), Instant::now());
        let at = |seconds: u64| begun + Duration::from_secs(seconds);
        assert_eq!(lost.observe(&Force::Denied, &plan(&[(0, 1)]), at(0)), None);
        assert_eq!(lost.observe(&Force::Granted, &plan(&[(0, 1), (1, 1), (2, 1)]), at(100)), None);
        // Shard 1 has its quorum back, and will lose it again. Shard 2 has a newer config.
        assert_eq!(lost.observe(&Force::Granted, &plan(&[(0, 1), (2, 17)]), at(103)), None);
        let used = lost.observe(&Force::Granted, &plan(&[(0, 1), (1, 1), (2, 17)]), at(105));
        assert_eq!(used, Some(BTreeMap::from([(0, Epoch(1))])));
        assert_eq!(lost.observe(&Force::Used(BTreeMap::new()), &plan(&[(0, 1)]), at(200)), None);
        assert_eq!(lost.observe(&Force::Granted, &plan(&[(0, 1)]), at(201)), None, "another one counts anew");
    }
}
