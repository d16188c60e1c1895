//! Decides when to replace a master that is running but unhealthy.
//!
//! The replicas are told to stop renewing the master's lease. From then on, `master.rs` considers the master lost,
//! and the ordinary election follows. This module therefore affects no safety rule.

use kv_protocol::control::{DataState, NodeReport};
use kv_protocol::health::{MAX_LAG_MS, Revocation as State, Symptom, Verdict};
use kv_protocol::shard::ShardConfig;
use kv_types::id::{Epoch, NodeId};

use crate::view::{Master, Seen, View, epoch_of};
use crate::voters::{Voters, failed_to_promise};
use crate::{health, proxies};

/// A request that replicas stop renewing their master's lease.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revocation {
    /// Index of the shard.
    pub shard: u16,
    /// The master's epoch.
    pub epoch: Epoch,
    /// The replicas to send `KV REVOKE` to.
    pub nodes: Vec<NodeId>,
    /// The evidence, for events and logs.
    pub message: String,
}

/// Why an unhealthy master keeps its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("no replica is healthier")]
    NoHealthierReplica,
    #[error("a failover needs the evidence of at least two proxies, and of a majority of them")]
    TooFewProxies,
    #[error(
        "its healthy replicas are too far behind, and promoting one would lose acknowledged writes: repair or \
         restart the master"
    )]
    ReplicasBehind,
    #[error("too few nodes can take part in an election")]
    NoQuorum,
    #[error("the last failover was too recent")]
    BackingOff,
}

/// The revocation that is due in a shard, if any.
pub(super) fn due(view: &View<'_>) -> Option<Revocation> {
    let config = view.config?;
    let voters = Voters::without_master(view, config);
    // If an election needs the master's vote, a revocation must expire. Replicas whose backoffs end at different times
    // would otherwise prolong it forever.
    let must_spread = view.is_master_unhealthy() && voters.can_elect(|_| true);
    let is_due = must_spread || (is_failing(view, config) && obstacle(view, config).is_none());
    if !is_due {
        return None;
    }
    let nodes = voters
        .answering
        .iter()
        .filter(|(_, report)| health::revocation(view, report) == Some(State::Allowed));
    let nodes: Vec<_> = nodes.map(|(_, report)| report.id).collect();
    let evidence = match view.node(config.master).and_then(|seen| seen.report?.disk_error.as_ref()) {
        Some(error) => Some(format!("cannot write to its disk ({error})")),
        None => health::probes(view, config.master)
            .or_else(|| proxies::finding(view, config.master))
            .map(|finding| finding.describe()),
    };
    let (master, evidence) = (view.name_of(config, config.master), evidence.unwrap_or("is unhealthy".into()));
    let is_behind = |(_, report): &(_, &NodeReport)| health::replication_problem(view, report).is_some();
    let mut message = format!("replacing the master {master}, which {evidence}");
    if voters.answering.iter().all(is_behind) && !config.holds_replies() {
        let seconds = MAX_LAG_MS / 1000;
        message += &format!("; no replica is receiving its writes, so up to {seconds} s of them may be lost");
    }
    (!nodes.is_empty()).then_some(Revocation { shard: view.index, epoch: config.epoch, nodes, message })
}

/// Whether the master is failing, but would keep its lease or its role.
fn is_failing(view: &View<'_>, config: &ShardConfig) -> bool {
    let voters = Voters::without_master(view, config);
    // A stopping master hands over by itself, and a dead one loses its lease anyway.
    let has_lost_lease = || voters.can_elect(|report| !report.bound);
    // Probes can find a hung master a moment before it counts as lost. A revocation would only delay that election.
    let is_hung = |seen: &Seen<'_>| seen.node.silent_ms >= config.failover.lease_ms && has_lost_lease();
    let is_gone = match &view.master {
        Some(Master::Lost(loss)) => loss.is_certain() || has_lost_lease(),
        _ => view.node(config.master).is_some_and(|seen| seen.leaving() || is_hung(seen)),
    };
    let is_against = |report: &NodeReport| is_against_master(view, config, report);
    let is_witness_against = health::operator_verdict(view, config.master).is_some_and(Verdict::is_failing);
    let are_proxies_against =
        voters.answering.iter().any(|(_, report)| proxies::prefer(view, report.id, config.master));
    !is_gone
        && (cannot_vote(view, config)
            || are_proxies_against
            || voters.with_witness(is_witness_against).are_majority(is_against))
}

/// Whether the master's disk prevents it from stepping down in a switchover.
fn cannot_vote(view: &View<'_>, config: &ShardConfig) -> bool {
    view.serving().is_some_and(|(_, report)| failed_to_promise(view, config, report))
}

fn is_against_master(view: &View<'_>, config: &ShardConfig, report: &NodeReport) -> bool {
    health::verdict(view, report.id, config.master).is_some_and(Verdict::is_failing)
}

/// What prevents the replacement of an unhealthy master, if anything.
pub(super) fn obstacle(view: &View<'_>, config: &ShardConfig) -> Option<Obstacle> {
    let voters = Voters::without_master(view, config);
    let is_healthier = |seen: &Seen<'_>, report: &NodeReport| {
        // The master's verdict says nothing about a replica, because the master's own fault affects it.
        let verdicts = health::verdicts(view, report.id, config.master);
        let is_fit = report.data == DataState::Live && report.disk_error.is_none() && !seen.leaving();
        // Under a fault of all nodes, the verdicts on a replica can be one probe behind those on the master.
        let is_healthy = verdicts.iter().any(|(_, verdict)| *verdict == Verdict::Healthy)
            && verdicts.iter().all(|(_, verdict)| !verdict.is_notable());
        // Even a slow replica is better than a master that serves nobody.
        let is_master_unusable = cannot_vote(view, config)
            || health::report_of(view, report.id).is_some_and(|it| it.is_master_unusable);
        let is_usable =
            !verdicts.iter().any(|(_, verdict)| verdict.symptom().is_some_and(Symptom::is_outage));
        let is_better_for_nodes = (cannot_vote(view, config) || is_against_master(view, config, report))
            && (is_healthy || (is_master_unusable && is_usable));
        is_fit
            && epoch_of(report) == config.epoch
            && (is_better_for_nodes || proxies::prefer(view, report.id, config.master))
    };
    let healthier: Vec<_> =
        voters.answering.iter().filter(|(seen, report)| is_healthier(seen, report)).collect();
    let state = |report: &NodeReport| health::revocation(view, report);
    if healthier.is_empty() && proxies::are_too_few(view, config.master) {
        Some(Obstacle::TooFewProxies)
    } else if healthier.is_empty() {
        Some(Obstacle::NoHealthierReplica)
    } else if !healthier.iter().any(|(seen, report)| is_up_to_date(view, seen, report)) {
        Some(Obstacle::ReplicasBehind)
    } else if !voters.can_elect(|report| state(report).is_some()) {
        Some(Obstacle::NoQuorum)
    } else if !voters.can_elect(|report| matches!(state(report), Some(State::Allowed | State::Active))) {
        Some(Obstacle::BackingOff)
    } else {
        None
    }
}

/// Whether a replica lacks at most [`MAX_LAG_MS`] of writes. The master's own report proves nothing, because the
/// master may have served its clients since. Older masters send no offsets in their heartbeats.
fn is_up_to_date(view: &View<'_>, seen: &Seen<'_>, report: &NodeReport) -> bool {
    health::report_of(view, report.id).is_some_and(|health| health.is_up_to_date)
        || health::data_age_ms(view, seen).is_some_and(|age| age < MAX_LAG_MS)
}
