//! The proxies' verdicts. They reveal faults between the proxies and a node, which no other observer notices.
//!
//! Proxies count only failed probes, not slow ones. Proxies of earlier releases send no probes, but count
//! toward the total of which a majority is needed.

use kv_protocol::health::{Verdict, proxy_verdict_lifetime};
use kv_types::id::NodeId;

use crate::health::{self, Finding};
use crate::view::View;

/// Whether the node's load may have caused the proxies' current verdicts. Proxies receive no heartbeats, so they cannot
/// tell a busy node from an unreachable one.
fn was_busy(view: &View<'_>, id: NodeId) -> bool {
    let lifetime = proxy_verdict_lifetime(view.spec.failover.down_after_ms);
    view.node(id).is_none_or(|seen| u128::from(seen.node.site.heard_ms) < lifetime.as_millis())
        || health::report_of(view, id).is_some_and(|report| report.was_strained)
}

/// The name and verdict of every proxy, or nothing if no verdict on the node `id` counts.
fn verdicts<'a>(view: &View<'a>, id: NodeId) -> Vec<(&'a str, Verdict)> {
    let all =
        view.spec.health.get(&id).filter(|_| !was_busy(view, id)).into_iter().flat_map(|it| &it.proxies);
    all.map(|(name, verdict)| (name.as_str(), *verdict)).collect()
}

fn finds_healthy(view: &View<'_>, proxy: &str, id: NodeId) -> bool {
    view.spec.health.get(&id).and_then(|evidence| evidence.proxies.get(proxy)) == Some(&Verdict::Healthy)
}

/// Whether `count` out of `total` proxies are enough to replace a master.
fn is_quorum(count: usize, total: usize) -> bool {
    count >= 2 && 2 * count > total
}

/// What the proxies find wrong with the node `id`. A minority is reported only for a master, and only if it reaches
/// a replica: a proxy that reaches no node is itself at fault.
pub(super) fn finding(view: &View<'_>, id: NodeId) -> Option<Finding> {
    let all = verdicts(view, id);
    let outage = |verdict: &Verdict| verdict.symptom().filter(|symptom| symptom.is_outage());
    let bad: Vec<_> = all.iter().filter_map(|(name, verdict)| Some((*name, outage(verdict)?))).collect();
    let config = view.config?;
    let reaches_replica = |proxy| config.members.iter().any(|member| finds_healthy(view, proxy, member.id));
    let is_reported = 2 * bad.len() > all.len()
        || (id == config.master && bad.iter().any(|(proxy, _)| reaches_replica(proxy)));
    let (_, symptom) = bad.first().filter(|_| is_reported)?;
    Some(Finding::Proxies(*symptom, bad.iter().map(|(name, _)| (*name).to_owned()).collect()))
}

/// Whether the only evidence against `master` comes from too few proxies to replace it.
pub(super) fn are_too_few(view: &View<'_>, master: NodeId) -> bool {
    let Some(Finding::Proxies(_, names)) = finding(view, master) else { return false };
    !is_quorum(names.len(), verdicts(view, master).len()) && health::probes(view, master).is_none()
}

/// Whether enough proxies find `master` failing and `replica` healthy, and no other observer contradicts them.
pub(super) fn prefer(view: &View<'_>, replica: NodeId, master: NodeId) -> bool {
    let all = verdicts(view, master);
    let prefers =
        |(proxy, verdict): &&(&str, Verdict)| verdict.is_failing() && finds_healthy(view, proxy, replica);
    let may_be_load = |verdict: Verdict| verdict.is_notable() && !verdict.is_failing();
    is_quorum(all.iter().filter(prefers).count(), all.len())
        && !health::verdicts(view, master, master).iter().any(|(_, verdict)| may_be_load(*verdict))
        && !health::verdicts(view, replica, master).iter().any(|(_, verdict)| verdict.is_notable())
}
