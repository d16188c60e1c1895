//! A serving shard as the source or target of a slot migration: its replication state and migration progress.

use kv_protocol::control::{Completion, DataState, ImportReport, NodeReport, SingleServerUse, Usage};
use kv_protocol::quorum::Electorate;
use kv_protocol::shard::ShardConfig;
use kv_types::id::NodeId;
use kv_types::load::{Measure, SlotLoads};
use kv_types::slot::SlotSet;

use crate::view::{Seen, View};

/// The source or target of a migration: a shard with a serving master.
pub(super) struct Side<'v, 'a> {
    pub view: &'v View<'a>,
    pub config: &'a ShardConfig,
    pub master: &'v Seen<'a>,
    pub report: &'a NodeReport,
}

impl<'v, 'a> Side<'v, 'a> {
    /// The shard, or `None` if it has no serving master.
    pub fn of(view: &'v View<'a>) -> Option<Self> {
        let (master, report) = view.serving()?;
        Some(Self { view, config: view.config?, master, report })
    }

    /// The shard with this index, or `None` if it has no serving master.
    pub fn find(views: &'v [View<'a>], index: u16) -> Option<Self> {
        views.iter().find(|view| view.index == index).and_then(Self::of)
    }

    /// The index of the shard.
    pub fn index(&self) -> u16 {
        self.view.index
    }

    /// Whether a majority of every electorate is in sync with the configuration. If so, a change reaches a
    /// majority promptly, and requests for slots being handed over do not wait long.
    pub fn decides(&self) -> bool {
        self.config.electorates().all(|electorate| {
            let in_place = |id: &&NodeId| {
                self.config.member(**id).is_some_and(|member| self.view.in_place(self.config, member))
            };
            electorate.voters.iter().filter(in_place).count() >= electorate.majority(false)
        })
    }

    /// Whether all responsive nodes run `release`. Other releases may not understand a transfer.
    pub fn is_of(&self, release: &str) -> bool {
        self.view.answering().all(|(_, report)| report.version == release)
    }

    /// The slots that the master imports, if any.
    pub fn importing(&self) -> Option<&'a ImportReport> {
        self.report.import.as_ref()
    }

    /// The import of exactly these slots from the shard `from`, if it is under way.
    pub fn imports(&self, from: u16, slots: &SlotSet) -> Option<&'a ImportReport> {
        self.importing().filter(|import| import.from == from && import.slots == *slots)
    }

    /// Client behaviour that a multi-shard cluster would reject.
    pub fn single_server(&self) -> Option<SingleServerUse> {
        self.report.single_server
    }

    /// How much memory the master uses, and how many commands it runs.
    pub fn usage(&self) -> &'a Usage {
        &self.report.usage
    }

    /// The load of the shard's slots; `None` if the master has not reported it under the present config.
    pub fn loads(&self, measure: Measure) -> Option<&'a SlotLoads> {
        let current = self.report.config.as_ref().is_some_and(|config| config.epoch == self.config.epoch);
        let loads = match measure {
            Measure::Bytes => &self.report.loads,
            Measure::Commands => &self.report.commands,
        };
        loads.as_ref().filter(|_| current)
    }

    /// Whether the master knows the size of its slots, but has not counted their commands for long enough.
    pub fn still_counts(&self) -> bool {
        self.loads(Measure::Bytes).is_some() && self.loads(Measure::Commands).is_none()
    }

    /// Bytes of the data in the slots that the shard serves.
    pub fn own_bytes(&self) -> u64 {
        let usage = self.usage();
        usage.data_bytes.saturating_sub(usage.foreign_bytes)
    }

    /// How many slots the shard serves.
    pub fn slots(&self) -> usize {
        self.config.slots.len()
    }

    /// Whether all writes that precede the write pause `id` are on enough nodes to survive any election.
    pub fn has(&self, id: &str, import: &ImportReport) -> bool {
        completed(import, id).is_some_and(|done| self.replicated() >= done.offset)
    }

    /// Whether the writes that precede the write pause `id` are replicated well enough for the shard to take
    /// ownership.
    ///
    /// With asynchronous replication, unresponsive replicas are not waited for, since the shard serves
    /// without them anyway.
    pub fn has_enough(&self, id: &str, import: &ImportReport) -> bool {
        let Some(Completion { offset, .. }) = completed(import, id) else { return false };
        let behind = |report: &NodeReport| report.offset < *offset || report.data != DataState::Live;
        let alone = !self.config.holds_replies()
            && !self
                .view
                .answering()
                .any(|(_, other)| self.config.member(other.id).is_some() && behind(other));
        alone || self.has(id, import)
    }

    /// Names of the replicas that lag more than `bytes` behind the master.
    pub fn behind(&self, bytes: u64) -> Vec<String> {
        // Reports are taken at different times. The acknowledged offsets in the master's report are
        // consistent with its own offset.
        let acknowledged =
            |id| self.report.replicas.iter().find(|fed| fed.id == Some(id)).map_or(0, |fed| fed.offset);
        let lags = |report: &NodeReport| {
            let offset = report.offset.max(acknowledged(report.id));
            self.config.member(report.id).is_some() && offset.saturating_add(bytes) < self.report.offset
        };
        self.view
            .answering()
            .filter(|(_, report)| lags(report))
            .map(|(seen, _)| seen.node.name.clone())
            .collect()
    }

    /// The offset up to which the stream survives any election.
    pub fn replicated(&self) -> u64 {
        let held = |id: NodeId| {
            let report = self.view.node(id).filter(|seen| seen.answers)?.report?;
            let same = report.replid == self.report.replid && report.data == DataState::Live;
            same.then_some(report.offset)
        };
        let reached = |voters: Electorate| voters.reached(voters.decisive(), held);
        self.config.electorates().map(reached).min().unwrap_or(0)
    }
}

/// The import's completion record for the write pause `id`, or `None` if earlier writes are still
/// outstanding.
pub(super) fn completed<'i>(import: &'i ImportReport, id: &str) -> Option<&'i Completion> {
    import.complete.as_ref().filter(|done| done.id == id)
}
