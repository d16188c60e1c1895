//! The election of a new master after the old one was lost: ask for promises, then send the config.

use kv_protocol::control::{Consent, DataState, NodeReport};
use kv_protocol::quorum::Acknowledge;
use kv_protocol::shard::ShardConfig;
use kv_types::id::Epoch;
use kv_types::slot::SlotSet;

use crate::reason::{Loss, Reason};
use crate::step::{Action, Step};
use crate::view::{View, epoch_of};
use crate::voters::{Voters, next_epoch, others_may_have_decided};
use crate::{force, founding, members, ranking};

/// The next step towards a new master.
pub(super) fn elect(view: &View<'_>, config: &ShardConfig, loss: Loss) -> Step {
    if !view.claims.unheard.is_empty() {
        return Step::Wait(Reason::WaitingForNodes { nodes: view.claims.unheard.clone() });
    }
    // The witness is bound by the lease that it granted, unless the master holding it has definitely stopped.
    let released = loss.is_certain() && view.bound_to == Some(config.master);
    let witness = view.bound_ms.is_some_and(|bound| bound == 0 || released);
    let mut voters = Voters::of(view, config, witness);
    if view.is_master_unhealthy() {
        voters = voters.except(config.master);
    }
    if voters.members.is_empty() {
        return founding::found_anew(view, config);
    }
    // Nodes and the witness stay bound for a moment after a revocation.
    let lease_runs_out =
        view.is_master_unhealthy() && Voters::without_master(view, config).can_elect(|_| true);
    let (quorum, best) = (lease_runs_out || voters.can_elect(|_| true), ranking::best(&voters));
    let awaited = best.and_then(|(_, best)| awaited_master(&voters, config, best));
    if let Some(step) = force::force(view, config, &loss, quorum && best.is_some() && awaited.is_none()) {
        return step;
    }
    if !quorum {
        let (needed, answering, missing) = (voters.needed(), voters.answering.len(), voters.missing());
        return Step::Wait(Reason::NoQuorum { loss, needed, answering, missing });
    }
    let Some((best, report)) = best else {
        return Step::Wait(Reason::NoCandidate { loss, missing: voters.missing() });
    };
    if let Some(master) = awaited {
        return Step::Wait(Reason::NoCandidate { loss, missing: vec![master] });
    }
    let candidate = best.node.name.clone();
    let epoch = next_epoch(view, config, best.node.ordinal);
    let promised = |report: &NodeReport| report.promised == epoch;
    // A master that may still be running must not be replaced while voters hear from it. Such a voter may
    // have promised anyway, after being told that the master agreed. That promise does not count while the
    // master may still rely on its lease.
    let lets_go = |report: &NodeReport| loss.is_certain() || !report.bound;
    if promised(report) && voters.can_elect(|other| promised(other) && lets_go(other)) {
        let reason = match ranking::best_data(&voters) {
            DataState::Empty | DataState::Syncing if config.source.is_none() => {
                Reason::FoundingAnew { master: candidate }
            }
            _ => Reason::Promoting { loss, master: candidate },
        };
        // A barrier in the data shows that the shard was cut over from its source.
        let source = config.source.clone().filter(|_| ranking::history_epoch(&voters, report) == Epoch(0));
        let config = ShardConfig { source, ..view.claims.settle(config) };
        return promote(view, &config, report, epoch, reason);
    }
    if !voters.can_elect(lets_go) {
        if lease_runs_out {
            return Step::Wait(Reason::Electing { loss, candidate });
        }
        let hearing = voters.answering.iter().filter(|(_, other)| !lets_go(other));
        let nodes = hearing.map(|(seen, _)| seen.node.name.clone()).collect();
        return Step::Wait(Reason::HeardByOthers { loss, nodes });
    }
    let nodes = voters.without_promise(epoch);
    let consent = if loss.is_certain() { Consent::Ended } else { Consent::IfSilent };
    Step::Do(Action::Prepare { epoch, nodes, consent }, Reason::Electing { loss, candidate })
}

/// Describes the master that the election must wait for, because it was shut down and its volume has
/// acknowledged writes that the `best` candidate lacks. Returns `None` if the election can proceed.
fn awaited_master(voters: &Voters<'_, '_>, config: &ShardConfig, best: &NodeReport) -> Option<String> {
    let view = voters.view;
    let stop = view.stop(config).filter(|stop| stop.is_persistent && !stop.is_reached_by(best))?;
    let has_quorum_copies =
        matches!(config.acknowledge, Acknowledge::Quorum { copies: 2.., .. }) && config.overlap.is_empty();
    let has_returned = voters.answering.iter().any(|(_, report)| report.id == stop.master);
    (!has_quorum_copies && !has_returned && !view.gone(config, stop.master)).then(|| {
        format!(
            "{}, whose volume has writes that no replica received before it was shut down; to discard them \
             instead, set spec.failover.onQuorumLoss to ForceWithPossibleDataLoss",
            view.name_of(config, stop.master)
        )
    })
}

/// The next step towards a new master, planned by a node, which sees only its own shard.
///
/// If the newest configuration may be lost, the shard's slots can be inferred only from the other shards. In a
/// multi-shard cluster, the election then waits for an operator.
///
/// The election also waits if all nodes have restarted and some volumes are missing. Only the operator knows whether a
/// user is reattaching those volumes, which may have newer data.
pub(super) fn elect_alone(view: &View<'_>, config: &ShardConfig, loss: Loss) -> Step {
    let is_only_shard = config.slots == SlotSet::all();
    let gone = config.voters().filter(|voter| view.gone(config, voter.id));
    let missing: Vec<_> = gone.map(|voter| voter.name.clone()).collect();
    let best_data = view.answering().map(|(_, report)| report.data).max();
    if view.answering().any(|(seen, report)| config.is_superseded(report.promised, seen.node.ordinal)) {
        let missing = vec!["the members that were added after this node's volume was written".to_owned()];
        return Step::Wait(Reason::NoCandidate { loss, missing });
    }
    if !missing.is_empty() && best_data == Some(DataState::Restored) {
        return Step::Wait(Reason::NoCandidate { loss, missing });
    }
    if is_only_shard || !others_may_have_decided(view, config) {
        return elect(view, config, loss);
    }
    let (needed, answering) = (config.electorate().majority(false), view.answering().count());
    Step::Wait(Reason::NoQuorum { loss, needed, answering, missing })
}

/// Sends the configuration that promotes `master`. If it is a former member, it rejoins the shard.
fn promote(view: &View<'_>, config: &ShardConfig, master: &NodeReport, epoch: Epoch, reason: Reason) -> Step {
    let mut all = config.members.clone();
    if config.member(master.id).is_none() {
        all.push(members::member(master));
    }
    let members = members::with_parents(view, config, master.id, members::sorted(all));
    let then = view
        .answering()
        .filter(|(_, report)| report.id != master.id)
        .filter(|(_, report)| config.member(report.id).is_some() || epoch_of(report) > Epoch(0))
        .map(|(_, report)| report.id)
        .collect();
    let former = config.former.iter().filter(|former| former.id != master.id).cloned().collect();
    let config = ShardConfig { epoch, master: master.id, members, former, ..config.clone() };
    Step::Do(Action::Accept { config: Box::new(config), first: master.id, then }, reason)
}
