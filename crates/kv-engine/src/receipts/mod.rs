//! Builds receipts from the observations of each reconciliation pass. A receipt records a failover or
//! switchover: when the need was detected, when the nodes promised and accepted, when writes resumed, and
//! what was lost. Elections that this operator did not run are detected by observing a new master.
//!
//! Receipts are stored in the status, so they survive an operator restart.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use kv_api::annotations::restarts::{Extent, LossCount, Record};
use kv_api::object::MicroTime;
use kv_api::{KvClusterStatus, Lost, Proposer, Receipt};
use kv_plan::restarts::RestartMonitor;
use kv_plan::{Action, Observed, Plan, Reason, ShardObserved, ShardPlan, Step};
use kv_protocol::control::NodeReport;
use kv_protocol::shard::ShardConfig;
use kv_protocol::terms::TermHistory;
use kv_types::id::{Epoch, NodeId};

use draft::Draft;

mod draft;
mod missed;
mod restarts;
mod returned;
#[cfg(test)]
mod tests;

/// Maximum number of failover records kept per cluster.
const KEPT: usize = 5;

/// A cluster's failover and switchover records.
#[derive(Debug, Default)]
pub struct Receipts {
    /// Completed failover records, newest first.
    kept: Vec<Receipt>,
    shards: BTreeMap<u16, Box<Shard>>,
    /// Counts of shard restarts with confirmed or possible data loss, by extent of the loss.
    losses: BTreeMap<Extent, LossCount>,
}

/// Per-shard state kept between reconciliation passes.
#[derive(Debug, Default)]
struct Shard {
    /// The last known master, and the epoch of its config.
    master: Option<(String, u64)>,
    /// The replication ID and offset that the master last reported.
    held: Option<(String, u64)>,
    /// The key count when a master was last seen accepting writes.
    keys: u64,
    /// The failover or switchover in progress.
    draft: Option<Draft>,
    /// The record of a completed election. It stays pending until the new master is seen accepting writes.
    open: Option<Receipt>,
    /// The run id of the master when it last accepted writes.
    run_id: Option<String>,
    /// The epoch of the last recorded failover, and the run ID of the master that was replaced.
    deposed: Option<(u64, String)>,
    /// The epoch of the last master that this operator proposed.
    proposed: Option<Epoch>,
    /// Epoch ranges that no observed failover covers, and whose terms may not all be known yet.
    /// Each range excludes its start and includes its end.
    unexplained: Vec<(Epoch, Epoch)>,
    /// The first epochs of the terms in `unexplained` that have a failover record.
    explained: BTreeSet<Epoch>,
    monitor: RestartMonitor,
}

/// A change to a failover record, to be reported as an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReceiptUpdate {
    /// The failover or switchover is complete: the new master accepts writes, or was itself replaced before
    /// accepting any.
    Changed(Receipt),
    /// The old master has rejoined and reported how much data it discarded.
    Returned(Receipt),
    /// The shard has restarted with confirmed or possible data loss.
    Restarted { receipt: Receipt, keys_before: Option<u64> },
}

impl Receipts {
    /// Resumes from the status and the restart record left by an earlier operator. Comparing the current
    /// masters with that status reveals failovers that happened in the meantime.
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

    /// The most recent failover records, newest first.
    pub fn list(&self) -> &[Receipt] {
        &self.kept
    }

    /// Makes the next pass create a receipt for a shard that started empty with this config, regardless of
    /// its previously known state.
    pub(crate) fn note_loss(&mut self, config: &ShardConfig, now: Timestamp) {
        let state = self.shards.entry(config.shard).or_default();
        let new = || (config.member(config.master).map(|member| member.name.clone()).unwrap_or_default(), 0);
        state.master =
            Some(state.master.take().filter(|(_, epoch)| *epoch < config.epoch.0).unwrap_or_else(new));
        state.keys = state.keys.max(1);
        state.draft = Some(Draft::of_loss(config.epoch, None, &MicroTime(micros(now))));
    }

