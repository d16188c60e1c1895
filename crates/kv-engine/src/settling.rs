//! Handles "settling" nodes, which have an external address that clients may not be able to reach yet.

use std::collections::BTreeSet;

use kv_plan::spec::PlannerSpec;
use kv_plan::{NodeObserved, Observed};
use kv_protocol::control::{LinkState, NodeState};

/// Makes the planner treat these nodes as newly started, so that they receive no slots and are promoted only
/// if the master must be replaced immediately. Unhealthy nodes are skipped, because the status would hide
/// their failure as part of startup. They are not eligible for slots or promotion anyway.
pub(super) fn hold_back(observed: &mut Observed, settling: &BTreeSet<String>, spec: &PlannerSpec) {
    let nodes = observed.shards.iter_mut().flat_map(|shard| &mut shard.nodes);
    for node in nodes.filter(|node| settling.contains(&node.name)) {
        node.site.renewed |= works(node, spec);
    }
}

fn works(node: &NodeObserved, spec: &PlannerSpec) -> bool {
    let Some(report) = &node.report else { return false };
    let streams = report.link.as_ref().is_some_and(|link| link.state == LinkState::Streaming);
    let has_role = report.state == NodeState::Master || (report.state == NodeState::Replica && streams);
    has_role && node.silent_ms < spec.failover.down_after_ms && report.disk_error.is_none()
}

#[cfg(test)]
mod tests {
    use kv_plan::plan_cluster;
    use kv_plan::{Presence, Reason, Step, Template};
    use kv_protocol::shard::{ExternalAddress, NodeAddress};

    use super::*;
    use crate::next_pass::tests::shard;

    /// A shard of two nodes with external addresses, whose replica is settling.
    fn planned(change: impl Fn(&mut [NodeObserved])) -> kv_plan::ShardPlan {
        let (spec, mut observed) = shard(2, 0);
        for node in &mut observed.shards[0].nodes {
            let host = format!("192.0.2.{}", node.ordinal + 1);
            let external = ExternalAddress { host, hostname: String::new(), port: 1, sentinel_port: 2 };
            let (ip, external) = (format!("10.0.0.{}", node.ordinal + 1), Some(Box::new(external)));
            node.address = Some(NodeAddress { ip, hostname: String::new(), port: 1, bus_port: 2, external });
        }
        change(&mut observed.shards[0].nodes);
        hold_back(&mut observed, &["a-0-1".to_owned()].into(), &spec);
        plan_cluster(&spec, &observed).shards.remove(0)
    }

    #[test]
    fn an_update_waits_for_a_settling_node_and_a_master_that_goes_does_not() {
        let update = planned(|nodes| nodes[0].template = Template::Outdated).step;
        assert!(matches!(update, Step::Wait(Reason::NotExposed { .. })), "{update:?}");
        let stop = planned(|nodes| nodes[0].presence = Presence::Leaving).step;
        assert!(matches!(stop, Step::Do(_, Reason::HandingOver { .. })), "{stop:?}");
    }

    #[test]
    fn the_fault_of_a_settling_node_is_not_taken_for_a_start() {
        let silent = planned(|nodes| nodes[1].silent_ms = 60_000);
        let unlinked = planned(|nodes| nodes[1].report.as_mut().unwrap().link = None);
        let full = planned(|nodes| nodes[1].report.as_mut().unwrap().disk_error = Some("no space".into()));
        let joining = planned(|nodes| nodes[1].report.as_mut().unwrap().state = NodeState::Joining);
        for shard in [silent, unlinked, full, joining] {
            assert_eq!((shard.ready_nodes, shard.new_nodes), (1, 0), "{:?}", shard.step);
        }
    }
}
