//! Diagnoses a node from how it responds to the operator and to the other nodes of its shard.
//!
//! This distinguishes a partial network partition from a node that responds to no one, and a frozen process
//! from one that has exited.

use kv_protocol::opinion::{self, Opinion, Trouble};

use crate::observed::Presence;
use crate::view::{Seen, View};

/// Describes a node's problem as a phrase that follows its name. Returns `None` if the node is reachable by
/// all and can write to its disk, or if the problem has only just started or cleared.
pub(super) fn problem(view: &View<'_>, seen: &Seen<'_>) -> Option<String> {
    let down_after_ms = view.spec.failover.down_after_ms;
    if !seen.answers {
        return silence(view, seen).filter(|_| seen.node.silent_ms >= down_after_ms);
    }
    if let Some(error) = seen.report.and_then(|report| report.disk_error.as_ref()) {
        return Some(format!("cannot write to its disk ({error})"));
    }
    // Right after a node recovers, the others may not have heard from it yet.
    let steady = |seen: &Seen<'_>| seen.node.site.heard_ms >= down_after_ms;
    let deaf = names(view, seen, |other, opinion| opinion.down && steady(other)).filter(|_| steady(seen))?;
    let others = names(view, seen, |_, opinion| !opinion.down && opinion.trouble.is_none());
    let others = others.map_or_else(String::new, |others| format!(" and {others}"));
    Some(format!(
        "is unreachable from {deaf}, but reachable from the operator{others}: check the network between them"
    ))
}

/// Describes why a node is not responding to the operator.
fn silence(view: &View<'_>, seen: &Seen<'_>) -> Option<String> {
    // When a Kubernetes node is lost, its pods are eventually deleted, but there is no kubelet to terminate
    // them.
    let lost = seen.node.site.machine_silent && seen.node.presence == Presence::Leaving;
    if (seen.node.presence != Presence::Running && !lost) || seen.stray {
        return None;
    }
    if let Some(hearing) = names(view, seen, |_, opinion| !opinion.down && opinion.trouble.is_none()) {
        return Some(format!(
            "is unreachable from the operator, but reachable from {hearing}: check the network between them"
        ));
    }
    // Heartbeats reach only peers that were already connected. Allow time for peers to mark a frozen node as
    // down.
    let has_lasted = seen.node.silent_ms >= 2 * view.spec.failover.down_after_ms;
    let is_busy = |_: &Seen<'_>, opinion: &Opinion| !opinion.down && opinion.trouble == Some(Trouble::Stuck);
    if let Some(hearing) = names(view, seen, is_busy).filter(|_| has_lasted) {
        return Some(format!(
            "is busy with a long-running command and is only sending heartbeats to {hearing}"
        ));
    }
    let reported = opinions(view, seen).find_map(|(_, opinion)| opinion.trouble);
    let machine = if seen.node.site.machine_silent { "; its Kubernetes node is not Ready" } else { "" };
    seen.node.site.trouble.or(reported).map(|trouble| format!("{trouble}{machine}"))
}

/// The nodes that answered the last probe, each with its view of `seen`. Busy nodes are skipped because their
/// views are stale.
fn opinions<'a>(view: &'a View<'_>, seen: &Seen<'_>) -> impl Iterator<Item = (&'a Seen<'a>, Opinion)> {
    let id = seen.id();
    let current = view.answering().filter(|(other, _)| other.node.site.trouble.is_none());
    current.filter_map(move |(other, report)| Some((other, *opinion::of(report, id?)?)))
}

/// Names of the nodes whose view of `seen` meets the condition `is`; `None` if there are none.
fn names(view: &View<'_>, seen: &Seen<'_>, is: impl Fn(&Seen<'_>, &Opinion) -> bool) -> Option<String> {
    let such = opinions(view, seen).filter(|(other, opinion)| is(other, opinion));
    let names: Vec<_> = such.map(|(other, _)| other.node.name.as_str()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}
