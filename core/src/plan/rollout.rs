//! Restarts of nodes that were started from an older spec (image, resources, directives that need a restart).
//!
//! Nodes are restarted one at a time: replicas first, and the master after it has switched over. Each restart waits until
//! all other nodes are in sync. So a shard never lacks more than one node, and a bad spec breaks only one replica.

use crate::control::NodeReport;
use crate::plan::observed::Template;
use crate::plan::reason::{Departure, Reason};
use crate::plan::step::{Action, Step};
use crate::plan::view::{Seen, View};
use crate::shard::ShardConfig;

/// How many bytes a replica in sync may lag: more than a busy master sends between two reports, and far less than a replica
/// lacks that comes back.
const MAX_LAG: u64 = 64 << 20;

/// For how long a name may lead to the old address of a pod, in milliseconds: the DNS of Kubernetes keeps answers for 30 s.
const DNS_MS: u64 = 32_000;

/// Restarts a node that was started from an older spec and cannot become ready, such as one with a bad image. It runs
/// nothing that could be lost. `None` if there is no such node.
pub(super) fn repair(view: &View<'_>) -> Option<Step> {
    let stuck = |seen: &&Seen<'_>| seen.node.template == Template::Stuck && !seen.answers && !seen.leaving();
    view.nodes.iter().find(stuck).map(|seen| restart(seen, |node| Reason::Replacing { node }))
}

/// Restarts the next outdated node that does not lead, if all nodes are in sync. When only the master is left, says whose name
/// it waits for.
pub(super) fn renew(view: &View<'_>) -> Option<Step> {
    let config = view.config?;
    let Some(seen) = next(view, config) else {
        let is_due = view.node(config.master).is_some_and(is_outdated) && all_in_sync(view, config);
        let node = unresolved(view).filter(|_| is_due)?.node.name.clone();
        return Some(Step::Wait(Reason::NameSpreads { node }));
    };
    Some(restart(seen, |node| Reason::Renewing { node }))
}

fn restart(seen: &Seen<'_>, reason: impl Fn(String) -> Reason) -> Step {
    let node = seen.node.name.clone();
    Step::Do(Action::Replace { node: node.clone(), template: seen.node.template }, reason(node))
}

/// The outdated replica with the highest ordinal, if all nodes are in sync. One whose sidecar fails goes first.
///
/// The only node of a shard has no successor. It may be restarted itself if its data is on a volume; if not, a second node
/// takes over first (`spare.rs`).
fn next<'v, 'a>(view: &'v View<'a>, config: &ShardConfig) -> Option<&'v Seen<'a>> {
    let alone = view.spec.nodes_per_shard() == 1 && view.spec.durable;
    let may_go = |seen: &&Seen<'_>| is_outdated(seen) && (alone || seen.id() != Some(config.master));
    let found = view
        .nodes
        .iter()
        .filter(may_go)
        .max_by_key(|seen| (seen.node.site.sidecar_down, seen.node.ordinal))?;
    all_in_sync(view, config).then_some(found)
}

/// The departure of a serving master that is the only outdated node, once all nodes are in sync. A master that already
/// holds writes for the switchover goes in any case.
pub(super) fn departure(
    view: &View<'_>,
    config: &ShardConfig,
    master: &Seen<'_>,
    report: &NodeReport,
) -> Option<Departure> {
    let others = || view.nodes.iter().filter(|seen| seen.id() != Some(report.id));
    let must_go = is_outdated(master) && others().next().is_some() && !others().any(is_outdated);
    let may_go = must_go && (report.paused || (all_in_sync(view, config) && unresolved(view).is_none()));
    may_go.then(|| Departure::Outdated { master: master.node.name.clone() })
}

/// A restarted node that clients may not find yet, because they connect by host name.
fn unresolved<'v, 'a>(view: &'v View<'a>) -> Option<&'v Seen<'a>> {
    view.spec
        .config
        .get("cluster-preferred-endpoint-type")
        .filter(|kind| kind.eq_ignore_ascii_case("hostname"))?;
    let has_name =
        |seen: &&Seen<'_>| seen.node.address.as_ref().is_some_and(|address| !address.hostname.is_empty());
    let is_new =
        |seen: &&Seen<'_>| !is_outdated(seen) && seen.report.is_some_and(|report| report.uptime_ms < DNS_MS);
    view.nodes.iter().filter(has_name).find(is_new)
}

fn is_outdated(seen: &Seen<'_>) -> bool {
    seen.node.template != Template::Current
}

/// Whether the shard has exactly the specified nodes, none is about to go, and each does what the config says and has
/// nearly all of the master's data. A renewed node whose sidecar fails does not count: the new spec may be the cause.
fn all_in_sync(view: &View<'_>, config: &ShardConfig) -> bool {
    let Some(master) = view.node(config.master).and_then(|seen| seen.report) else { return false };
    let as_specified = view.nodes.len() == usize::from(view.nodes_wanted())
        && view.nodes.iter().all(|seen| view.wants(seen.node.ordinal) && !seen.leaving());
    let in_sync = |seen: &Seen<'_>| {
        seen.report.is_some_and(|report| {
            let member = config.member(report.id);
            let follows = report.replid == master.replid && report.offset.abs_diff(master.offset) < MAX_LAG;
            member.is_some_and(|member| view.in_place(config, member)) && follows
        })
    };
    let is_broken = |seen: &Seen<'_>| seen.node.site.sidecar_down && !is_outdated(seen);
    as_specified && !view.nodes.iter().any(is_broken) && view.nodes.iter().all(in_sync)
}
