//! Spreads masters across hosts, so that no single host carries all the load or takes down all masters when
//! it fails.
//!
//! A new shard's master is placed on the host with the fewest masters. Later, for example after a failover,
//! masters switch over to less loaded hosts one at a time while the cluster is otherwise idle.

use std::collections::BTreeMap;

use kv_types::id::NodeId;

use crate::condition::{Condition, ConditionType};
use crate::observed::{Presence, Template};
use crate::view::{Seen, View};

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
        let runs = seen.answers && seen.node.presence == Presence::Running && !seen.leaving();
        runs && seen.has_stable_host() && seen.node.template == Template::Current
    };
    view.index < view.spec.shards
        && master_of(view).is_some()
        && view.switchover_request.is_none()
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

/// The `Spread` condition: whether every shard would survive the loss of any one host, and of any one zone if the
/// zones are known. `None` if a node's host is unknown or there are no replicas.
pub(super) fn condition(views: &[View<'_>]) -> Option<Condition> {
    let nodes = || views.iter().flat_map(|view| &view.nodes);
    let copies = views.first().is_some_and(|view| view.spec.replicas_per_shard > 0);
    if !copies || nodes().next().is_none() || nodes().any(|seen| machine(seen).is_none()) {
        return None;
    }
    let failed =
        |reason, message: String| Some(Condition::new(ConditionType::Spread, false, reason, message));
    if let Some(shared) = describe_crowded(views, machine, "on the Kubernetes node") {
        // A pod with a local volume would return to the same host, or stay unschedulable.
        let step = match views.iter().any(|view| view.spec.durable) {
            true => "rebuild one of these pods on a new volume",
            false => "delete one of these pods",
        };
        let advice = format!(
            "losing that Kubernetes node would stop the shard; free up capacity on another one, and {step}"
        );
        return failed("SharedMachine", format!("{shared}: {advice}"));
    }
    if let Some(shared) = describe_crowded(views, zone, "in the zone") {
        let advice = "losing that zone would stop the shard; a shard of three nodes needs three zones";
        return failed("SharedZone", format!("{shared}: {advice}"));
    }
    let message = match nodes().all(|seen| zone(seen).is_some()) {
        true => "no Kubernetes node or zone runs more than half of a shard's pods",
        false => "no Kubernetes node runs more than half of a shard's pods; their zones are unknown",
    };
    Some(Condition::new(ConditionType::Spread, true, "OnSeveralMachines", message))
}

/// Returns a node's host or zone.
type Place = for<'a> fn(&Seen<'a>) -> Option<&'a str>;

fn zone<'a>(seen: &Seen<'a>) -> Option<&'a str> {
    seen.node.site.zone.as_deref()
}

/// Lists the first few shards that have more than half of their nodes in one place.
fn describe_crowded(views: &[View<'_>], place: Place, preposition: &str) -> Option<String> {
    const SHOWN: usize = 3;
    let describe =
        |(place, nodes): (&str, Vec<&str>)| format!("{} are {preposition} {place}", nodes.join(" and "));
    let mut shared: Vec<_> = views.iter().filter_map(|view| crowded(view, place)).map(describe).collect();
    let more = shared.len().saturating_sub(SHOWN);
    shared.truncate(SHOWN);
    shared.extend((more > 0).then(|| format!("and {more} more shards")));
    (!shared.is_empty()).then(|| shared.join("; "))
}

/// The place that has more than half of a shard's nodes, and the names of those nodes.
fn crowded<'a>(view: &View<'a>, place: Place) -> Option<(&'a str, Vec<&'a str>)> {
    let mut by_place: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for seen in &view.nodes {
        by_place.entry(place(seen)?).or_default().push(&seen.node.name);
    }
    by_place.into_iter().find(|(_, nodes)| nodes.len() > 1 && 2 * nodes.len() > view.nodes.len())
}
