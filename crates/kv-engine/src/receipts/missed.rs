//! Creates records for failovers that no reconciliation pass has observed.
//!
//! While no operator runs, the master can change several times, and even return to the same node. Only the
//! term history shows the earlier failovers.

use kv_api::object::MicroTime;
use kv_api::{Proposer, Receipt, ReceiptKind};
use kv_plan::ShardObserved;
use kv_protocol::shard::ShardConfig;
use kv_protocol::terms::{DataLoss, Term, TermHistory};
use kv_types::id::Epoch;
use kv_types::policy::Acknowledge;

use super::draft::{self, ELECTED_BY_OTHERS};
use super::restarts::receipt_fields;
use super::{Receipts, has_accepted};

impl Receipts {
    /// Adds records for the failovers in epochs that no existing record covers. Returns the new records, oldest
    /// first. The epochs are checked again until all members have reported, since any of them may know more terms.
    pub(super) fn report_missed(
        &mut self,
        config: &ShardConfig,
        seen: &ShardObserved,
        history: &TermHistory,
        now: &MicroTime,
    ) -> Vec<Receipt> {
        let (shard, is_quorum) = (config.shard, matches!(config.acknowledge, Acknowledge::Quorum { .. }));
        let state = self.shards.entry(shard).or_default();
        let terms = state.unexplained.iter().flat_map(|(after, until)| history.between(*after, *until));
        let mut missed = Vec::new();
        for term in terms.filter(|term| !term.is_restart) {
            let Some(before) = history.predecessor_of(term).filter(|before| before.master != term.master)
            else {
                continue;
            };
            if !state.explained.insert(term.epoch) {
                continue;
            }
            let loss = history
                .bytes_lost_between(before.epoch, term.epoch)
                // With Quorum acknowledgement, the term history does not show whether discarded writes had been
                // acknowledged.
                .filter(|bytes| *bytes == 0 || !is_quorum)
                .map_or(DataLoss::Unknown, DataLoss::exactly);
            let loss =
                if history.is_drained_between(before.epoch, term.epoch) { DataLoss::None } else { loss };
            let receipt = receipt_of_term(shard, term, loss, now);
            missed.push(Receipt { from: before.master, epoch_before: before.epoch.0, ..receipt });
        }
        if config.members.iter().all(|member| has_accepted(member.id, config, seen)) {
            (state.unexplained, state.explained) = Default::default();
        }
        for receipt in &missed {
            self.keep_in_order(receipt.clone(), history);
        }
        missed
    }

    /// Inserts a failover record into the newest-first list, after any leading records for later terms of the
    /// same shard.
    pub(super) fn keep_in_order(&mut self, receipt: Receipt, history: &TermHistory) {
        let is_later = |other: &&Receipt| {
            other.shard == receipt.shard
                && history.between(Epoch(receipt.epoch), Epoch(other.epoch)).next().is_some()
        };
        self.keep(self.kept.iter().take_while(is_later).count(), receipt);
    }
}

/// Builds the failover record for a term whose election is known only from the term history.
pub(super) fn receipt_of_term(shard: u16, term: &Term, loss: DataLoss, now: &MicroTime) -> Receipt {
    let ((lost, discarded_bytes), (reason, message)) = (receipt_fields(loss), ELECTED_BY_OTHERS);
    let started = draft::time(term.started_ms);
    Receipt {
        shard,
        from: term.predecessor.as_ref().map_or(&term.master, |before| &before.master).clone(),
        to: term.master.clone(),
        kind: ReceiptKind::Unknown,
        reason: reason.to_owned(),
        message: message.to_owned(),
        by: Proposer::Others,
        node: None,
        epoch_before: term.predecessor.as_ref().map_or(0, |before| before.epoch.0),
        epoch: term.epoch.0,
        last_served: None,
        detected: started.clone().unwrap_or_else(|| now.clone()),
        promised: None,
        accepted: started,
        served: None,
        interruption: None,
        candidates: Vec::new(),
        lost,
        discarded_bytes,
    }
}