    /// Processes a reconciliation pass, and returns the updates to report. `served` returns when a node was
    /// last seen accepting writes.
    pub fn observe(
        &mut self,
        observed: &Observed,
        plan: &Plan,
        served: impl Fn(&str) -> Option<Timestamp>,
        history: impl Fn(&ShardConfig) -> TermHistory,
        now: Timestamp,
    ) -> Vec<ReceiptUpdate> {
        let (now, mut news) = (MicroTime(micros(now)), Vec::new());
        let served = |name: &str| served(name).map(|time| MicroTime(micros(time)));
        // A shard that is removed and added again starts with fresh state.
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
            let (made, over) = state.observe(shard, config, seen, &served, &now);
            news.extend(over.map(ReceiptUpdate::Changed));
            if let Some(receipt) = made {
                // Nodes of earlier releases keep no term history, so their data loss can only be detected from
                // the election.
                if receipt.lost == Lost::All
                    && history.is_empty()
                    && has_accepted(config.master, config, seen)
                {
                    news.extend(self.count_loss(receipt.clone(), None, &now));
                }
                self.keep(0, receipt);
            }
            if has_accepted(config.master, config, seen) {
                news.extend(
                    self.report_missed(config, seen, &history, &now).into_iter().map(ReceiptUpdate::Changed),
                );
            }
            for restart in &restarts {
                news.extend(self.report_restart(shard.index, restart, &history, &now));
            }
            let state = self.shards.entry(shard.index).or_default();
            if let Some(receipt) = state.serve(config, seen, &history, &now) {
                self.replace(&receipt);
                news.push(ReceiptUpdate::Changed(receipt));
            }
            news.extend(self.returned(seen, &history).into_iter().map(ReceiptUpdate::Returned));
        }
        news
    }

    /// Inserts a failover record at this index. If the list is full, the oldest record is dropped, unless it
    /// was just inserted or is the only record of a total data loss.
    fn keep(&mut self, index: usize, receipt: Receipt) {
        self.kept.insert(index, receipt);
        let total_loss = self.kept.iter().position(|receipt| receipt.lost == Lost::All);
        if self.kept.len() > KEPT
            && let Some(oldest) = (0..=KEPT).rfind(|other| *other != index && Some(*other) != total_loss)
        {
            self.kept.remove(oldest);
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
    /// Processes a reconciliation pass. If the master has changed, returns the new receipt, along with the
    /// previous receipt if its master was never seen accepting writes.
    fn observe(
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
            // Ignore configs older than the known one.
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

    /// Detects that a shard that once had a master is being bootstrapped again, because no node has its data
    /// or configuration. The new master may have the same name as the old one.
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

    /// Records the progress of an ongoing failover or switchover.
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
            // An unrelated step may briefly be planned while requests to the nodes are in flight. Keep the
            // draft until the master accepts writes again.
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

    /// Returns the draft for the election that produced this config.
    fn draft(&mut self, config: &ShardConfig, seen: &ShardObserved, now: &MicroTime) -> Draft {
        let draft = self.draft.take();
        let own = draft.as_ref().is_some_and(|draft| draft.is_own(config.epoch));
        let reported = if own { None } else { Draft::of_nodes(seen, config.epoch) };
        reported.or(draft).unwrap_or_else(|| Draft::of_others(now.clone()))
    }

    /// Completes and returns the pending failover record once the new master accepts writes.
    fn serve(
        &mut self,
        config: &ShardConfig,
        seen: &ShardObserved,
        history: &TermHistory,
        now: &MicroTime,
    ) -> Option<Receipt> {
        let mut reports = seen.nodes.iter().filter_map(|node| node.report.as_ref());
        let leads = reports.find(|report| report.id == config.master && report.takes_writes())?;
        let mut receipt = self.open.take_if(|open| open.epoch <= config.epoch.0)?;
        // The operator sees an election by the nodes only after a delay, so prefer the master's own
        // timestamp.
        let reported = leads.serving_since_ms.and_then(draft::time).filter(|_| receipt.by == Proposer::Nodes);
        receipt.served = Some(reported.unwrap_or_else(|| now.clone()));
        receipt.interruption = receipt.interruption_ms().map(|ms| format!("{ms}ms"));
        // `AtLeast` can be due to unacknowledged writes or protocol overhead.
        if matches!(receipt.lost, Lost::Unknown | Lost::AtLeast)
            && history.is_drained_between(Epoch(receipt.epoch_before), Epoch(receipt.epoch))
        {
            (receipt.lost, receipt.discarded_bytes) = (Lost::None, None);
        }
        Some(receipt)
    }
}

/// Whether a node has accepted this configuration, and has therefore reported the terms that it knows up to then.
fn has_accepted(node: NodeId, config: &ShardConfig, seen: &ShardObserved) -> bool {
    let mut reports = seen.nodes.iter().filter_map(|node| node.report.as_ref());
    reports.any(|report| report.id == node && report.config.as_ref() == Some(config))
}

fn find(observed: &Observed, index: u16) -> Option<&ShardObserved> {
    observed.shards.iter().find(|shard| shard.index == index)
}

/// Truncates a timestamp to microseconds, the precision of the status.
fn micros(time: Timestamp) -> Timestamp {
    Timestamp::from_microsecond(time.as_microsecond()).unwrap_or(time)
}
