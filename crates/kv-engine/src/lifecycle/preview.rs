//! Previews a cluster's plan without running an engine. It defers the same work as an engine would for
//! `spec.state`, `spec.updates` and lost volumes.

use jiff::Timestamp;
use kv_api::annotations::own_annotations;
use kv_api::archiving::Archiving;
use kv_api::lifecycle::Lifecycle;
use kv_api::{KvCluster, WantedState};
use kv_plan::spec::PlannerSpec;
use kv_plan::{GroupsPlan, Observed, Plan, Step, Template, Workload};

use super::hibernation::Progress;
use super::{PROXIES, defer, hold_moves, pause};
use crate::dialer::Dialer;
use crate::losses::Losses;
use crate::provider::Inventory;
use crate::{Identity, Prober, backup, capacity, groups, sight};

/// The information that an engine would get from its provider.
pub struct Provided<'a> {
    /// The KvCluster with its effective spec, annotations and status.
    pub object: &'a KvCluster,
    /// Nodes with a user-requested restart.
    pub restarts: Vec<String>,
    pub has_stopped_nodes: bool,
    pub has_outdated_proxies: bool,
}

/// What an engine would do next.
pub struct Preview {
    pub observed: Observed,
    pub plan: Plan,
    pub groups: GroupsPlan,
    /// What is deferred, and until when.
    pub waits: Vec<String>,
}

impl Preview {
    /// Probes every node and computes a plan from the reports. No node is modified.
    pub async fn of(
        dialer: Dialer,
        identity: &Identity,
        inventory: &Inventory,
        mut spec: PlannerSpec,
        provided: &Provided<'_>,
    ) -> Self {
        capacity::apply_storage(&mut spec, inventory);
        let prober = sight::probe_once(dialer, identity, inventory).await;
        let observed = sight::combine_reports(identity, inventory, &prober);
        Self::planned(spec, observed, &inventory.workloads, &prober, provided).await
    }

    pub(super) async fn planned(
        mut spec: PlannerSpec,
        mut observed: Observed,
        workloads: &[Workload],
        prober: &Prober,
        provided: &Provided<'_>,
    ) -> Self {
        let (lifecycle, object) = (Lifecycle::of(provided.object), provided.object);
        hold_moves(&mut spec, lifecycle.state);
        let is_requested = |node: &str| provided.restarts.iter().any(|name| name == node);
        for node in observed.shards.iter_mut().flat_map(|shard| &mut shard.nodes) {
            if node.template == Template::Current && is_requested(&node.name) {
                node.template = Template::Outdated;
            }
        }
        let mut facts = defer(&lifecycle, &mut observed, is_requested, Timestamp::now());
        if facts.windows.is_closed() && provided.has_outdated_proxies {
            facts.deferred.push(PROXIES.to_owned());
        }
        let annotations = own_annotations(&object.metadata);
        let steer = backup::preview(&mut spec, &Archiving::of(object), &annotations, &observed);
        let mut losses = Losses::of(object.status.as_ref(), &annotations);
        losses.has_hibernated |= provided.has_stopped_nodes;
        losses.observe(&spec, &annotations, &mut observed);
        let (mut plan, groups) = groups::preview(&spec, &observed, prober).await;
        losses.guard(&spec, &annotations, &observed, &mut plan);
        steer(&mut plan);
        match lifecycle.state {
            WantedState::Running => {}
            WantedState::Paused => facts.pause = Some(pause(&lifecycle, &observed, &plan, &facts.deferred)),
            WantedState::Hibernated => {
                plan.workloads = workloads.to_vec();
                plan.shards.iter_mut().for_each(|shard| shard.step = Step::Nothing);
                let runs = observed.shards.iter().any(|shard| !shard.nodes.is_empty());
                facts.hibernation = Some(if runs { Progress::Stopping } else { Progress::Stopped });
            }
        }
        let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
        let restore = |shard| {
            let command = format!("kubectl kv restore -n {namespace} {} --shard {shard}", observed.name);
            object.spec.backup.is_some().then_some(command)
        };
        let lost = losses.problems(restore, |shard, _| {
            format!("kubectl kv start-empty -n {namespace} {} --shard {shard}", observed.name)
        });
        let waits = lost.into_iter().map(|problem| problem.message).chain(facts.waits()).collect();
        Self { observed, plan, groups, waits }
    }
}
