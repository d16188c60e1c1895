//! The plan of a cluster that may have key groups: the next step of a change of groups, and what has to wait for it.
//!
//! [`protocol`](crate::key_groups::protocol) has the stages of a change. Two rules surround the other steps: no node joins a
//! shard before it has the groups of the cluster, and no slot moves before all nodes have those of the spec.

mod change;
mod delay;
mod nodes;

use std::borrow::Cow;
use std::collections::BTreeMap;

pub use delay::GroupsDelay;

use super::{Action, ClusterStatus, ConditionKind, Observed, Plan, Problem, Reason, Step, plan};
use crate::id::NodeId;
use crate::key_groups::KeyGroups;
use crate::key_groups::protocol::{Order, Report, Stage, State};
use crate::rebalance::SingleServerClients;
use crate::spec::ClusterSpec;
use change::Next;
use nodes::Nodes;

/// What the nodes have answered to `KV GROUPS` since they last started; `None` for a node of a release without key groups.
pub type GroupsAnswers = BTreeMap<NodeId, Option<Report>>;

/// What is to be done about key groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupsPlan {
    /// What to send to which node.
    pub orders: BTreeMap<NodeId, Order>,
    /// The newest state of the cluster; `None` until a node with slots has told its own.
    pub state: Option<State>,
    /// Why the groups of the spec are not in force; `None` if they are, or if that is not known.
    pub delay: Option<GroupsDelay>,
    /// Whether the groups of the spec are in force, or refused.
    pub is_settled: bool,
    /// Whether slots stay only because of the groups.
    holds_moves: bool,
}

/// Like [`plan`], with the rules and steps of key groups.
#[must_use]
pub fn plan_with_groups(
    spec: &ClusterSpec,
    observed: &Observed,
    answers: &GroupsAnswers,
) -> (Plan, GroupsPlan) {
    let wanted = KeyGroups::of(spec);
    let nodes = Nodes::of(observed, answers);
    let state = nodes.newest(|| first_state(spec, &wanted));
    let differs = state.as_ref().is_some_and(|state| state.groups != wanted);
    let is_under_way =
        state.as_ref().is_some_and(|state| state.stage != Stage::Open) || !nodes.regrouping().is_empty();
    // Slots may come together on one shard, since no key is in the way there.
    let holds_moves = is_under_way || (differs && spec.shards > 1);
    let mut held = Cow::Borrowed(spec);
    if holds_moves {
        let rebalance = &mut held.to_mut().rebalance;
        // What clients combine is judged when the groups are in force.
        (rebalance.paused, rebalance.single_server_clients) = (true, SingleServerClients::Refuse);
    }
    let mut plan = plan(&held, &nodes.without_newcomers(state.as_ref()));
    hold_imports(&mut plan, &nodes, state.as_ref());

    let next = match &state {
        Some(state) if state.version > 0 || differs => change::next(state, &wanted, &nodes, &plan),
        _ => Next::default(),
    };
    let is_known = state.is_some() || wanted.is_empty();
    let groups = GroupsPlan {
        orders: nodes.orders(next.state.as_ref().or(state.as_ref()), &next.counts),
        state,
        is_settled: is_known && next.delay.as_ref().is_none_or(GroupsDelay::is_refusal),
        delay: next.delay,
        holds_moves: holds_moves && !spec.rebalance.paused,
    };
    (plan, groups)
}

/// The state of a new cluster. One that follows several masters has their keys where they have them, and so begins without
/// groups: it gets them by a change, which checks these keys.
fn first_state(spec: &ClusterSpec, wanted: &KeyGroups) -> State {
    let follows_cluster = spec.source.as_ref().is_some_and(|sources| sources.iter().count() > 1);
    match wanted.is_empty() || follows_cluster {
        true => State::default(),
        false => State::default().then(wanted.clone(), Stage::Open),
    }
}

/// Begins no import while a node may have other groups than the cluster.
fn hold_imports(plan: &mut Plan, nodes: &Nodes<'_>, state: Option<&State>) {
    for shard in &mut plan.shards {
        if matches!(&shard.step, Step::Do(Action::Import { slots, .. }, _) if !slots.is_empty()) {
            let nodes = nodes.lacking(state);
            if !nodes.is_empty() {
                shard.step = Step::Wait(Reason::WaitingForNodes { nodes });
            }
        }
    }
}

impl GroupsPlan {
    /// What a user has to solve before the groups of the spec can be in force.
    #[must_use]
    pub fn problem(&self) -> Option<Problem> {
        let refusal = self.delay.as_ref().filter(|delay| delay.is_refusal())?;
        Some(Problem { reason: refusal.code().to_owned(), message: refusal.to_string() })
    }

    /// The code and the text that users see for a reason of the plan.
    #[must_use]
    pub fn word(&self, reason: &Reason) -> (&'static str, String) {
        match &self.delay {
            Some(delay) if self.holds_moves && *reason == Reason::RebalancingPaused => {
                (delay.code(), "moving slots waits until spec.keyGroups is in force".to_owned())
            }
            _ => (reason.code(), reason.to_string()),
        }
    }

    /// Has the conditions tell of a change of groups. [`GroupsPlan::problem`] is among the problems of the status already.
    pub fn explain(&self, status: &mut ClusterStatus) {
        let Some(delay) = &self.delay else { return };
        let paused = Reason::RebalancingPaused;
        let (code, text) = self.word(&paused);
        for condition in &mut status.conditions {
            condition.message = condition.message.replace(&paused.to_string(), &text);
            if condition.reason == paused.code() {
                code.clone_into(&mut condition.reason);
            }
            match (condition.kind, condition.status) {
                (ConditionKind::Progressing, true) => {
                    condition.message = format!("{delay}; {}", condition.message)
                }
                (ConditionKind::Progressing, false) if !delay.is_refusal() => {
                    condition.status = true;
                    (condition.reason, condition.message) = (delay.code().to_owned(), delay.to_string());
                }
                _ => {}
            }
        }
    }
}
