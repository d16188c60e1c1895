//! Keeps the Degraded condition from flapping. Brief interruptions are ignored, and a degraded shard stays
//! degraded until all of its nodes are back. A new engine resumes from the previous engine's status.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_api::KvClusterStatus;
use kv_plan::spec::PlannerSpec;
use kv_plan::{Departure, Memory, NodeHealth, Plan, Reason, ShardPlan, ShardStatus, Step};
use tokio::time::Instant;

/// How long a shard may be unhealthy before it is considered degraded. Serious problems count immediately.
const PASSING: Duration = Duration::from_secs(2);

/// Shard health carried over between reconciliation passes.
#[derive(Debug, Default)]
pub(super) struct Health {
    memory: Memory,
    /// When each unhealthy shard became unhealthy. `None` means that the shard is degraded until it fully
    /// recovers.
    lacking: BTreeMap<u16, Option<Instant>>,
}

impl Health {
    /// `before` is the status left by the cluster's previous engine, if any.
    pub fn of(before: Option<&KvClusterStatus>) -> Self {
        let Some(before) = before else { return Self::default() };
        let was_degraded =
            before.conditions.iter().any(|one| one.type_ == "Degraded" && one.status == "True");
        let founded = || before.shards.iter().filter(|shard| !shard.slots.is_empty());
        let lacked = |shard: &&ShardStatus| shard.nodes.iter().any(|node| node.state != NodeHealth::Ready);
        Self {
            memory: Memory { founded: founded().map(|shard| shard.index).collect(), ..Memory::default() },
            lacking: founded()
                .filter(|_| was_degraded)
                .filter(lacked)
                .map(|shard| (shard.index, None))
                .collect(),
        }
    }

    /// Returns the plan to compute conditions from. Recreated pods in a degraded shard get no startup
    /// allowance, so that recreating a pod does not look like a recovery.
    pub fn strict<'a>(&self, plan: &'a Plan) -> Cow<'a, Plan> {
        let is_excused = |shard: &ShardPlan| {
            shard.new_nodes > 0
                && self.memory.founded.contains(&shard.index)
                && self.lacking.get(&shard.index) == Some(&None)
        };
        let mut plan = Cow::Borrowed(plan);
        if plan.shards.iter().any(is_excused) {
            plan.to_mut()
                .shards
                .iter_mut()
                .filter(|shard| is_excused(shard))
                .for_each(|shard| shard.new_nodes = 0);
        }
        plan
    }

    /// Records a plan returned by [`Self::strict`], and returns the history needed to compute the conditions.
    pub fn note(&mut self, spec: &PlannerSpec, plan: &Plan, now: Instant) -> &Memory {
        // A shard that is removed and added again is treated as new.
        let there: BTreeSet<u16> = plan.shards.iter().map(|shard| shard.index).collect();
        self.memory.founded.retain(|index| there.contains(index));
        self.lacking.retain(|index, _| there.contains(index));
        self.memory.in_passing.clear();
        for shard in &plan.shards {
            let has_slots = shard.config.as_ref().map(|config| !config.slots.is_empty());
            match has_slots {
                // Time spent waiting for the first shard configuration does not count.
                Some(true) if self.memory.founded.insert(shard.index) => {
                    _ = self.lacking.remove(&shard.index)
                }
                Some(false) => _ = self.memory.founded.remove(&shard.index),
                _ => {}
            }
            if has_slots == Some(false) && starts(spec, shard) {
                self.memory.in_passing.insert(shard.index);
                self.lacking.remove(&shard.index);
            } else if shard.is_degraded(spec) {
                let since = self.lacking.entry(shard.index).or_insert(Some(now));
                if shard.is_alarming() || since.is_some_and(|since| now - since >= PASSING) {
                    *since = None;
                }
                self.memory.in_passing.extend(since.map(|_| shard.index));
            } else {
                self.lacking.remove(&shard.index);
            }
        }
        &self.memory
    }

    /// The next time at which an unhealthy shard becomes degraded.
    pub fn next_change(&self) -> Option<Instant> {
        self.lacking.values().flatten().map(|since| *since + PASSING).min()
    }
}

