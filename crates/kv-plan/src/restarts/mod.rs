//! Finds the restarts of a shard that have not been reported yet, and determines what each has lost.

use kv_protocol::control::{NodeReport, NodeState};
use kv_protocol::shard::ShardConfig;
use kv_protocol::terms::{DataLoss, Position, Term, TermHistory};
use kv_types::id::Epoch;
use serde::{Deserialize, Serialize};

use crate::NodeObserved;

#[cfg(test)]
mod tests;

/// How long to wait for an unresponsive former master, which may be able to prove that nothing was lost.
const PROOF_TIMEOUT_MS: u64 = 5000;

/// How far a shard has been checked for restarts. The operator stores it for its successors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Checkpoint {
    /// The shard was first seen with slots in this epoch, and no master has reported a term yet. Restarts up
    /// to this epoch, such as the bootstrap, are not reported.
    FirstSeen(Epoch),
    /// The last restart that was checked. The start time distinguishes terms that reuse an epoch.
    Restart {
        epoch: Epoch,
        started_ms: u64,
        /// The first epoch of the newest term seen since that restart. The nodes that know of this term may all
        /// lose their volumes.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        last_term: Option<Epoch>,
    },
}

impl Checkpoint {
    fn of(term: &Term) -> Self {
        Self::Restart { epoch: term.epoch, started_ms: term.started_ms, last_term: None }
    }

    /// The newest epoch that the shard is known to have reached.
    fn epoch(self) -> Epoch {
        match self {
            Self::FirstSeen(epoch) => epoch,
            Self::Restart { epoch, last_term, .. } => last_term.unwrap_or(epoch),
        }
    }
}

/// A term whose master started empty or from files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restart {
    pub term: Term,
    pub loss: DataLoss,
    /// The last known number of keys before the restart.
    pub keys_before: Option<u64>,
    /// Whether the shard had already reached this epoch before the restart, and its nodes have lost that state.
    pub reuses_epoch: bool,
}

/// Watches one shard for restarts.
#[derive(Clone, Debug, Default)]
pub struct RestartMonitor {
    checkpoint: Option<Checkpoint>,
    /// The epoch in the cluster status written by a previous operator, if the shard had slots in that status.
    status_epoch: Option<Epoch>,
    /// The last position that a master reported.
    last_seen: Option<Position>,
}

impl RestartMonitor {
    /// Resumes monitoring from the state that a previous operator persisted.
    #[must_use]
    pub fn resume(checkpoint: Option<Checkpoint>, status_epoch: Option<Epoch>) -> Self {
        let checkpoint = checkpoint.or(status_epoch.map(Checkpoint::FirstSeen));
        Self { checkpoint, status_epoch, last_seen: None }
    }

    /// The checkpoint to persist once the detected restarts have been reported.
    #[must_use]
    pub fn checkpoint(&self) -> Option<Checkpoint> {
        self.checkpoint
    }

    /// Returns the restarts since the last call, oldest first. `history` is merged from the shard's members.
    pub fn observe(
        &mut self,
        config: &ShardConfig,
        nodes: &[NodeObserved],
        history: &TermHistory,
    ) -> Vec<Restart> {
        // A shard that replicates from an external source recovers its data from that source.
        let owns_data = config.source.is_none() && !(config.slots.is_empty() && config.given.is_empty());
        if owns_data {
            self.checkpoint.get_or_insert(Checkpoint::FirstSeen(config.epoch));
        }
        let is_master = |report: &&NodeReport| {
            report.id == config.master
                && report.state == NodeState::Master
                && epoch_of(report) == config.epoch
        };
        let Some(master) = nodes.iter().filter_map(|node| node.report.as_ref()).find(is_master) else {
            return Vec::new();
        };
        let terms: Vec<_> = history.between(Epoch(0), config.epoch).collect();
        if let Some(Checkpoint::FirstSeen(epoch)) = self.checkpoint
            && terms.last().is_some_and(|term| term.master == master.name)
        {
            // If the epoch has decreased, all of these terms are newer than the checkpoint.
            let last =
                terms.iter().rfind(|term| term.is_restart && (term.epoch..=config.epoch).contains(&epoch));
            let first = Checkpoint::Restart { epoch, started_ms: 0, last_term: None };
            self.checkpoint = Some(last.map_or(first, |term| Checkpoint::of(term)));
        }
        let mut restarts = Vec::new();
        for term in self.unchecked(&terms) {
            let restart = self.assess(term, history);
            if restart.loss == DataLoss::Unknown && awaits_predecessor(term, nodes) {
                return restarts;
            }
            *self = Self::resume(Some(Checkpoint::of(term)), None);
            restarts.push(restart);
        }
        self.last_seen = Some(Position::of(master));
        if let Some(Checkpoint::Restart { epoch, last_term, .. }) = &mut self.checkpoint {
            *last_term = terms.last().map(|term| term.epoch).filter(|last| last > epoch).max(*last_term);
        }
        if !owns_data {
            *self = Self::default();
        }
        restarts
    }

