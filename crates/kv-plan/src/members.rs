//! Orders a shard's members and assigns their upstreams.

use kv_protocol::control::{DataState, Link, LinkState, NodeReport};
use kv_protocol::shard::{Member, ShardConfig};
use kv_types::id::NodeId;
use kv_types::topology::{Fitness, Seat, Topology, assign_parents};

use crate::observed::Presence;
use crate::view::{Seen, View, ordinal_of};

/// Builds a member with no upstream from a node's report.
pub(super) fn member(report: &NodeReport) -> Member {
    Member { id: report.id, name: report.name.clone(), parent: None }
}

/// The members in order of their ordinal.
pub(super) fn sorted(mut members: Vec<Member>) -> Vec<Member> {
    members.sort_by(|a, b| (ordinal_of(&a.name), &a.name).cmp(&(ordinal_of(&b.name), &b.name)));
    members
}

/// The topology to use for `config`: the spec's if possible, otherwise a star.
///
/// Only direct replicas send acknowledgements to the master. A star is therefore required if the
/// configuration needs more acknowledgements than the fan-out allows, or needs them from specific replicas,
/// as during an overlap.
pub(super) fn topology(view: &View<'_>, config: &ShardConfig) -> Topology {
    let copies = usize::from(config.acknowledge.copies());
    let fed = view.spec.topology.fanout().saturating_add(1);
    let enough = !config.holds_replies() || (config.overlap.is_empty() && copies <= fed);
    if enough { view.spec.topology } else { Topology::Star }
}

/// Assigns an upstream to each of `members`, with `master` at the root.
pub(super) fn with_parents(
    view: &View<'_>,
    config: &ShardConfig,
    master: NodeId,
    members: Vec<Member>,
) -> Vec<Member> {
    let seat = |member: &Member| Seat {
        id: member.id,
        fitness: if is_cut_off(view, member) { Fitness::Down } else { fitness(view.node(member.id)) },
        parent: member.parent,
    };
    let seats: Vec<_> = members.iter().map(seat).collect();
    let parents = assign_parents(topology(view, config), master, &seats);
    members.into_iter().map(|member| Member { parent: parents.get(&member.id).copied(), ..member }).collect()
}

/// Whether a replica has been disconnected from its in-sync upstream for too long. Its own replicas then
/// receive nothing either.
fn is_cut_off(view: &View<'_>, member: &Member) -> bool {
    let feeds = |id: NodeId| fitness(view.node(id)) == Fitness::Synced;
    let link = view.node(member.id).and_then(|seen| seen.report?.link.as_ref());
    let silent = |link: &Link| {
        link.state == LinkState::Connecting && link.silent_ms >= view.spec.failover.down_after_ms
    };
    member.parent.is_some_and(feeds) && link.is_some_and(silent)
}

/// How suitable a node is as an upstream.
pub(super) fn fitness(seen: Option<&Seen<'_>>) -> Fitness {
    let up = seen.filter(|seen| seen.answers && !seen.leaving() && seen.node.presence != Presence::Exited);
    match up.and_then(|seen| seen.report) {
        None => Fitness::Down,
        Some(report) if report.data == DataState::Live => Fitness::Synced,
        Some(_) => Fitness::Joining,
    }
}
