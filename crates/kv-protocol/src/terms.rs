//! A shard's term history, which is the evidence for every statement on whether data was lost.
//!
//! A term is a period in which one process is the master. It can span several epochs. The master records
//! the data with which it starts its term and, if it gets the chance, the data with which it ends it. Nodes
//! store the history and exchange it in their reports, so it does not depend on a running operator.
//!
//! A master that may have had a successor without learning of it starts a new term with its next configuration.
//!
//! Nothing was lost between two terms only if the second starts with everything that the first ended with, or
//! with every write up to the release of the first master's lease.
//! The history has no influence on elections.

use kv_types::id::Epoch;
use serde::{Deserialize, Serialize};

use crate::control::NodeReport;
use crate::shard::ShardConfig;

/// How many recent terms a history keeps.
pub const RECENT_TERMS: usize = 8;

/// How much data a node has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The epoch of the last barrier in the data.
    pub epoch: Epoch,
    /// The replication offset.
    pub offset: u64,
    pub keys: u64,
}

impl Position {
    #[must_use]
    pub fn of(report: &NodeReport) -> Self {
        Self { epoch: report.write_epoch, offset: report.offset, keys: report.keys }
    }

    #[must_use]
    pub fn is_behind(self, other: Self) -> bool {
        (self.epoch, self.offset) < (other.epoch, other.offset)
    }
}

/// The last config that a node had accepted before it became the master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    pub master: String,
    pub epoch: Epoch,
    /// Whether it is proven that the node had every write that this master acknowledged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
}

impl Predecessor {
    #[must_use]
    pub fn of(config: &ShardConfig, drained: bool) -> Self {
        let master = config.member(config.master).map(|member| member.name.clone());
        Self { master: master.unwrap_or_default(), epoch: config.epoch, drained }
    }
}

/// A period in which one process is the master of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Term {
    /// The first epoch of the term.
    pub epoch: Epoch,
    pub master: String,
    /// Unix time by the master's clock.
    pub started_ms: u64,
    /// `None` if the term bootstrapped the shard.
    pub predecessor: Option<Predecessor>,
    /// Whether the master started empty or from files, instead of with live replicated data.
    pub is_restart: bool,
    pub start: Position,
    /// The position after the last write. `None` while the term lasts, and if a crash has left it unknown.
    pub end: Option<Position>,
}

/// How much of the previous master's data a new master was missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLoss {
    /// It is proven that no data was lost.
    None,
    /// Exactly this many bytes of the replication stream.
    Bytes(u64),
    /// At least this many bytes of the replication stream.
    AtLeast(u64),
    All,
    Unknown,
}

impl DataLoss {
    #[must_use]
    pub fn exactly(bytes: u64) -> Self {
        if bytes == 0 { Self::None } else { Self::Bytes(bytes) }
    }
}

/// The known terms of a shard, in the order of their epochs. There may be gaps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermHistory(Vec<Term>);

