//! Bootstraps ("founds") a shard by creating its first configuration.

use std::cmp::Reverse;

use kv_protocol::control::{Consent, NodeReport};
use kv_protocol::shard::{Member, ShardConfig};
use kv_types::id::{Epoch, NodeId};
use kv_types::slot::{SlotSet, even_share};
use kv_types::source::Source;
use kv_types::topology::{Seat, assign_parents};

use crate::free::Free;
use crate::observed::Vote;
use crate::reason::Reason;
use crate::step::{Action, Step};
use crate::view::{Seen, View};
use crate::voters::epoch_after_loss;
use crate::{adoption, members};

/// Maximum age of a node's report at bootstrap. Bootstrap relies on the nodes having no configuration, and an
/// older report may be stale.
const FRESH_MS: u64 = 1000;

/// Maximum number of other shards' nodes listed in a wait reason. With a thousand shards, each may be waiting
/// for all the others.
const NAMED: usize = 12;

/// Bootstraps a shard that has never had a configuration, once all its nodes respond.
///
/// The shard gets its share of the unassigned slots: an even share in a new cluster, and usually none during
/// scale-out. Every other shard must therefore have reported its slots or be known to be new.
pub(super) fn found(view: &View<'_>, all: &[View<'_>], free: &Free) -> Step {
    let sources = view.spec.source.as_ref();
    let source = view.spec.source_of(view.index).cloned();
    // A shard that replicates from another cluster's master gets that master's slots.
    let (slots, founding_shards) = match sources.and_then(|sources| sources.slots(view.index)) {
        Some(slots) => (slots.clone(), None),
        None => {
            let shards = founding_shards(view, all);
            (share(view, all, shards, &free.slots), Some(shards))
        }
    };
    let epoch = |ordinal, id| voted_or_next(view, view.known_epoch(), ordinal, id);
    let doubtful = if slots.is_empty() || founding_shards.is_none() { &[][..] } else { &free.unheard };
    let founded = found_with(view, slots, source, epoch, |master| Reason::Founding { master });
    let others = || all.iter().filter(|other| other.index != view.index);
    // A shard that was never bootstrapped has no slots, even if its nodes are unresponsive.
    let unsure = others().filter(|other| other.config.is_none() && !(view.is_new && other.is_new));
    let max = if matches!(founded, Step::Do(..)) { NAMED } else { 0 };
    let nodes: Vec<_> = unsure.flat_map(unheard_founders).chain(doubtful.iter().cloned()).take(max).collect();
    match founded {
        Step::Do(..) if !nodes.is_empty() => Step::Wait(Reason::WaitingForNodes { nodes }),
        Step::Do(..)
            if founding_shards.is_some()
                && others().all(|other| other.config.is_none())
                && first(all) != Some(view.index) =>
        {
            Step::Wait(Reason::WaitingForFirstShard)
        }
        Step::Do(Action::Accept { mut config, first, then }, reason) => {
            config.founding_shards = founding_shards;
            Step::Do(Action::Accept { config, first, then }, reason)
        }
        step => step,
    }
}

/// The shard to bootstrap first: the one that the witness has already voted on, or else the first whose nodes
/// are ready.
fn first(all: &[View<'_>]) -> Option<u16> {
    let begun = all.iter().find(|view| view.witness.is_some());
    let first = || all.iter().find(|view| !view.is_new || unheard_founders(view).is_empty());
    begun.or_else(first).map(|view| view.index)
}

/// The number of shards across which the slots are initially divided.
///
/// The first shard's initial configuration fixes this number, because the spec may change before all shards
/// are bootstrapped.
fn founding_shards(view: &View<'_>, all: &[View<'_>]) -> u16 {
    let known = all.iter().filter_map(|other| other.config?.founding_shards).next();
    known.unwrap_or(view.spec.shards)
}