    fn unchecked<'a>(&self, terms: &[&'a Term]) -> Vec<&'a Term> {
        let Some(Checkpoint::Restart { epoch, started_ms, .. }) = self.checkpoint else {
            return Vec::new();
        };
        // Nodes reuse earlier epochs if their data directories were lost or restored from older copies.
        let may_reuse_epochs = terms.iter().all(|term| (term.epoch, term.started_ms) != (epoch, started_ms));
        let is_new = |term: &&Term| {
            term.epoch > epoch
                || may_reuse_epochs && (term.started_ms > started_ms || terms.last() == Some(term))
        };
        terms.iter().copied().filter(|term| term.is_restart).filter(is_new).collect()
    }

    /// Determines the data loss from the term history and the operator's observations. The observations also
    /// reveal data files that were replaced with older copies.
    fn assess(&self, term: &Term, history: &TermHistory) -> Restart {
        let (start, end) = (term.start, history.ended_before(term).map(|(_, end)| end));
        let known_epoch = self.last_seen.map(|seen| seen.epoch).max(self.checkpoint.map(Checkpoint::epoch));
        let known_epoch = known_epoch.max(self.status_epoch.filter(|epoch| *epoch < term.epoch));
        // A higher offset alone proves nothing, because the stream also carries heartbeats.
        let reached = end.unwrap_or(start);
        let missing = self.last_seen.filter(|seen| reached.is_behind(*seen) && reached.keys != seen.keys);
        let loss = match (history.loss_at(term), missing) {
            (DataLoss::All, _) => DataLoss::All,
            (_, Some(_)) if start.keys == 0 => DataLoss::All,
            (_, Some(seen)) if seen.offset > start.offset => DataLoss::AtLeast(seen.offset - start.offset),
            _ if Some(reached.epoch) < known_epoch || may_follow_unknown_terms(term) => DataLoss::Unknown,
            (loss, _) => loss,
        };
        let end = end.filter(|end| Some(end.epoch) >= known_epoch);
        let keys_before = missing.or(end).or(self.last_seen).map(|position| position.keys);
        Restart { term: term.clone(), loss, keys_before, reuses_epoch: Some(term.epoch) <= known_epoch }
    }
}

/// Whether the term's election skipped epochs because the missing nodes could have elected another master.
fn may_follow_unknown_terms(term: &Term) -> bool {
    term.predecessor.as_ref().is_some_and(|predecessor| term.epoch > predecessor.epoch.skip_ahead())
}

/// Whether the previous master's report may be too old to contain the end of its term.
fn awaits_predecessor(term: &Term, nodes: &[NodeObserved]) -> bool {
    let name = term.predecessor.as_ref().map(|predecessor| &predecessor.master);
    nodes.iter().filter(|node| Some(&node.name) == name && node.silent_ms < PROOF_TIMEOUT_MS).any(|node| {
        node.report
            .as_ref()
            .is_none_or(|report| report.promised < term.epoch && report.state == NodeState::Master)
    })
}

fn epoch_of(report: &NodeReport) -> Epoch {
    report.config.as_ref().map_or(Epoch(0), |config| config.epoch)
}
