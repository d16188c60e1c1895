//! The first config of a shard.

use std::cmp::Reverse;

use crate::control::NodeReport;
use crate::id::{Epoch, NodeId};
use crate::plan::free::Free;
use crate::plan::observed::Vote;
use crate::plan::reason::Reason;
use crate::plan::step::{Action, Step};
use crate::plan::view::{Seen, View};
use crate::plan::voters::epoch_after_loss;
use crate::plan::{adoption, members};
use crate::shard::{Member, ShardConfig};
use crate::slot::{SlotSet, even_share};
use crate::source::Source;
use crate::topology::{Seat, assign_parents};

/// How old the last answer of a founder may be. A shard is founded only if its nodes say that they have no config, and an
/// older answer may be out of date.
const FRESH_MS: u64 = 1000;

/// How many nodes of other shards a shard names that waits for them. Each of a thousand shards may wait for all others.
const NAMED: usize = 12;

/// Founds a shard that never had a config, once all of its nodes answer.
///
/// The shard gets its share of the slots that no shard has. In a new cluster that is an even share; in a cluster that grows
/// it is usually nothing. So every other shard must have said which slots it has, or that it is new as well.
pub(super) fn found(view: &View<'_>, all: &[View<'_>], free: &Free) -> Step {
    let sources = view.spec.source.as_ref();
    let source = view.spec.source_of(view.index).cloned();
    // A shard that follows a master of another cluster has the slots of that master.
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
    // A shard that was never founded has no slots, even if its nodes are silent.
    let unsure = others().filter(|other| other.config.is_none() && !(view.is_new && other.is_new));
    let most = if matches!(founded, Step::Do(..)) { NAMED } else { 0 };
    let nodes: Vec<_> =
        unsure.flat_map(unheard_founders).chain(doubtful.iter().cloned()).take(most).collect();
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

/// The shard that is founded before all others: the one that the witness has already voted for, or else the first one whose
/// nodes are ready.
fn first(all: &[View<'_>]) -> Option<u16> {
    let begun = all.iter().find(|view| view.witness.is_some());
    let first = || all.iter().find(|view| !view.is_new || unheard_founders(view).is_empty());
    begun.or_else(first).map(|view| view.index)
}

/// Among how many shards all slots are divided.
///
/// The first config of the first shard says so, and the other shards keep to it. The spec may change before all shards are
/// founded.
fn founding_shards(view: &View<'_>, all: &[View<'_>]) -> u16 {
    let known = all.iter().filter_map(|other| other.config?.founding_shards).next();
    known.unwrap_or(view.spec.shards)
}

/// The slots that a new shard gets of the `free` ones: its share of all slots, as far as no shard has them. The first new
/// shard also gets the slots of a shard that lost all of its nodes.
fn share(view: &View<'_>, all: &[View<'_>], shards: u16, free: &SlotSet) -> SlotSet {
    let mut new = all.iter().filter(|other| other.config.is_none()).map(|other| other.index);
    if new.next() == Some(view.index) {
        new.fold(free.clone(), |free, other| free.without(&even_share(other, shards)))
    } else {
        even_share(view.index, shards).intersection(free)
    }
}

/// Founds a shard again whose members are all gone for good. It keeps its slots, unless other shards know of a newer
/// config.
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
        // Transfers of slots stay decided, even though the nodes that decided them are gone.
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

/// The epoch `known` if the witness has voted for this master under it, or else the next one.
///
/// The witness votes once in an epoch. If it voted for another node, that node may have lost its volume since, and a silent
/// node may know the config.
fn voted_or_next(view: &View<'_>, known: Epoch, ordinal: u16, id: NodeId) -> Epoch {
    let vote = Vote { epoch: known, master: id };
    if view.witness == Some(vote) { known } else { known.next_for(ordinal) }
}

/// Founds a shard with these slots, or says what it waits for.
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
    // A volume may hold data already, such as a snapshot that a user put there. The node with the most data leads.
    let worth = |(seen, report): &&(&Seen<'_>, &NodeReport)| {
        let healthy = report.disk_error.is_none();
        let calm = view.calm == Some(report.id);
        (
            report.data,
            report.write_epoch,
            report.offset,
            report.keys,
            healthy,
            calm,
            Reverse(seen.node.ordinal),
        )
    };
    let Some((master, report)) = founders.iter().max_by_key(worth) else {
        return Step::Wait(Reason::WaitingForNodes { nodes: missing });
    };
    let epoch = epoch(master.node.ordinal, report.id);
    let config = ShardConfig { source, ..first_config(view, &founders, report.id, epoch, slots) };
    let then = founders.iter().map(|(_, other)| other.id).filter(|&id| id != report.id).collect();
    Step::Do(
        Action::Accept { config: Box::new(config), first: report.id, then },
        reason(master.node.name.clone()),
    )
}

/// Names of the nodes that may hold a config or data, and have not said so. A shard is founded when there are none.
fn unheard_founders(view: &View<'_>) -> Vec<String> {
    let heard = view.answering().filter(|(seen, _)| view.wants(seen.node.ordinal)).count();
    // The silent nodes of a new shard hold nothing. So it is founded as soon as enough nodes answer for acknowledged
    // writes.
    if view.is_new && heard >= usize::from(view.spec.acknowledge.copies()).max(1) {
        let doubtful = view.nodes.iter().filter(|seen| seen.node.report.is_some());
        let stale = doubtful.filter(|seen| !seen.answers || seen.node.silent_ms >= FRESH_MS);
        return stale.map(|seen| seen.node.name.clone()).collect();
    }
    // A silent node beyond the spec may hold a config, too. A node whose last answer is old may have accepted one since.
    let unheard = |seen: &&Seen<'_>| {
        let stale = seen.node.silent_ms >= FRESH_MS;
        if view.wants(seen.node.ordinal) { seen.answers && stale } else { !seen.answers || stale }
    };
    let mut missing = view.missing();
    missing.extend(view.nodes.iter().filter(unheard).map(|seen| seen.node.name.clone()));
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
