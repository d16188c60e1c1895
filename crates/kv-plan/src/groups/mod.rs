//! Planning with key groups: the next step of a key group change, and the steps that must wait for it.
//!
//! [`protocol`](kv_types::key_groups::protocol) describes the stages of a change. Two rules constrain all other
//! steps: a node cannot join a shard until it has the cluster's groups, and slots are not rebalanced until all
//! nodes have the spec's groups.

mod change;
mod delay;
mod nodes;
mod rule;

use std::borrow::Cow;
use std::collections::BTreeMap;

use change::{Change, Next};
pub use delay::GroupsDelay;
use kv_types::capacity::MemoryReports;
use kv_types::id::NodeId;
use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::migration::Ownership;
use kv_types::key_groups::protocol::{Order, Report, Stage, State};
use kv_types::rebalance::SingleServerClients;
use nodes::Nodes;
pub use rule::resolve_key_groups;

use super::{Action, Observed, Plan, Problem, Reason, Step, plan_with_memory_reports};
use crate::spec::PlannerSpec;

/// Each node's latest reply to `KV GROUPS` since it started. `None` if its release does not support key
/// groups.
pub type GroupsAnswers = BTreeMap<NodeId, Option<Report>>;

/// The planned actions for key groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupsPlan {
    /// The `KV GROUPS` request to send to each node.
    pub orders: BTreeMap<NodeId, Order>,
    /// The cluster's newest state. `None` until a node with slots has reported its state.
    pub state: Option<State>,
    /// Why the spec's groups are not in effect. `None` if they are, or if this is unknown.
    pub delay: Option<GroupsDelay>,
    /// Whether the spec's groups have taken effect, have been rejected, or are waiting for a key migration.
    pub is_settled: bool,
    /// Whether slot migration is paused only because of key groups.
    holds_moves: bool,
}

/// Like [`plan_cluster`](super::plan_cluster), with the rules and steps of key groups, and the nodes'
/// memory reports. `old_proxies` names the proxies of release 0.2.0, which know only the list of groups.
#[must_use]
#[doc(hidden)]
pub fn plan_with_key_groups(
    spec: &PlannerSpec,
    observed: &Observed,
    answers: &GroupsAnswers,
    memory: &MemoryReports,
    old_proxies: &[String],
) -> (Plan, GroupsPlan) {
    let wanted = spec.key_groups.clone();
    let nodes = Nodes::of(observed, answers);
    let state = nodes.newest(|| first_state(spec, &wanted));
    let differs = state.as_ref().is_some_and(|state| state.groups != wanted);
    let is_under_way =
        state.as_ref().is_some_and(|state| state.stage != Stage::Open) || !nodes.regrouping().is_empty();
    let (target, goal) = state.as_ref().and_then(|state| end_of_migration(&state.groups, &wanted)).unzip();
    // Scaling in to a single shard is allowed, since keys cannot conflict there.
    let holds_moves = is_under_way || (differs && spec.shards > 1 && goal.is_none());
    let mut held = Cow::Borrowed(spec);
    if holds_moves || goal.is_some() {
        let rebalance = &mut held.to_mut().rebalance;
        rebalance.paused |= holds_moves;
        // Defer the check for cross-slot clients until the groups are in effect.
        rebalance.single_server_clients = SingleServerClients::Refuse;
    }
    let mut plan =
        plan_with_memory_reports(&held, &nodes.without_newcomers(state.as_ref()), memory, goal.as_ref());
    hold_imports(&mut plan, &nodes, state.as_ref());

    let next = match &state {
        Some(state) if state.version > 0 || differs => {
            Change { state, nodes: &nodes, plan: &plan, old_proxies, is_paused: spec.rebalance.paused }
                .next(target.as_ref().unwrap_or(&wanted))
        }
        _ => Next::default(),
    };
    let is_known = state.is_some() || wanted.is_empty();
    let groups = GroupsPlan {
        orders: nodes.orders(next.state.as_ref().or(state.as_ref()), &next.counts),
        state,
        is_settled: is_known && next.delay.as_ref().is_none_or(GroupsDelay::is_lasting),
        delay: next.delay,
        holds_moves: holds_moves && !spec.rebalance.paused,
    };
    (plan, groups)
}

/// The groups with which a running key migration ends, and the slot ownership that they need. A migration to
/// groups that are no longer wanted is undone.
fn end_of_migration(present: &KeyGroups, wanted: &KeyGroups) -> Option<(KeyGroups, Ownership)> {
    let migration = present.migration()?;
    Some(match present.migrating_to() == Some(wanted) {
        true => (wanted.clone(), migration.ownership_after()),
        false => (present.before_migration(), migration.ownership_before()),
    })
}

/// The initial state of a new cluster. A cluster that replicates from several source masters inherits their
/// key placement, so it starts without groups. They are added by a regular change, which checks the existing
/// keys.
fn first_state(spec: &PlannerSpec, wanted: &KeyGroups) -> State {
    let follows_cluster = spec.source.as_ref().is_some_and(|sources| sources.iter().count() > 1);
    match wanted.is_empty() || follows_cluster {
        true => State::default(),
        false => State::default().then(wanted.clone(), Stage::Open),
    }
}

/// Blocks new imports while any node's groups may differ from the cluster's. Until the groups are known, imports are
/// not cancelled either, because they may belong to a key migration.
fn hold_imports(plan: &mut Plan, nodes: &Nodes<'_>, state: Option<&State>) {
    for shard in &mut plan.shards {
        if matches!(&shard.step, Step::Do(Action::Import { slots, .. }, _) if !slots.is_empty() || state.is_none())
        {
            let nodes = nodes.lacking(state);
            if !nodes.is_empty() {
                shard.step = Step::Wait(Reason::WaitingForNodes { nodes });
            }
        }
    }
}

impl GroupsPlan {
    /// The problem that the user must fix before the spec's groups can take effect.
    #[must_use]
    pub fn problem(&self) -> Option<Problem> {
        let refusal = self.delay.as_ref().filter(|delay| delay.is_refusal())?;
        Some(Problem { reason: refusal.code().to_owned(), message: refusal.to_string() })
    }

    /// The user-facing code and message for a plan reason.
    #[must_use]
    pub fn word(&self, reason: &Reason) -> (&'static str, String) {
        match &self.delay {
            Some(delay) if self.holds_moves && *reason == Reason::RebalancingPaused => {
                (delay.code(), "slot migration is waiting for spec.keyGroups to take effect".to_owned())
            }
            _ => (reason.code(), reason.to_string()),
        }
    }
}
