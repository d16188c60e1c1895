//! Receipts of changes of master, made from what each pass sees: when the need was detected, when nodes promised and
//! accepted, when the new master took writes, and what was lost. If others held the election, for instance while no
//! operator ran, it is noticed by the new master.
//!
//! Receipts also stand in the status, so that another operator can go on from there.

use std::collections::{BTreeMap, BTreeSet};

use crate::object::MicroTime;
use jiff::Timestamp;
use kv_core::control::NodeReport;
use kv_core::id::Epoch;
use kv_core::plan::{Action, Observed, Plan, Reason, ShardObserved, ShardPlan, Step};
use kv_core::shard::ShardConfig;
use kv_core::terms::{RestartMonitor, TermHistory};

use crate::crd::{KvClusterStatus, Lost, Proposer, Receipt};
use crate::restarts::{Extent, LossCount, Record};
use draft::Draft;

mod draft;
mod missed;
mod restarts;
mod returned;
#[cfg(test)]
mod tests;

/// How many receipts are kept for a cluster.
const KEPT: usize = 5;

/// The receipts of a cluster.
#[derive(Debug, Default)]
pub struct Receipts {
    /// The finished receipts, the latest first.
    kept: Vec<Receipt>,
    shards: BTreeMap<u16, Box<Shard>>,
    /// The restarts that have lost data, or may have.
    losses: BTreeMap<Extent, LossCount>,
}

/// What the engine remembers of a shard between passes.
#[derive(Debug, Default)]
struct Shard {
    /// The last known master, and the epoch of its config.
    master: Option<(String, u64)>,
    /// The history and offset that the master last reported.
    held: Option<(String, u64)>,
    /// The number of keys when a master was last seen to take writes.
    keys: u64,
    /// A change of master that is under way.
    draft: Option<Draft>,
    /// The receipt of a finished change, until the new master is seen to take writes.
    open: Option<Receipt>,
    /// The run id of the master when it last accepted writes.
    run_id: Option<String>,
    /// The epoch of the last receipt, and the run id of its old master.
    deposed: Option<(u64, String)>,
    /// The epoch of the last master that this operator proposed.
    proposed: Option<Epoch>,
    /// Ranges of epochs (exclusive, inclusive) that no receipt covers, and that have yet to be looked up in the
    /// term history.
    unexplained: Vec<(Epoch, Epoch)>,
    monitor: RestartMonitor,
}

/// News about a receipt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// The change is over: the new master takes writes, or was replaced before it did.
    Changed(Receipt),
    /// The old master has returned, and reported how much it discarded.
    Returned(Receipt),
    /// The shard has restarted with less data than it had, or may have.
    Restarted { receipt: Receipt, keys_before: Option<u64> },
}

impl Receipts {
    /// Continues from the status and the record of an earlier operator. If the master is no longer the one in
    /// the status, it was changed in the meantime.
    pub(crate) fn of(status: Option<&KvClusterStatus>, mut record: Record) -> Self {
        let mut shards = BTreeMap::<u16, Box<Shard>>::new();
        for shard in status.into_iter().flat_map(|status| &status.shards) {
            let Some(master) = shard.master.clone() else { continue };
            let state = shards.entry(shard.index).or_default();
            let owns_data = shard.source.is_none() && !shard.slots.is_empty();
            state.master = Some((master, shard.epoch));
            state.keys = shard.usage.as_ref().map_or(0, |usage| usage.keys);
            let checkpoint = record.checked.remove(&shard.index);
            state.monitor = RestartMonitor::resume(checkpoint, owns_data.then_some(Epoch(shard.epoch)));
        }
        for (index, checkpoint) in record.checked {
            shards.entry(index).or_default().monitor = RestartMonitor::resume(Some(checkpoint), None);
        }
        let kept = status.map(|status| status.failovers.clone()).unwrap_or_default();
        Self { kept, shards, losses: record.losses }
    }

    /// The last receipts, the latest first.
    pub(crate) fn list(&self) -> &[Receipt] {
        &self.kept
    }

    /// Has the next pass make a receipt for a shard that has started empty with this config, whatever is known of it before.
    pub(crate) fn note_loss(&mut self, config: &ShardConfig, now: Timestamp) {
        let state = self.shards.entry(config.shard).or_default();
        let new = || (config.member(config.master).map(|member| member.name.clone()).unwrap_or_default(), 0);
        state.master =
            Some(state.master.take().filter(|(_, epoch)| *epoch < config.epoch.0).unwrap_or_else(new));
        state.keys = state.keys.max(1);
        state.draft = Some(Draft::of_loss(config.epoch, None, &MicroTime(micros(now))));
    }