impl TermHistory {
    #[must_use]
    pub fn terms(&self) -> &[Term] {
        &self.0
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records a term that this node starts.
    pub fn begin(&mut self, term: Term) {
        self.0.retain(|known| known.epoch < term.epoch);
        self.0.push(term);
        self.prune();
    }

    /// Records the end of the term that started in this epoch.
    pub fn end(&mut self, epoch: Epoch, position: Position) {
        if let Some(term) = self.0.iter_mut().find(|term| term.epoch == epoch) {
            term.end = Some(position);
        }
    }

    /// Merges the term history of another node in the shard. Returns whether this history has changed.
    pub fn merge(&mut self, other: &Self) -> bool {
        if self == other {
            return false;
        }
        let before = self.clone();
        for term in &other.0 {
            match self.0.iter_mut().find(|known| known.epoch == term.epoch) {
                Some(known) if known.started_ms == term.started_ms => {
                    known.end = known.end.or(term.end);
                    // Older releases drop this field from their copies.
                    if let Some((known, other)) = known.predecessor.as_mut().zip(term.predecessor.as_ref()) {
                        known.drained |= other.drained;
                    }
                }
                Some(_) => {}
                None => self.0.push(term.clone()),
            }
        }
        self.0.sort_by_key(|term| term.epoch);
        self.prune();
        *self != before
    }

    /// Drops old terms, but keeps the latest old term that began with a restart and the latest that began
    /// without data files. An operator that was down can then detect a loss, however many terms have followed.
    fn prune(&mut self) {
        let old_restarts = || self.0.iter().rev().skip(RECENT_TERMS).filter(|term| term.is_restart);
        let pinned = [old_restarts().next(), old_restarts().find(|term| term.start.epoch == Epoch(0))];
        let pinned = pinned.map(|term| term.map(|term| term.epoch));
        let oldest_recent = self.0.iter().rev().nth(RECENT_TERMS - 1).map(|term| term.epoch);
        self.0.retain(|term| Some(term.epoch) >= oldest_recent || pinned.contains(&Some(term.epoch)));
    }

    /// The terms that started after the epoch `after`, up to and including the epoch `until`.
    pub fn between(&self, after: Epoch, until: Epoch) -> impl DoubleEndedIterator<Item = &Term> {
        self.0.iter().filter(move |term| after < term.epoch && term.epoch <= until)
    }

    /// The master before `term`. That is the predecessor that the term names, unless the history has a later one.
    #[must_use]
    pub fn predecessor_of(&self, term: &Term) -> Option<Predecessor> {
        let named = term.predecessor.clone()?;
        let later = self.0.iter().rfind(|known| named.epoch < known.epoch && known.epoch < term.epoch);
        Some(later.map_or(named, |known| Predecessor {
            master: known.master.clone(),
            epoch: known.epoch,
            drained: false,
        }))
    }

    /// Whether exactly one term started after the epoch `after` and up to the epoch `until`, with every write that
    /// the master of `after` acknowledged.
    #[must_use]
    pub fn is_drained_between(&self, after: Epoch, until: Epoch) -> bool {
        let mut terms = self.between(after, until);
        let before = terms.next().filter(|term| !term.is_restart).and_then(|term| term.predecessor.as_ref());
        before.is_some_and(|before| before.drained && before.epoch == after) && terms.next().is_none()
    }

    /// How many bytes of the stream were lost between the master of the epoch `after` and the last term up to
    /// the epoch `until`. `None` unless the loss is known for every term in between.
    #[must_use]
    pub fn bytes_lost_between(&self, after: Epoch, until: Epoch) -> Option<u64> {
        // A partitioned node can become the master without ever hearing of the term of `after`.
        self.ended_before(self.between(after, until).next()?).filter(|(_, end)| end.epoch >= after)?;
        self.between(after, until).try_fold(0_u64, |sum, term| match self.loss_at(term) {
            DataLoss::None => Some(sum),
            DataLoss::Bytes(bytes) => Some(sum.saturating_add(bytes)),
            DataLoss::AtLeast(_) | DataLoss::All | DataLoss::Unknown => None,
        })
    }

    /// For a latest term that started from files: the offset up to which the masters between those files and that term
    /// had the same stream as the files. Later writes in the files were never replicated. `None` if the history lacks
    /// the first such master.
    #[must_use]
    pub fn common_offset(&self) -> Option<u64> {
        let (latest, earlier) = self.0.split_last()?;
        let between = || earlier.iter().filter(|term| term.epoch > latest.start.epoch);
        between().next().filter(|first| first.start.epoch <= latest.start.epoch)?;
        between().chain([latest]).map(|term| term.start.offset).min()
    }

    /// Whether a recent restart at or after this Unix time in milliseconds may have lost writes.
    #[doc(hidden)]
    #[must_use]
    pub fn has_lossy_restart_since(&self, since_ms: u64) -> bool {
        // The loss of an older term would be unknown, because the term before it may have been dropped.
        let recent = self.0.iter().rev().take(RECENT_TERMS - 1);
        let restarts = recent.filter(|term| term.is_restart && term.predecessor.is_some());
        restarts.filter(|term| term.started_ms >= since_ms).any(|term| self.loss_at(term) != DataLoss::None)
    }

    /// The data lost at the start of a term, relative to the previous term in this history.
    #[must_use]
    pub fn loss_at(&self, term: &Term) -> DataLoss {
        let start = term.start;
        let is_empty_start = term.is_restart && start.keys == 0;
        match self.ended_before(term) {
            Some((_, end)) if is_empty_start && end.keys == 0 => DataLoss::None,
            Some(_) if is_empty_start => DataLoss::All,
            // Offsets are comparable only within one master's stream.
            Some((first_epoch, end)) if (first_epoch..=end.epoch).contains(&start.epoch) => {
                DataLoss::exactly(end.offset.saturating_sub(start.offset))
            }
            // With a barrier, the node has loaded files, and the shard may really have had no keys.
            None if is_empty_start && start.epoch == Epoch(0) => DataLoss::All,
            _ => DataLoss::Unknown,
        }
    }

    /// The first epoch and the end of the term directly before `term`, if both are known.
    #[must_use]
    pub fn ended_before(&self, term: &Term) -> Option<(Epoch, Position)> {
        let previous = self.0.iter().rfind(|known| known.epoch < term.epoch)?;
        let (end, predecessor) = (previous.end?, term.predecessor.as_ref()?);
        (predecessor.epoch..term.epoch).contains(&end.epoch).then_some((previous.epoch, end))
    }
}
