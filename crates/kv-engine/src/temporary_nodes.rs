//! Gives up on the temporary node of a `Quorum` shard's rolling update if that node does not start.
//!
//! The missing pod blocks the update, slot migrations and, because it uses up the disruption budget, drains. Without it,
//! writes stop during each restart, but the update needs no spare capacity. A new operator starts the timeout again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_plan::spec::PlannerSpec;
use kv_plan::{NodeObserved, Observed, Problem, ShardObserved, Template};
use tokio::time::Instant;

use crate::provider::{CRASH_LOOP, IMAGE_NOT_PULLED, OOM_KILLED, SECRET_MISSING, TEMPORARY_NODE_REFUSED};

/// Long enough for a cluster autoscaler to add a host, and shorter than the drain timeouts of managed node upgrades.
const TIMEOUT: Duration = Duration::from_secs(300);

/// These pod problems would also hit a restarted replica, and then stop writes until a user corrects the spec.
const SPEC_FAILURES: [&str; 4] = [IMAGE_NOT_PULLED, CRASH_LOOP, OOM_KILLED, SECRET_MISSING];

/// The shards whose temporary node is not running.
#[derive(Debug, Default)]
pub(super) struct TemporaryNodes {
    missing_since: BTreeMap<u16, Instant>,
    skipped: BTreeSet<u16>,
}

impl TemporaryNodes {
    /// Sets `spec.without_temporary_node`. Returns the shards that were just added, each with the message for an event.
    /// `problems` are those of the provider.
    pub fn track(
        &mut self,
        spec: &mut PlannerSpec,
        observed: &Observed,
        problems: &[Problem],
        now: Instant,
    ) -> Vec<(u16, String)> {
        let is_spec_failing = problems.iter().any(|problem| SPEC_FAILURES.contains(&problem.reason.as_str()));
        let is_refused = problems.iter().any(|problem| problem.reason == TEMPORARY_NODE_REFUSED);
        let (before, mut events) = (std::mem::take(self), Vec::new());
        for shard in observed.shards.iter().filter(|shard| may_be_updating(spec, shard)) {
            let index = shard.index;
            if before.skipped.contains(&index) {
                self.skipped.insert(index);
            } else if awaits_node(spec, shard, is_refused) && !is_spec_failing {
                let since = before.missing_since.get(&index).copied().unwrap_or(now);
                if now < since + TIMEOUT {
                    self.missing_since.insert(index, since);
                } else {
                    self.skipped.insert(index);
                    events.push((
                        index,
                        message(&format!("{}-{index}-{}", observed.name, spec.nodes_per_shard())),
                    ));
                }
            }
        }
        spec.without_temporary_node.clone_from(&self.skipped);
        events
    }
}

fn message(node: &str) -> String {
    format!(
        "the temporary node {node} did not start within {} minutes, so the update continues without it, and writes stop \
         while each node restarts; to avoid this in future updates, keep capacity for one more pod per shard",
        TIMEOUT.as_secs() / 60
    )
}

/// Outdated nodes seem to be current while their workload is changing or being recreated.
fn may_be_updating(spec: &PlannerSpec, shard: &ShardObserved) -> bool {
    let is_outdated = |node: &NodeObserved| node.template != Template::Current;
    spec.quorum_needs_all_nodes()
        && (shard.is_settling || shard.workload_nodes.is_none() || shard.nodes.iter().any(is_outdated))
}

/// Whether an update waits for an unresponsive temporary node. A volume replacement never continues without that node.
fn awaits_node(spec: &PlannerSpec, shard: &ShardObserved, is_refused: bool) -> bool {
    let ordinal = spec.nodes_per_shard();
    let responds =
        |node: &NodeObserved| node.report.is_some() && node.silent_ms < spec.failover.down_after_ms;
    let replaces_volumes = spec.volumes.in_progress.contains(&shard.index)
        || shard.nodes.iter().any(|node| spec.volumes.outdated.contains(&node.name));
    (is_refused || shard.workload_nodes.is_some_and(|nodes| nodes > ordinal))
        && !shard.nodes.iter().any(|node| node.ordinal == ordinal && responds(node))
        && !replaces_volumes
}

#[cfg(test)]
mod tests {
    use kv_plan::{Action, Presence, Step, plan_cluster};

    use super::*;
    use crate::next_pass::tests::shard;