    /// Takes in a pass, and returns what is new. `served` says when a node was last seen to take writes.
    pub fn look(
        &mut self,
        observed: &Observed,
        plan: &Plan,
        served: impl Fn(&str) -> Option<Timestamp>,
        history: impl Fn(&ShardConfig) -> TermHistory,
        now: Timestamp,
    ) -> Vec<News> {
        let (now, mut news) = (MicroTime(micros(now)), Vec::new());
        let served = |name: &str| served(name).map(|time| MicroTime(micros(time)));
        // A shard that was removed and comes back is a new one.
        let there: BTreeSet<u16> = plan.shards.iter().map(|shard| shard.index).collect();
        self.shards.retain(|index, _| there.contains(index));
        for shard in &plan.shards {
            let Some(seen) = find(observed, shard.index) else { continue };
            let state = self.shards.entry(shard.index).or_default();
            if let Step::Do(Action::Accept { config, .. }, _) = &shard.step
                && !shard.serving
            {
                state.proposed = Some(config.epoch);
            }
            let Some(config) = shard.config.as_ref() else {
                state.note_new_founding(shard, &served, &now);
                continue;
            };
            let history = history(config);
            let restarts = state.monitor.observe(config, &seen.nodes, &history);
            if !restarts.is_empty() && state.master.take_if(|(_, epoch)| *epoch > config.epoch.0).is_some() {
                // The nodes have forgotten their epochs, so this config is the newest despite its epoch.
                state.open = None;
            }
            let (made, over) = state.look(shard, config, seen, &served, &now);
            news.extend(over.map(News::Changed));
            if let Some(receipt) = made {
                // Nodes of earlier releases keep no term history, so only the election shows their loss.
                if receipt.lost == Lost::All && history.is_empty() && master_has_accepted(config, seen) {
                    news.extend(self.count_loss(receipt.clone(), None, &now));
                }
                self.keep(0, receipt);
            }
            if master_has_accepted(config, seen) {
                news.extend(self.report_missed(shard.index, &history, &now).into_iter().map(News::Changed));
            }
            for restart in &restarts {
                news.extend(self.report_restart(shard.index, restart, &history, &now));
            }
            let state = self.shards.entry(shard.index).or_default();
            if let Some(receipt) = state.serve(config, seen, &now) {
                self.replace(&receipt);
                news.push(News::Changed(receipt));
            }
            news.extend(self.returned(seen, &history).into_iter().map(News::Returned));
        }
        news
    }

    /// Inserts a receipt at this index. If the list is full, the oldest receipt goes, unless it is the only
    /// one of a total loss.
    fn keep(&mut self, index: usize, receipt: Receipt) {
        self.kept.insert(index, receipt);
        if self.kept.iter().position(|receipt| receipt.lost == Lost::All) == Some(KEPT) {
            self.kept.remove(KEPT - 1);
        }
        self.kept.truncate(KEPT);
    }

    fn replace(&mut self, receipt: &Receipt) {
        let same = |one: &&mut Receipt| (one.shard, one.epoch) == (receipt.shard, receipt.epoch);
        if let Some(old) = self.kept.iter_mut().find(same) {
            old.clone_from(receipt);
        }
    }
}

impl Shard {
    /// Takes in a pass. Returns the receipt of a new change, and the receipt before it, if that one's master was never
    /// seen to take writes.
    fn look(
        &mut self,
        plan: &ShardPlan,
        config: &ShardConfig,
        seen: &ShardObserved,
        served: &impl Fn(&str) -> Option<MicroTime>,
        now: &MicroTime,
    ) -> (Option<Receipt>, Option<Receipt>) {
        let Some(name) = config.member(config.master).map(|member| member.name.clone()) else {
            return (None, None);
        };
        let known = self.master.replace((name.clone(), config.epoch.0));
        let known_epoch = known.as_ref().map(|(_, epoch)| Epoch(*epoch));
        // Clients do not notice a failover in a shard without slots, such as one that is being removed.
        let has_slots = !config.slots.is_empty() || !config.given.is_empty();
        let made = match known {
            Some((from, before))
                if (from != name || self.keys > 0 && self.is_founded_anew()) && before < config.epoch.0 =>
            {
                let last_served = served(&from);
                self.deposed = self.run_id.take().map(|run_id| (config.epoch.0, run_id));
                let receipt = self.draft(config, seen, now).receipt(
                    (from, before),
                    name.clone(),
                    config,
                    last_served,
                    now,
                );
                has_slots.then_some(receipt)
            }
            // An older config than the known one changes nothing.
            Some(known) if known.1 > config.epoch.0 => {
                self.master = Some(known);
                return (None, None);
            }
            _ => None,
        };
        let until = made.as_ref().map_or(config.epoch, |receipt| Epoch(receipt.epoch_before));
        self.unexplained
            .extend(known_epoch.filter(|known| has_slots && *known < until).map(|known| (known, until)));
        let over = made.as_ref().and_then(|receipt| self.open.replace(receipt.clone()));
        self.note(plan, config, seen, served(&name), now);
        (made, over)
    }

