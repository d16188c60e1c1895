//! The plan for one shard: its next step and its health.

use kv_protocol::control::{DataState, NodeReport};
use kv_protocol::shard::ShardConfig;
use kv_types::id::Epoch;

use crate::observed::Presence;
use crate::step::{Action, ShardPlan, Step};
use crate::view::View;
use crate::{health, switchover, voters, workload};

/// Builds a shard's plan around its next step.
pub(super) fn plan(view: &View<'_>, step: Step) -> ShardPlan {
    let leads = view.config.zip(view.serving()).filter(|_| !workload::is_gone(view));
    let follows = leads.is_some_and(|(config, _)| config.source.is_some());
    let serves = leads.filter(|(_, (_, report))| !follows && report.disk_error.is_none());
    let durable = serves.is_some_and(|(config, (_, report))| {
        let degraded = report.durability.is_some_and(|durability| durability.degraded);
        config.acknowledge == view.spec.acknowledge && !degraded && has_enough_copies(view, config)
    });
    let ready = view.config.map_or(0, |config| {
        let wanted = config.members.iter().filter(|member| view.wants_name(&member.name));
        wanted.filter(|member| view.in_place(config, member)).count()
    });
    let new = view.wanted_names().filter(|name| is_new(view, name) || is_renewed(view, name)).count();
    ShardPlan {
        index: view.index,
        needs_vote: needs_vote(view, &step),
        step,
        config: view.config.cloned(),
        serving: serves.is_some(),
        durable,
        follows,
        ready_nodes: u16::try_from(ready).unwrap_or(u16::MAX),
        wish: view.config.and_then(|config| switchover::request_outcome(view, config)),
        new_nodes: u16::try_from(new).unwrap_or(u16::MAX),
    }
}

/// Whether enough replicas could confirm the next write. Only the master's direct replicas can.
fn has_enough_copies(view: &View<'_>, config: &ShardConfig) -> bool {
    let confirms = |(_, report): &(_, &NodeReport)| {
        let is_direct = config.member(report.id).is_some_and(|member| member.parent == Some(config.master));
        is_direct && report.data == DataState::Live && health::replication_problem(view, report).is_none()
    };
    !config.holds_replies()
        || view.answering().filter(confirms).count() + 1 >= usize::from(config.acknowledge.copies())
}

/// Whether the step installs a configuration that needs the witness's vote. A bootstrap always does, so that a
/// retry knows which node may already be serving.
fn needs_vote(view: &View<'_>, step: &Step) -> bool {
    let Step::Do(Action::Accept { config: new, .. }, _) = step else { return false };
    view.config.is_none_or(|old| {
        let is_bootstrap = old.voters().all(|voter| voter.id != new.master)
            || old.members.iter().all(|member| view.reborn(member));
        is_bootstrap || voters::need_witness(view, old, new)
    })
}

/// Whether the named node is new: not yet a member, or still in its initial sync.
fn is_new(view: &View<'_>, name: &str) -> bool {
    let members = view.config.map(|config| config.members.as_slice()).unwrap_or_default();
    let Some(member) = members.iter().find(|member| member.name == name) else { return true };
    view.answering().any(|(_, report)| {
        report.id == member.id && report.data <= DataState::Syncing && report.write_epoch == Epoch(0)
    }) && view.config.is_some_and(|config| config.master != member.id || config.source.is_some())
}

/// Whether the node with this name was stopped on purpose, and is not in sync yet.
fn is_renewed(view: &View<'_>, name: &str) -> bool {
    let Some(seen) = view.named(name) else { return false };
    let leaves = seen.node.presence == Presence::Leaving && !seen.node.site.machine_silent;
    let member = seen.id().and_then(|id| view.config?.member(id));
    let in_place = member.zip(view.config).is_some_and(|(member, config)| view.in_place(config, member));
    (leaves || seen.node.site.renewed) && !in_place
}