/// The `free` slots to assign to a new shard: the unassigned part of its even share. The first new shard also
/// gets the slots of any shard that lost all its nodes.
fn share(view: &View<'_>, all: &[View<'_>], shards: u16, free: &SlotSet) -> SlotSet {
    let mut new = all.iter().filter(|other| other.config.is_none()).map(|other| other.index);
    if new.next() == Some(view.index) {
        new.fold(free.clone(), |free, other| free.without(&even_share(other, shards)))
    } else {
        even_share(view.index, shards).intersection(free)
    }
}

/// Bootstraps a shard again after all its members were permanently lost. It keeps its slots, unless other
/// shards show that its configuration is stale.
pub(super) fn found_anew(view: &View<'_>, old: &ShardConfig) -> Step {
    let old = view.claims.settle(old);
    let wanted = view.spec.source_of(view.index);
    let source = old.source.as_ref().map(|old| wanted.unwrap_or(old).clone());
    let epoch = |ordinal, id| {
        let epoch = epoch_after_loss(view, &old, ordinal);
        let voted = view.witness.is_some_and(|vote| vote.epoch == epoch);
        if voted { voted_or_next(view, epoch, ordinal, id) } else { epoch }
    };
    let reason = |master| Reason::FoundingAnew { master };
    let founded = found_with(view, old.slots.clone(), source, epoch, reason);
    match founded {
        // Committed slot transfers remain valid even though the nodes that committed them are gone.
        Step::Do(Action::Accept { mut config, first, then }, reason) => {
            config.given.clone_from(&old.given);
            config.taken.clone_from(&old.taken);
            config.left = old.left.clone();
            config.founding_shards = old.founding_shards;
            Step::Do(Action::Accept { config, first, then }, reason)
        }
        step => step,
    }
}

/// Returns `known` if the witness voted for this master in that epoch, and otherwise the next epoch.
///
/// The witness votes once per epoch. If it voted for another node, that node may since have lost its volume
/// while an unresponsive node still has the configuration.
fn voted_or_next(view: &View<'_>, known: Epoch, ordinal: u16, id: NodeId) -> Epoch {
    let vote = Vote { epoch: known, master: id };
    if view.witness == Some(vote) { known } else { known.next_for(ordinal) }
}

/// Returns the step that bootstraps a shard with these slots, or the reason to wait.
fn found_with(
    view: &View<'_>,
    slots: SlotSet,
    source: Option<Source>,
    epoch: impl Fn(u16, NodeId) -> Epoch,
    reason: impl Fn(String) -> Reason,
) -> Step {
    let missing = unheard_founders(view);
    let founders: Vec<_> = view.answering().filter(|(seen, _)| view.wants(seen.node.ordinal)).collect();
    if !missing.is_empty() {
        return Step::Wait(Reason::WaitingForNodes { nodes: missing });
    }
    if let Some(wait) = source.as_ref().and_then(|source| adoption::would_lose(&founders, source)) {
        return Step::Wait(wait);
    }
    // A volume may already contain data, such as a snapshot placed there by a user. The node with the most
    // data becomes master.
    let worth = |(seen, report): &&(&Seen<'_>, &NodeReport)| {
        let healthy = report.disk_error.is_none();
        // Keeping the master of an earlier attempt avoids having to fence it.
        let has_vote = view.witness.is_some_and(|vote| vote.master == report.id);
        let calm = view.calm == Some(report.id);
        (
            report.data,
            report.write_epoch,
            report.offset,
            report.keys,
            healthy,
            has_vote,
            calm,
            Reverse(seen.node.ordinal),
        )
    };
    let Some((master, report)) = founders.iter().max_by_key(worth) else {
        return Step::Wait(Reason::WaitingForNodes { nodes: missing });
    };
    let epoch = epoch(master.node.ordinal, report.id);
    let reason = reason(master.node.name.clone());
    if let Some(earlier) = unfenced_master(view).filter(|earlier| earlier.id != report.id) {
        // A promise must be persisted, so this step repeats until the disk is repaired or replaced. Lost data is the
        // more important reason, because the operator asks for a confirmation.
        let is_blocked = earlier.disk_error.is_some() && view.config.is_none();
        let reason = if is_blocked { Reason::DiskFull { nodes: view.disk_errors() } } else { reason };
        return Step::Do(
            Action::Prepare { epoch, nodes: vec![earlier.id], consent: Consent::IfSilent },
            reason,
        );
    }
    let config = ShardConfig { source, ..first_config(view, &founders, report.id, epoch, slots) };
    let then = founders.iter().map(|(_, other)| other.id).filter(|&id| id != report.id).collect();
    Step::Do(Action::Accept { config: Box::new(config), first: report.id, then }, reason)
}

