//! Combines the observers' verdicts into the health of each node. See [`kv_protocol::health`].

use kv_protocol::control::{NodeReport, NodeState};
use kv_protocol::health::{
    ACK_OVERDUE_MS, HealthReport, MAX_LAG_MS, ReplicationProblem, Revocation, Symptom, Verdict,
};
use kv_protocol::opinion;
use kv_types::id::NodeId;

use crate::proxies;
use crate::spec::NodeEvidence;
use crate::view::{Seen, View};

/// The name of the observer that is not a node.
const OPERATOR: &str = "the operator";

/// The maximum number of observers that a message names.
const SHOWN: usize = 5;

/// The reason of conditions, events and failover records for a master that fails its health checks.
#[doc(hidden)]
pub const MASTER_UNHEALTHY: &str = "MasterUnhealthy";

/// The reasons of the `Ready` condition that report a failing health check.
#[doc(hidden)]
pub const HEALTH_REASONS: [&str; 5] =
    [MASTER_UNHEALTHY, "ReplicaUnhealthy", "NodeOverloaded", "ReplicationStalled", "ReplicaLagging"];

/// Why a running node is unhealthy.
pub(super) enum Finding {
    /// Most observers' probes fail or are slow. Includes the names of those observers.
    Probes(Symptom, Vec<String>),
    /// The probes of these proxies fail, although the node responds to the operator.
    Proxies(Symptom, Vec<String>),
    /// The replica is falling behind.
    Replication(ReplicationProblem),
}

impl Finding {
    /// The reason for conditions.
    pub fn code(&self, is_master: bool) -> &'static str {
        let [master, replica, overloaded, stalled, lagging] = HEALTH_REASONS;
        match self {
            Self::Probes(Symptom::Overloaded, _) => overloaded,
            Self::Probes(..) | Self::Proxies(..) if is_master => master,
            Self::Probes(..) | Self::Proxies(..) => replica,
            Self::Replication(ReplicationProblem::Stalled) => stalled,
            Self::Replication(ReplicationProblem::Lagging) => lagging,
        }
    }

    /// The evidence and the next step, as a phrase that follows the node's name. It contains no measurements,
    /// because every change would cause a status update.
    pub fn describe(&self) -> String {
        let (symptom, observers) = match self {
            Self::Probes(symptom, observers) | Self::Proxies(symptom, observers) => (symptom, observers),
            Self::Replication(ReplicationProblem::Stalled) => {
                return "is not receiving the replication stream, although its upstream responds: check the \
                        network between them, and this node's disk"
                    .to_owned();
            }
            Self::Replication(ReplicationProblem::Lagging) => {
                return format!(
                    "is more than {} s behind its master: check the network between them, and this node's CPU and \
                     disk",
                    MAX_LAG_MS / 1000
                );
            }
        };
        let (evidence, advice) = match symptom {
            Symptom::Unreachable => {
                ("does not accept new connections", "check network policies, and its host for packet loss")
            }
            Symptom::Unresponsive => (
                "does not answer a 4 kB request on new connections",
                "check its open file limit, and its host's MTU and packet loss",
            ),
            Symptom::RejectsWrites => ("rejects writes", "check its log"),
            Symptom::Slow => ("answers requests slowly", "check its host for packet loss and CPU contention"),
            Symptom::Starved => (
                "is too short of CPU time to answer requests",
                "raise the CPU request and limit in spec.resources, or move the pod to another host",
            ),
            Symptom::Blocked => ("is waiting for its disk too long to answer requests", "check its volume"),
            Symptom::Overloaded => (
                "is too busy to answer requests",
                "check SLOWLOG and the number of clients, or add CPU or shards",
            ),
        };
        let advice = match self {
            Self::Proxies(..) => {
                "check network policies, the MTU and packet loss between the proxies and this node"
            }
            _ => advice,
        };
        let more = (observers.len() > SHOWN).then(|| format!("and {} more", observers.len() - SHOWN));
        let observers: Vec<_> = observers.iter().take(SHOWN).cloned().chain(more).collect();
        format!("{evidence} (seen by {}): {advice}", observers.join(", "))
    }
}

fn evidence<'a>(view: &View<'a>, id: NodeId) -> Option<&'a NodeEvidence> {
    view.spec.health.get(&id)
}

/// The node's health report, unless its release sends none.
pub(super) fn report_of<'a>(view: &View<'a>, id: NodeId) -> Option<&'a HealthReport> {
    evidence(view, id)?.report.as_ref()
}