    /// An update of a shard with one replica, for which Kubernetes has not created the temporary node.
    struct Update {
        tracker: TemporaryNodes,
        spec: PlannerSpec,
        observed: Observed,
        problems: Vec<Problem>,
        start: Instant,
    }

    impl Update {
        fn new() -> Self {
            let manifest = "{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: a}, \
                            spec: {shards: 1, replicasPerShard: 1, replication: {acknowledge: {mode: Quorum}}}}";
            let (spec, mut observed) = (kv_api::read(manifest).unwrap().validate().unwrap(), shard(2, 0).1);
            for report in observed.shards[0].nodes.iter_mut().filter_map(|node| node.report.as_mut()) {
                report.config.as_mut().unwrap().acknowledge = spec.acknowledge;
            }
            let mut update = Self {
                tracker: TemporaryNodes::default(),
                spec,
                observed,
                problems: Vec::new(),
                start: Instant::now(),
            };
            update.set(3, Template::Outdated, false);
            update
        }

        fn set(&mut self, nodes: u16, template: Template, is_settling: bool) {
            let shard = &mut self.observed.shards[0];
            (shard.workload_nodes, shard.is_settling) = (Some(nodes), is_settling);
            shard.nodes.iter_mut().for_each(|node| node.template = template);
        }

        /// Runs a pass. Returns the number of events, the planned number of nodes, and whether a node restarts.
        fn pass(&mut self, second: u64) -> (usize, u16, bool) {
            let now = self.start + Duration::from_secs(second);
            let events = self.tracker.track(&mut self.spec, &self.observed, &self.problems, now);
            let plan = plan_cluster(&self.spec, &self.observed);
            let restarts = matches!(plan.shards[0].step, Step::Do(Action::Replace { .. }, _));
            (events.len(), plan.workloads[0].nodes, restarts)
        }

        /// Adds the temporary node, which has not joined the shard.
        fn add_node(&mut self, presence: Presence) {
            let mut node = shard(3, 0).1.shards.remove(0).nodes.remove(2);
            node.report.iter_mut().for_each(|report| report.config = None);
            node.report.take_if(|_| presence != Presence::Running);
            self.observed.shards[0].nodes.push(NodeObserved { presence, ..node });
        }
    }

    #[test]
    fn an_update_continues_without_a_temporary_node_that_does_not_start() {
        let mut update = Update::new();
        assert_eq!(update.pass(0), (0, 3, false));
        update.add_node(Presence::Starting);
        assert_eq!(update.pass(299), (0, 3, false));
        assert_eq!(update.pass(300), (1, 2, false));
        update.observed.shards[0].nodes.pop();
        update.set(2, Template::Current, true);
        assert_eq!(update.pass(301), (0, 2, false));
        update.set(2, Template::Outdated, false);
        assert_eq!(update.pass(302), (0, 2, true));

        update.set(2, Template::Current, false);
        assert_eq!(update.pass(400), (0, 2, false));
        update.set(2, Template::Outdated, false);
        assert_eq!(update.pass(1000), (0, 3, false), "the next update gets a temporary node again");
        update.set(3, Template::Outdated, false);
        assert_eq!(update.pass(1400), (0, 3, false), "the timeout starts when the workload has grown");
    }

    #[test]
    fn an_update_continues_without_a_temporary_node_that_a_quota_refuses() {
        let mut update = Update::new();
        update.set(2, Template::Outdated, false);
        update.problems.push(Problem { reason: TEMPORARY_NODE_REFUSED.into(), message: String::new() });
        assert_eq!(
            [0, 299, 300].map(|second| update.pass(second)),
            [(0, 3, false), (0, 3, false), (1, 2, true)]
        );
    }

    #[test]
    fn the_node_is_kept_if_it_runs_or_the_spec_is_broken_or_volumes_are_replaced() {
        let changes: [fn(&mut Update); 3] = [
            |update| update.add_node(Presence::Running),
            |update| {
                update.problems.push(Problem { reason: IMAGE_NOT_PULLED.into(), message: String::new() })
            },
            |update| _ = update.spec.volumes.outdated.insert("a-0-0".into()),
        ];
        for change in changes {
            let mut update = Update::new();
            change(&mut update);
            assert_eq!([0, 1000].map(|second| update.pass(second)), [(0, 3, false); 2]);
        }
    }
}