/// The master of an earlier bootstrap attempt, unless it has promised a newer epoch or lost its volume.
///
/// That node may have started serving since its last report, so choosing another could give the shard two
/// masters. Its reply to a promise request either reveals the configuration or rules out accepting it later.
fn unfenced_master<'a>(view: &View<'a>) -> Option<&'a NodeReport> {
    let vote = earlier_attempt(view)?;
    view.node(vote.master)?.report.filter(|report| report.promised <= vote.epoch)
}

/// The name of an earlier attempt's master, if it is now a surplus node that the workload has yet to recreate.
fn absent_master(view: &View<'_>) -> Option<String> {
    let vote = earlier_attempt(view)?;
    let ordinal = (view.nodes_wanted()..view.workload_nodes?).find(|&ordinal| vote.epoch.is_for(ordinal))?;
    Some(view.node_name(ordinal)).filter(|name| view.named(name).is_none())
}

/// The witness's vote for a configuration that no node has reported.
fn earlier_attempt(view: &View<'_>) -> Option<Vote> {
    view.witness.filter(|vote| view.config.is_none_or(|config| config.epoch < vote.epoch))
}

/// Names of nodes that may have an unreported configuration or data. Bootstrap waits until there are none.
fn unheard_founders(view: &View<'_>) -> Vec<String> {
    let heard = view.answering().filter(|(seen, _)| view.wants(seen.node.ordinal)).count();
    // The unresponsive nodes of a new shard have no state, so bootstrap as soon as enough nodes respond to
    // acknowledge writes.
    if view.is_new && heard >= usize::from(view.spec.acknowledge.copies()).max(1) {
        let doubtful = view.nodes.iter().filter(|seen| seen.node.report.is_some());
        let stale = doubtful.filter(|seen| !seen.answers || seen.node.silent_ms >= FRESH_MS);
        return stale.map(|seen| seen.node.name.clone()).collect();
    }
    // An unresponsive surplus node may also have a configuration, and a node with a stale report may have
    // accepted one since.
    let unheard = |seen: &&Seen<'_>| {
        let stale = seen.node.silent_ms >= FRESH_MS;
        if view.wants(seen.node.ordinal) { seen.answers && stale } else { !seen.answers || stale }
    };
    let mut missing = view.missing();
    missing.extend(view.nodes.iter().filter(unheard).map(|seen| seen.node.name.clone()));
    missing.extend(absent_master(view));
    missing
}

fn first_config(
    view: &View<'_>,
    founders: &[(&Seen<'_>, &NodeReport)],
    master: NodeId,
    epoch: Epoch,
    slots: SlotSet,
) -> ShardConfig {
    let seat = |&(seen, report): &(&Seen<'_>, &NodeReport)| Seat {
        id: report.id,
        fitness: members::fitness(Some(seen)),
        parent: None,
    };
    let seats: Vec<_> = founders.iter().map(seat).collect();
    let parents = assign_parents(view.spec.topology, master, &seats);
    let member =
        |report: &NodeReport| Member { parent: parents.get(&report.id).copied(), ..members::member(report) };
    let members = members::sorted(founders.iter().map(|(_, report)| member(report)).collect());
    ShardConfig {
        acknowledge: view.spec.acknowledge,
        topology: view.spec.topology,
        failover: view.spec.failover,
        ..ShardConfig::new(view.observed.uid.clone(), view.index, epoch, master, members, slots)
    }
}