/// An upper bound on a replica's lag.
pub(super) fn data_age_ms(view: &View<'_>, seen: &Seen<'_>) -> Option<u64> {
    Some(evidence(view, seen.id()?)?.data_age_ms?.saturating_add(seen.node.silent_ms))
}

/// The verdict of the node `observer` on the node `target`.
pub(super) fn verdict(view: &View<'_>, observer: NodeId, target: NodeId) -> Option<Verdict> {
    report_of(view, observer)?.verdicts.get(&target).copied()
}

/// The operator's verdict on the node `id`. `None` if a node is planning.
pub(super) fn operator_verdict(view: &View<'_>, id: NodeId) -> Option<Verdict> {
    view.bound_ms?;
    if !view.node(id).is_some_and(|seen| seen.answers) {
        return Some(Verdict::Unhealthy(Symptom::Unreachable));
    }
    Some(evidence(view, id).map(|evidence| evidence.probed).unwrap_or_default())
}

/// The names and verdicts of the responsive observers of the node `id`, other than `except`.
pub(super) fn verdicts<'a>(view: &View<'a>, id: NodeId, except: NodeId) -> Vec<(&'a str, Verdict)> {
    let nodes = view.answering().filter(|(_, report)| report.id != id && report.id != except);
    let nodes =
        nodes.map(|(_, report)| (report.name.as_str(), verdict(view, report.id, id).unwrap_or_default()));
    nodes.chain(operator_verdict(view, id).map(|verdict| (OPERATOR, verdict))).collect()
}

/// What a majority of the observers finds wrong with the node `id`.
pub(super) fn probes(view: &View<'_>, id: NodeId) -> Option<Finding> {
    let all = verdicts(view, id, id);
    let bad: Vec<_> = all.iter().filter_map(|(name, verdict)| Some((*name, verdict.symptom()?))).collect();
    // Replicas compare their master's CPU share with their own. For any other node, only the operator judges it.
    let is_master = view.config.is_some_and(|config| config.master == id);
    let (_, symptom) =
        if is_master { bad.first() } else { bad.last() }.filter(|_| 2 * bad.len() > all.len())?;
    Some(Finding::Probes(*symptom, bad.iter().map(|(name, _)| (*name).to_owned()).collect()))
}

/// What is wrong with a node that is in contact with its shard. Crashes, disk errors and expired leases have their
/// own reasons, and are not included.
pub(super) fn finding(view: &View<'_>, seen: &Seen<'_>) -> Option<Finding> {
    let report = seen.report.filter(|report| report.disk_error.is_none() && !seen.leaving())?;
    let binds_replicas = view.config.is_some_and(|config| config.master == report.id)
        && view.answering().any(|(_, other)| other.state == NodeState::Replica && other.bound);
    if !seen.answers && !binds_replicas {
        return None;
    }
    let replication = || replication_problem(view, report).map(Finding::Replication);
    probes(view, report.id)
        .filter(|found| !matches!(found, Finding::Probes(Symptom::RejectsWrites, _)))
        .or_else(replication)
        .or_else(|| proxies::finding(view, report.id))
}

/// Why a replica is falling behind, if it is.
pub(super) fn replication_problem(view: &View<'_>, report: &NodeReport) -> Option<ReplicationProblem> {
    let reported = report_of(view, report.id)?.replication;
    reported.or_else(|| is_partitioned(view, report).then_some(ReplicationProblem::Stalled))
}

/// Whether a replica has lost all contact with a responsive upstream. It then has no reports to compare its stream with.
fn is_partitioned(view: &View<'_>, report: &NodeReport) -> bool {
    let Some(upstream) = report.link.as_ref().and_then(|link| link.parent) else { return false };
    let hears_it = |upstream: &NodeReport| {
        upstream.replicas.iter().any(|feed| feed.id == Some(report.id) && feed.ack_age_ms < ACK_OVERDUE_MS)
    };
    opinion::of(report, upstream).is_some_and(|opinion| opinion.down && opinion.trouble.is_some())
        && view
            .answering()
            .any(|(seen, other)| other.id == upstream && seen.node.site.trouble.is_none() && !hears_it(other))
}

/// Whether a responsive node is in this state.
pub(super) fn any_revocation(view: &View<'_>, state: Revocation) -> bool {
    view.answering().any(|(_, report)| revocation(view, report) == Some(state))
}

/// Whether a node that has the shard's newest configuration renews the master's lease.
pub(super) fn revocation(view: &View<'_>, report: &NodeReport) -> Option<Revocation> {
    let is_current = report.config.as_ref()?.epoch == view.config?.epoch;
    report_of(view, report.id).filter(|_| is_current).map(|health| health.revocation)
}