/// Whether a shard is unhealthy only because its nodes are stopping or starting, for example when a removed
/// shard is added again.
fn starts(spec: &PlannerSpec, shard: &ShardPlan) -> bool {
    let are_new = shard.ready_nodes + shard.new_nodes >= spec.nodes_per_shard();
    let stops =
        matches!(shard.step, Step::Wait(Reason::NoSuccessor { departure: Departure::Stopping { .. } }));
    stops || (!shard.serving && (are_new || matches!(shard.step, Step::Wait(Reason::WaitingForNodes { .. }))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_plan::plan_cluster;
    use kv_plan::{Action, Loss, Observed, Template};
    use kv_plan::{Diagnostics, assess};
    use kv_protocol::shard::ShardConfig;
    use kv_types::id::{ClusterUid, Epoch, NodeId};
    use kv_types::slot::SlotSet;
    use serde_json::json;

    fn shard_plan(serving: bool, step: Step) -> (PlannerSpec, Plan) {
        let spec = PlannerSpec { replicas_per_shard: 1, ..crate::testing::spec() };
        let observed = Observed { uid: ClusterUid("u".into()), name: "a".into(), shards: Vec::new() };
        let mut plan = plan_cluster(&spec, &observed);
        plan.shards[0].serving = serving;
        plan.shards[0].step = step;
        plan.shards[0].ready_nodes = if serving { spec.nodes_per_shard() } else { 0 };
        plan.shards[0].new_nodes = 0;
        (spec, plan)
    }

    /// A plan for a two-node shard with the given numbers of ready and new nodes. If `slots` is `None`, no
    /// node has reported a configuration.
    fn founded(slots: Option<SlotSet>, ready: u16, new: u16) -> Plan {
        let (_, mut plan) = shard_plan(ready > 0, Step::Wait(Reason::WaitingForNodes { nodes: Vec::new() }));
        let (uid, id) = (ClusterUid("u".into()), NodeId::from_bytes([1; 20]));
        plan.shards[0].config = slots.map(|slots| ShardConfig::new(uid, 0, Epoch(1), id, Vec::new(), slots));
        (plan.shards[0].ready_nodes, plan.shards[0].new_nodes) = (ready, new);
        plan
    }

    /// For each plan, whether the Degraded condition mentions the shard. The plans are 3 seconds apart.
    fn degraded<const N: usize>(mut health: Health, plans: [Plan; N]) -> [bool; N] {
        let (spec, _) = shard_plan(true, Step::Nothing);
        let observed = Observed { uid: ClusterUid("u".into()), name: "a".into(), shards: Vec::new() };
        let mut now = Instant::now();
        plans.map(|plan| {
            now += Duration::from_secs(3);
            let plan = health.strict(&plan);
            assess(&spec, &observed, &plan, health.note(&spec, &plan, now), &Diagnostics::default())
                .degraded
                .message
                .contains("shard 0: ")
        })
    }

    #[test]
    fn a_shard_stays_degraded_until_its_nodes_are_back() {
        let nodes = [(2, 0), (1, 1), (1, 0), (1, 0), (1, 1), (1, 0), (2, 0), (1, 1)];
        let plans = nodes.map(|(ready, new)| founded(Some(SlotSet::all()), ready, new));
        assert_eq!(degraded(Health::default(), plans), [false, false, false, true, true, true, false, false]);
    }

    #[test]
    fn a_long_start_and_the_return_of_a_shard_without_slots_are_no_faults() {
        let (all, none) = (|| Some(SlotSet::all()), || Some(SlotSet::default()));
        let start = [(None, 0, 2), (None, 0, 2), (all(), 0, 2), (all(), 1, 1), (all(), 1, 1), (all(), 2, 0)];
        let back =
            [(none(), 2, 0), (none(), 0, 0), (none(), 0, 0), (None, 0, 2), (None, 0, 2), (none(), 0, 2)];
        for plans in [start, back] {
            let plans = plans.map(|(slots, ready, new)| founded(slots, ready, new));
            assert_eq!(degraded(Health::default(), plans), [false; 6]);
        }
    }

    #[test]
    fn the_last_node_of_a_shard_may_stop_without_a_successor_if_it_has_no_slots() {
        for (slots, is_fault) in [(SlotSet::default(), false), (SlotSet::all(), true)] {
            let mut plan = founded(Some(slots), 1, 0);
            let departure = Departure::Stopping { master: "a-0-0".into() };
            plan.shards[0].step = Step::Wait(Reason::NoSuccessor { departure });
            assert_eq!(degraded(Health::default(), [plan]), [is_fault]);
        }
    }

    #[test]
    fn a_new_operator_does_not_call_a_degraded_shard_well() {
        let condition = json!({ "type": "Degraded", "status": "True", "reason": "R", "message": "m",
            "lastTransitionTime": "2026-01-01T00:00:00Z" });
        let shard =
            json!({ "index": 0, "slots": ["0-16383"], "nodes": [{ "name": "a-0-1", "state": "Down" }] });
        let before = serde_json::from_value(json!({ "conditions": [condition], "shards": [shard] })).unwrap();
        let plans =
            [founded(None, 0, 2), founded(Some(SlotSet::all()), 1, 1), founded(Some(SlotSet::all()), 2, 0)];
        assert_eq!(degraded(Health::of(Some(&before)), plans), [true, true, false]);
    }

    #[test]
    fn what_lasts_a_moment_is_passing_unless_it_alarms() {
        let start = Instant::now();
        let (spec, well) = shard_plan(true, Step::Nothing);
        let (_, waits) = shard_plan(false, Step::Wait(Reason::Settling));
        let loss = Loss::Exited { master: "a-0-0".into() };
        let elects = Step::Do(
            Action::Replace { node: "a-0-0".into(), template: Template::Stuck },
            Reason::Electing { loss, candidate: "a-0-1".into() },
        );
        let (_, elects) = shard_plan(false, elects);
        let mut health = Health::default();
        let mut passing = |plan: &Plan, after: u64| {
            !health.note(&spec, plan, start + Duration::from_millis(after)).in_passing.is_empty()
        };
        assert!(!passing(&well, 0));
        assert!(passing(&waits, 10) && passing(&waits, 2009));
        assert!(!passing(&waits, 2010), "it lasts");
        assert!(!passing(&well, 2020));
        assert!(passing(&waits, 2030), "counted anew");
        assert!(!passing(&elects, 2040), "alarming at once");
        assert!(!passing(&waits, 2050), "until it is well again");
        assert!(!passing(&well, 2060) && passing(&waits, 2070));
        assert_eq!(health.next_change(), Some(start + Duration::from_millis(2070) + PASSING));
    }
}
