//! Creates failover records for shards that have restarted with confirmed or possible data loss.

use kv_api::annotations::restarts::{Extent, Record};
use kv_api::object::MicroTime;
use kv_api::{Lost, Proposer, Receipt, ReceiptKind};
use kv_plan::restarts::Restart;
use kv_protocol::terms::{DataLoss, TermHistory};
use kv_types::id::Epoch;

use super::missed::receipt_of_term;
use super::{ReceiptUpdate, Receipts};

impl Receipts {
    /// Returns the record of checked restarts for the next operator. Store it only after the failover records
    /// have been published.
    pub(crate) fn record(&self, uid: &str) -> Record {
        let checked =
            self.shards.iter().filter_map(|(index, shard)| Some((*index, shard.monitor.checkpoint()?)));
        Record { uid: uid.to_owned(), checked: checked.collect(), losses: self.losses.clone() }
    }

    /// Adds a restart to the failover record of the resulting election. If there is no such record and data may
    /// have been lost, creates a record. A record is missing if the same node became master again, or if no
    /// operator was running.
    pub(super) fn report_restart(
        &mut self,
        shard: u16,
        restart: &Restart,
        history: &TermHistory,
        now: &MicroTime,
    ) -> Option<ReceiptUpdate> {
        let (term, (lost, discarded_bytes)) = (&restart.term, receipt_fields(restart.loss));
        let state = self.shards.entry(shard).or_default();
        let is_election_of_term = |receipt: &&mut Receipt| {
            let mut terms = history.between(Epoch(receipt.epoch_before), Epoch(receipt.epoch));
            receipt.shard == shard && receipt.to == term.master && terms.next_back() == Some(term)
        };
        let existing = self.kept.iter_mut().find(is_election_of_term).filter(|_| !restart.reuses_epoch);
        let receipt = match existing {
            Some(receipt) => {
                (receipt.lost, receipt.discarded_bytes) = (lost, discarded_bytes);
                if let Some(open) = state.open.as_mut().filter(|open| open.epoch == receipt.epoch) {
                    open.clone_from(receipt);
                }
                receipt.clone()
            }
            None if lost == Lost::None => return None,
            None => {
                let by =
                    if state.proposed == Some(term.epoch) { Proposer::Operator } else { Proposer::Others };
                let receipt = new_receipt(shard, restart, by, now);
                self.keep_in_order(receipt.clone(), history);
                receipt
            }
        };
        self.count_loss(receipt, restart.keys_before, now)
    }

    /// Adds the data loss in a failover record to the metrics. Returns `None` if no data was lost.
    pub(super) fn count_loss(
        &mut self,
        receipt: Receipt,
        keys_before: Option<u64>,
        now: &MicroTime,
    ) -> Option<ReceiptUpdate> {
        let losses = self.losses.entry(Extent::of(receipt.lost)?).or_default();
        (losses.count, losses.last) = (losses.count.saturating_add(1), now.0.as_second());
        Some(ReceiptUpdate::Restarted { receipt, keys_before })
    }
}

/// The values of `lost` and `discardedBytes`.
pub(super) fn receipt_fields(loss: DataLoss) -> (Lost, Option<u64>) {
    match loss {
        DataLoss::None => (Lost::None, None),
        DataLoss::Bytes(bytes) => (Lost::Discarded, Some(bytes)),
        DataLoss::AtLeast(bytes) => (Lost::AtLeast, Some(bytes)),
        DataLoss::All => (Lost::All, None),
        DataLoss::Unknown => (Lost::Unknown, None),
    }
}

fn new_receipt(shard: u16, Restart { term, loss, .. }: &Restart, by: Proposer, now: &MicroTime) -> Receipt {
    let (reason, message) = match loss {
        DataLoss::All => ("FoundingAnew", "no node had the shard's data after a restart"),
        _ => ("RestartedFromDisk", "no node had the shard's data in memory, so it was loaded from disk"),
    };
    let (reason, message) = (reason.to_owned(), message.to_owned());
    Receipt { kind: ReceiptKind::Unplanned, reason, message, by, ..receipt_of_term(shard, term, *loss, now) }
}
