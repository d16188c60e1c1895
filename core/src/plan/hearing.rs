//! What is wrong with a node, by the answers that the operator and the other nodes of the shard get from it.
//!
//! This tells a node that is silent to some from one that is silent to all, and a frozen process from one that has ended.

use crate::opinion::{self, Opinion, Trouble};
use crate::plan::observed::Presence;
use crate::plan::view::{Seen, View};

/// What is wrong with a node, as the rest of a sentence that begins with its name. `None` if all others hear it and it can
/// write to its disk, or if the problem has only just begun or ended.
pub(super) fn problem(view: &View<'_>, seen: &Seen<'_>) -> Option<String> {
    let down_after_ms = view.spec.failover.down_after_ms;
    if !seen.answers {
        return silence(view, seen).filter(|_| seen.node.silent_ms >= down_after_ms);
    }
    if let Some(error) = seen.report.and_then(|report| report.disk_error.as_ref()) {
        return Some(format!("cannot write to its disk ({error})"));
    }
    // After a node was silent, the others may not have heard it again yet.
    let steady = |seen: &Seen<'_>| seen.node.site.heard_ms >= down_after_ms;
    let deaf = names(view, seen, |other, opinion| opinion.down && steady(other)).filter(|_| steady(seen))?;
    let others = names(view, seen, |_, opinion| !opinion.down && opinion.trouble.is_none());
    let others = others.map_or_else(String::new, |others| format!(" and {others}"));
    Some(format!(
        "does not answer {deaf}, and does answer the operator{others}: look at the network between them"
    ))
}

/// What is wrong with a node that does not answer the operator.
fn silence(view: &View<'_>, seen: &Seen<'_>) -> Option<String> {
    // If a machine is gone, Kubernetes deletes its pods after a while, but no kubelet ends them.
    let lost = seen.node.site.machine_silent && seen.node.presence == Presence::Leaving;
    if (seen.node.presence != Presence::Running && !lost) || seen.stray {
        return None;
    }
    if let Some(hearing) = names(view, seen, |_, opinion| !opinion.down && opinion.trouble.is_none()) {
        return Some(format!(
            "does not answer the operator, and does answer {hearing}: look at the network between them"
        ));
    }
    // Heartbeats reach those that were connected before. The others take a moment to find a frozen node down.
    let has_lasted = seen.node.silent_ms >= 2 * view.spec.failover.down_after_ms;
    let is_busy = |_: &Seen<'_>, opinion: &Opinion| !opinion.down && opinion.trouble == Some(Trouble::Stuck);
    if let Some(hearing) = names(view, seen, is_busy).filter(|_| has_lasted) {
        return Some(format!("is busy with a long command, and sends only heartbeats to {hearing}"));
    }
    let told = opinions(view, seen).find_map(|(_, opinion)| opinion.trouble);
    let machine = if seen.node.site.machine_silent { "; its machine is not Ready" } else { "" };
    seen.node.site.trouble.or(told).map(|trouble| format!("{trouble}{machine}"))
}

/// The nodes that answered the last question, with their opinions of this one. Those of a busy node are outdated.
fn opinions<'a>(view: &'a View<'_>, seen: &Seen<'_>) -> impl Iterator<Item = (&'a Seen<'a>, Opinion)> {
    let id = seen.id();
    let current = view.answering().filter(|(other, _)| other.node.site.trouble.is_none());
    current.filter_map(move |(other, report)| Some((other, *opinion::of(report, id?)?)))
}

/// Names of the nodes whose opinion meets the condition `is`; `None` if there are none.
fn names(view: &View<'_>, seen: &Seen<'_>, is: impl Fn(&Seen<'_>, &Opinion) -> bool) -> Option<String> {
    let such = opinions(view, seen).filter(|(other, opinion)| is(other, opinion));
    let names: Vec<_> = such.map(|(other, _)| other.node.name.as_str()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}
