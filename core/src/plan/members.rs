//! The members of a shard: their order, and which node feeds which.

use crate::control::{DataState, Link, LinkState, NodeReport};
use crate::id::NodeId;
use crate::plan::observed::Presence;
use crate::plan::view::{Seen, View, ordinal_of};
use crate::shard::{Member, ShardConfig};
use crate::topology::{Fitness, Seat, Topology, assign_parents};

/// The node as a member that has no parent yet.
pub(super) fn member(report: &NodeReport) -> Member {
    Member { id: report.id, name: report.name.clone(), parent: None }
}

/// The members in order of their ordinal.
pub(super) fn sorted(mut members: Vec<Member>) -> Vec<Member> {
    members.sort_by(|a, b| (ordinal_of(&a.name), &a.name).cmp(&(ordinal_of(&b.name), &b.name)));
    members
}

/// The topology that `config` can have: that of the spec, or a star.
///
/// Replicas that the master does not feed acknowledge nothing to it. So it feeds all of them if the config needs the
/// acknowledgements of more replicas than it would feed otherwise, or of certain ones, as in an overlap.
pub(super) fn topology(view: &View<'_>, config: &ShardConfig) -> Topology {
    let copies = usize::from(config.acknowledge.copies());
    let fed = view.spec.topology.fanout().saturating_add(1);
    let enough = !config.holds_replies() || (config.overlap.is_empty() && copies <= fed);
    if enough { view.spec.topology } else { Topology::Star }
}

/// `members` with the parents that they get below `master` under `config`.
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

/// Whether a replica has had no connection to its parent for long, though the parent is in sync. The replicas below it get
/// nothing either.
fn is_cut_off(view: &View<'_>, member: &Member) -> bool {
    let feeds = |id: NodeId| fitness(view.node(id)) == Fitness::Synced;
    let link = view.node(member.id).and_then(|seen| seen.report?.link.as_ref());
    let silent = |link: &Link| {
        link.state == LinkState::Connecting && link.silent_ms >= view.spec.failover.down_after_ms
    };
    member.parent.is_some_and(feeds) && link.is_some_and(silent)
}

/// Whether a node can feed others.
pub(super) fn fitness(seen: Option<&Seen<'_>>) -> Fitness {
    let up = seen.filter(|seen| seen.answers && !seen.leaving() && seen.node.presence != Presence::Exited);
    match up.and_then(|seen| seen.report) {
        None => Fitness::Down,
        Some(report) if report.data == DataState::Live => Fitness::Synced,
        Some(_) => Fitness::Joining,
    }
}
