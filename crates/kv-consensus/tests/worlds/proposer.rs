//! Simulates nodes that run the planner themselves after losing contact with their master.

use kv_core::control::NodeState;
use kv_core::plan::{NodeObserved, Observed, Presence, ShardObserved, Site, Step, Template, plan_failover};
use kv_core::shard::ShardConfig;
use kv_core::spec::PlannerSpec;

use crate::world::{World, say};

impl World {
    pub fn propose(&mut self) {
        for i in 0..self.nodes.len() {
            let node = &self.nodes[i];
            let Some(epoch) = node.config.as_ref().filter(|_| node.acts(self.now)).map(|one| one.epoch)
            else {
                continue;
            };
            let patience = self.spec.failover.down_after_ms + 500 * (u64::from(node.ordinal) + 1);
            let silent = self.now - node.heard_master.max(node.master_answered);
            let alone = node.asked_to_lead(self.now) && node.asked_at.is_some_and(|at| self.now - at >= 1000);
            let shard = node.shard;
            let outdated = (0..self.nodes.len()).any(|j| {
                let newer = self.nodes[j].shard == shard && self.nodes[j].epoch() > epoch;
                newer && self.connected(i, j)
            });
            let node = &self.nodes[i];
            let due = outdated || node.state() != NodeState::Master && (silent >= patience || alone);
            if due && self.now >= node.propose_at {
                self.nodes[i].propose_at = self.now + patience;
                self.hold_election(i, silent);
            }
        }
    }

    fn hold_election(&mut self, i: usize, silent: u64) {
        let Some(config) = self.nodes[i].config.clone() else { return };
        for _ in 0..4 {
            let step = self.plan_at(i, &config, silent);
            if let Some(Step::Wait(reason)) = &step
                && reason.is_pressing()
            {
                self.replicate();
                self.acknowledge();
                continue;
            }
            let Some(step @ Step::Do(..)) = step else { return };
            say!(self, "{} {step:?}", self.nodes[i].name);
            self.execute(&step, Some(i));
        }
    }

    fn plan_at(&mut self, i: usize, config: &ShardConfig, silent_ms: u64) -> Option<Step> {
        let mut nodes = Vec::new();
        for member in config.voters() {
            let at = self.index(member.id).filter(|j| self.connected(i, *j));
            let report = at.map(|j| self.nodes[j].report(&self.uid, self.now));
            nodes.push(NodeObserved {
                name: member.name.clone(),
                ordinal: member.name.rsplit_once('-').expect("a name").1.parse().expect("an ordinal"),
                presence: Presence::Running,
                silent_ms: if report.is_some() { 0 } else { silent_ms },
                report,
                address: None,
                template: Template::Current,
                site: Site::default(),
            });
        }
        let spec = PlannerSpec {
            shards: config.shard + 1,
            replicas_per_shard: nodes.iter().map(|node| node.ordinal).max().unwrap_or(0),
            acknowledge: config.acknowledge,
            ..self.spec.clone()
        };
        let shard = ShardObserved {
            index: config.shard,
            workload_nodes: None,
            nodes,
            bound_ms: None,
            bound_to: None,
            witness: None,
            wish: None,
            forced: None,
            is_new: false,
            is_settling: false,
        };
        let observed = Observed { uid: self.uid.clone(), name: "a".into(), shards: vec![shard] };
        plan_failover(&spec, &observed, config.shard)
    }
}
