//! Spreads masters across hosts, so that no single host carries all the load or takes down all masters when
//! it fails.
//!
//! A new shard's master is placed on the host with the fewest masters. Later, for example after a failover,
//! masters switch over to less loaded hosts one at a time while the cluster is otherwise idle.

use std::collections::BTreeMap;

use crate::condition::{Condition, ConditionType};
use crate::id::NodeId;
use crate::plan::observed::{Presence, Template};
use crate::plan::view::{Seen, View};

/// How long a replica must have been in sync before the master switches over to it, in milliseconds.
const STEADY_MS: u64 = 5 * 60 * 1000;

/// The number of masters on each host.
type Crowds<'a> = BTreeMap<&'a str, usize>;

/// Finds the nodes that should become master to improve the spread. Does nothing if the spec sets a preferred
/// location for masters.
pub(super) fn find(views: &mut [View<'_>]) {
    if views.iter().any(|view| view.spec.preferred.is_some()) {
        return;
    }
    let mut crowds = Crowds::new();
    for machine in views.iter().filter_map(|view| machine(view.node(view.config?.master)?)) {
        *crowds.entry(machine).or_default() += 1;
    }
    let mut calm: Vec<(usize, NodeId)> = Vec::new();
    for (at, view) in views.iter().enumerate().filter(|(_, view)| view.config.is_none()) {
        let founders = view.nodes.iter().filter(|seen| seen.answers && view.wants(seen.node.ordinal));
        if let Some((id, machine)) = calmest(founders, &crowds) {
            *crowds.entry(machine).or_default() += 1;
            calm.push((at, id));
        }
    }
    if calm.is_empty() && views.iter().all(is_quiet) {
        // A switchover that has begun comes first.
        let begun = |view: &View<'_>| master_of(view).is_some_and(|(_, paused)| paused);
        let mut order: Vec<_> = views.iter().enumerate().collect();
        order.sort_by_key(|(at, view)| (!begun(view), *at));
        calm.extend(order.into_iter().find_map(|(at, view)| Some((at, better_place(view, &crowds)?))));
    }
    for (at, id) in calm {
        if let Some(view) = views.get_mut(at) {
            view.calm = Some(id);
        }
    }
}

fn machine<'a>(seen: &Seen<'a>) -> Option<&'a str> {
    seen.node.site.machine.as_deref()
}

/// The node whose host has the fewest masters, along with that host.
fn calmest<'v, 'a: 'v>(
    nodes: impl Iterator<Item = &'v Seen<'a>>,
    crowds: &Crowds<'_>,
) -> Option<(NodeId, &'a str)> {
    let places = nodes.filter_map(|seen| Some((seen, seen.id()?, machine(seen)?)));
    let crowd = |machine: &str| crowds.get(machine).copied().unwrap_or_default();
    let (_, id, machine) = places.min_by_key(|(seen, _, machine)| (crowd(machine), seen.node.ordinal))?;
    Some((id, machine))
}

/// The serving master, and whether it has paused writes for a switchover.
fn master_of<'v, 'a>(view: &'v View<'a>) -> Option<(&'v Seen<'a>, bool)> {
    view.serving().map(|(seen, report)| (seen, report.paused))
}

/// Whether all of a shard's nodes run as specified, none needs to move or restart, and no switchover has been
/// requested.
fn is_quiet(view: &View<'_>) -> bool {
    let stays = |seen: &Seen<'_>| {
        let site = &seen.node.site;
        let runs = seen.answers && seen.node.presence == Presence::Running && !seen.leaving();
        runs && !site.draining && seen.node.template == Template::Current
    };
    view.index < view.spec.shards
        && master_of(view).is_some()
        && view.wish.is_none()
        && view.nodes.len() == usize::from(view.nodes_wanted())
        && view.nodes.iter().all(stays)
}

/// Finds a replica that has been in sync for long enough, on a host with at least two fewer masters than the
/// current master's host.
fn better_place(view: &View<'_>, crowds: &Crowds<'_>) -> Option<NodeId> {
    let (master, paused) = master_of(view)?;
    let crowd = *crowds.get(machine(master)?)?;
    let steady = |seen: &&Seen<'_>| paused || seen.node.site.steady_ms >= STEADY_MS;
    let others = view.nodes.iter().filter(|seen| seen.id() != master.id()).filter(steady);
    let (id, place) = calmest(others, crowds)?;
    (crowds.get(place).copied().unwrap_or_default() + 1 < crowd).then_some(id)
}

/// The `Spread` condition: whether every shard would survive the loss of any one host. `None` if a node's
/// host is unknown or there are no replicas.
pub(super) fn condition(views: &[View<'_>]) -> Option<Condition> {
    const SHOWN: usize = 3;
    let nodes = || views.iter().flat_map(|view| &view.nodes);
    let copies = views.first().is_some_and(|view| view.spec.replicas_per_shard > 0);
    if !copies || nodes().next().is_none() || nodes().any(|seen| machine(seen).is_none()) {
        return None;
    }
    let shared: Vec<_> = views.iter().filter_map(crowded).collect();
    let kind = ConditionType::Spread;
    if shared.is_empty() {
        let message = "no Kubernetes node runs more than half of a shard's pods".to_owned();
        return Some(Condition { kind, status: true, reason: "OnSeveralMachines".to_owned(), message });
    }
    let shown: Vec<_> = shared.iter().take(SHOWN).cloned().collect();
    let more = match shared.len().saturating_sub(SHOWN) {
        0 => String::new(),
        more => format!("; and {more} more shards"),
    };
    let message = format!(
        "{}{more}: losing that Kubernetes node would stop the shard; free up capacity on another one, and \
         delete one of these pods",
        shown.join("; ")
    );
    Some(Condition { kind, status: false, reason: "SharedMachine".to_owned(), message })
}

/// Describes the nodes that share a host, if they make up more than half of the shard.
fn crowded(view: &View<'_>) -> Option<String> {
    let mut by_machine: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for seen in &view.nodes {
        by_machine.entry(machine(seen)?).or_default().push(&seen.node.name);
    }
    let most = |nodes: &Vec<&str>| nodes.len() > 1 && 2 * nodes.len() > view.nodes.len();
    let (machine, nodes) = by_machine.into_iter().find(|(_, nodes)| most(nodes))?;
    Some(format!("{} are on the Kubernetes node {machine}", nodes.join(" and ")))
}