    /// Notes that a shard is founded as if it were new, though it had a master: all its data are gone, and no node
    /// knows of it any more. The new master may have the same name as the old one.
    fn note_new_founding(
        &mut self,
        plan: &ShardPlan,
        served: &impl Fn(&str) -> Option<MicroTime>,
        now: &MicroTime,
    ) {
        if let Step::Do(Action::Accept { config, .. }, Reason::Founding { .. }) = &plan.step
            && let Some((master, _)) = &self.master
            && !self.is_founded_anew()
        {
            self.draft = Some(Draft::of_loss(config.epoch, served(master), now));
        }
    }

    fn is_founded_anew(&self) -> bool {
        self.draft.as_ref().is_some_and(Draft::is_anew)
    }

    /// Notes the progress of a change that is under way.
    fn note(
        &mut self,
        plan: &ShardPlan,
        config: &ShardConfig,
        seen: &ShardObserved,
        last_served: Option<MicroTime>,
        now: &MicroTime,
    ) {
        let master = seen.nodes.iter().filter_map(|node| node.report.as_ref());
        let master = master.into_iter().find(|report| report.id == config.master);
        if let Some(report) = master.filter(|report| report.takes_writes()) {
            self.keys = report.keys;
            self.run_id = Some(report.run_id.clone());
        }
        if let Some(report) = master {
            self.held = Some((report.replid.clone(), report.offset));
        }
        let (action, reason) = match &plan.step {
            Step::Do(action, reason) => (Some(action), Some(reason)),
            Step::Wait(reason) => (None, Some(reason)),
            Step::Nothing => (None, None),
        };
        let cause = reason.and_then(|reason| Some((reason, reason.cause(self.draft.is_some())?)));
        let Some((reason, cause)) = cause else {
            // While nodes are being asked, another step may be planned for a moment. The draft stays until the master
            // takes writes again.
            if master.is_some_and(NodeReport::takes_writes) {
                self.draft = None;
            }
            return;
        };
        let draft = self.draft.get_or_insert_with(|| Draft::new(cause.clone(), now.clone()));
        draft.note(reason, cause, last_served);
        if let Some(action) = action {
            draft.propose(action, config, seen, self.held.as_ref(), now);
        }
    }

    /// What is known of the change that made this config.
    fn draft(&mut self, config: &ShardConfig, seen: &ShardObserved, now: &MicroTime) -> Draft {
        let draft = self.draft.take();
        let own = draft.as_ref().is_some_and(|draft| draft.is_own(config.epoch));
        let told = if own { None } else { Draft::of_nodes(seen, config.epoch) };
        told.or(draft).unwrap_or_else(|| Draft::of_others(now.clone()))
    }

    /// Returns the receipt of the last change, once its master takes writes.
    fn serve(&mut self, config: &ShardConfig, seen: &ShardObserved, now: &MicroTime) -> Option<Receipt> {
        let mut reports = seen.nodes.iter().filter_map(|node| node.report.as_ref());
        let leads = reports.find(|report| report.id == config.master && report.takes_writes())?;
        let mut receipt = self.open.take_if(|open| open.epoch <= config.epoch.0)?;
        // The nodes changed the master some time before it is seen here.
        let told = leads.serving_since_ms.and_then(draft::time).filter(|_| receipt.by == Proposer::Nodes);
        receipt.served = Some(told.unwrap_or_else(|| now.clone()));
        receipt.interruption = receipt.interruption_ms().map(|ms| format!("{ms}ms"));
        Some(receipt)
    }
}

/// Whether the master has accepted this configuration, and has therefore reported its term.
fn master_has_accepted(config: &ShardConfig, seen: &ShardObserved) -> bool {
    let mut reports = seen.nodes.iter().filter_map(|node| node.report.as_ref());
    reports.any(|report| report.id == config.master && report.config.as_ref() == Some(config))
}

fn find(observed: &Observed, index: u16) -> Option<&ShardObserved> {
    observed.shards.iter().find(|shard| shard.index == index)
}

/// A time in microseconds: the status keeps no finer ones.
fn micros(time: Timestamp) -> Timestamp {
    Timestamp::from_microsecond(time.as_microsecond()).unwrap_or(time)
}
