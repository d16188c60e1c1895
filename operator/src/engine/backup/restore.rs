//! The restore state machine. Performs no I/O.
//!
//! The masters replicate from `kv-backup` as they would from `spec.source`, and are cut over once all of them
//! have their data. Each step is first written to the [`Record`] and runs only after the record has been read
//! back, so any operator can resume at any point.

use kv_archive::{RESTORE_SECRET, RestoreOrder, RestoreReport, is_restore};
use kv_core::control::{DataState, LinkState, NodeReport, digest};
use kv_core::id::Epoch;
use kv_core::key_groups::KeyGroups;
use kv_core::plan::{Action, Change, GroupsPlan, Observed, Plan, Reason, Step};
use kv_core::shard::ShardConfig;
use kv_core::slot::even_share;
use kv_core::source::{Source, Sources, Tls, Writers};
use kv_core::spec::PlannerSpec;
use sha2::{Digest, Sha256};

use super::PROGRAM;
use crate::api::Restore;
use crate::restore::{Record, Stage, under_way};

/// Stop waiting for a node after it has been unresponsive for this many milliseconds. A node that is loading
/// a lot of data may reply slowly.
const DOWN_MS: u64 = 5000;

/// The current phase of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Looking up the recovery point. No shard has been bootstrapped yet.
    Choosing,
    /// The masters are loading their data.
    Loading,
    /// The masters are being cut over.
    Finishing,
    Finished,
    /// The nodes already contain data.
    Refused,
}

/// The state of a restore during one reconciliation pass.
#[derive(Debug)]
pub(super) struct Restoring {
    /// The UID of the KvCluster.
    uid: String,
    /// `spec.restore`.
    pub asked: Option<Restore>,
    pub record: Option<Record>,
    pub phase: Phase,
    /// The number of shards. Spec changes are deferred until the restore finishes.
    pub shards: u16,
    /// The desired key groups.
    groups: KeyGroups,
    /// Whether the spec has key groups.
    pub has_own_groups: bool,
    /// The source that the masters should replicate from, once known.
    source: Option<Source>,
    /// Whether any shard has been bootstrapped.
    is_founded: bool,
}

impl Restoring {
    /// Returns the restore state, or `None` if the cluster has no current or past restore.
    pub fn of(
        uid: &str,
        asked: Option<&Restore>,
        record: Option<Record>,
        spec: &PlannerSpec,
        observed: &Observed,
    ) -> Option<Self> {
        let restore = asked.or(record.as_ref().map(|record| &record.restore))?;
        let shards = record.as_ref().map_or(spec.shards, |record| record.shards);
        let has_own_data = |report: &NodeReport| match &report.config {
            Some(config) => {
                !config.source.as_ref().is_some_and(is_restore)
                    || config.slots != even_share(config.shard, shards)
            }
            None => report.keys > 0 || report.write_epoch > Epoch(0),
        };
        let phase = match record.as_ref().map(|record| (record.stage, &record.restore)) {
            Some((Stage::Refused, _)) => Phase::Refused,
            Some((Stage::Finished, _)) => Phase::Finished,
            Some((Stage::Loaded, _)) => Phase::Finishing,
            _ if reports(observed, u64::MAX).any(has_own_data) => Phase::Refused,
            Some((Stage::Loading, begun)) if begun.id() == restore.id() => Phase::Loading,
            _ => Phase::Choosing,
        };
        let own = spec.key_groups.clone();
        let has_own_groups = !own.is_empty();
        let groups = match (&record, phase) {
            (Some(record), Phase::Finishing) => record.groups.clone(),
            _ if has_own_groups => own,
            (Some(record), _) if record.stage == Stage::Refused => record.groups.clone(),
            (_, Phase::Refused) => own,
            (Some(Record { origin: Some(origin), .. }), _) => origin.groups.clone(),
            _ => own,
        };
        let configs = || reports(observed, u64::MAX).filter_map(|report| report.config.as_ref());
        let source = configs().filter_map(|config| config.source.clone()).find(is_restore);
        let is_founded = configs().next().is_some();
        Some(Self {
            uid: uid.to_owned(),
            asked: asked.cloned(),
            record,
            phase,
            shards,
            groups,
            has_own_groups,
            source,
            is_founded,
        })
    }

    /// Adopts the key groups of nodes that already have data, because the groups may come from a restore
    /// whose record was lost.
    pub fn keep_groups(&mut self, present: &GroupsPlan) {
        if let Some(state) = present.state.as_ref().filter(|_| self.inherits_from_nodes()) {
            self.groups = state.groups.clone();
        }
    }

    fn inherits_from_nodes(&self) -> bool {
        let is_recorded = self.record.as_ref().is_some_and(|record| record.stage == Stage::Refused);
        self.phase == Phase::Refused && self.is_founded && !self.has_own_groups && !is_recorded
    }

    /// Sets the address at which nodes reach `kv-backup`, and whether they use TLS.
    pub fn served_at(&mut self, (host, port): (String, u16), has_tls: bool) {
        if self.record.is_some() {
            let (secret, tls) =
                (Some(format!("{RESTORE_SECRET}{}", self.version())), has_tls.then(Tls::default));
            self.source = Some(Source { host, port, secret, tls, writers: Writers::Pause });
        }
    }

    /// A digest of the record fields that determine each shard's data.
    fn version(&self) -> String {
        let data = self.record.as_ref().map(|record| (record.restore.id(), &record.origin, &record.groups));
        digest(&serde_json::to_vec(&data).unwrap_or_default())
    }

    /// Returns the restore that is in progress, if any.
    pub fn under_way(&self) -> Option<&Restore> {
        under_way(self.asked.as_ref(), self.record.as_ref()).filter(|_| self.phase != Phase::Refused)
    }

    /// The masters' password for `kv-backup`. Users can read it from the nodes, so it must not reveal the
    /// control password.
    pub fn password(&self, control_password: &str) -> String {
        format!("{:x}", Sha256::digest(format!("{RESTORE_SECRET}{}:{control_password}", self.version())))
    }

    /// Returns the ID of the restore in progress, and the restore request for `kv-backup`.
    pub fn order(&self, control_password: &str) -> Option<(String, RestoreOrder)> {
        let mut order = RestoreOrder { password: self.password(control_password), ..RestoreOrder::default() };
        if let Some(record) = self.record.as_ref().filter(|_| self.phase != Phase::Choosing) {
            order.origin.clone_from(&record.origin);
            order.groups = record.groups.clone();
            order.shards = (0..self.shards).map(|shard| even_share(shard, self.shards)).collect();
        }
        Some((self.under_way()?.id(), order))
    }

    /// Adjusts the spec before it is passed to the planner.
    pub fn shape(&self, spec: &mut PlannerSpec) {
        if !self.groups.is_empty() || self.phase == Phase::Finishing {
            spec.key_groups = self.groups.clone();
        }
        if self.under_way().is_some() {
            spec.shards = self.shards;
        }
        // With several sources, the planner would start without key groups, so `steer` sets the first shard's
        // source instead.
        let follows = self.is_founded && matches!(self.phase, Phase::Choosing | Phase::Loading);
        if let Some(source) = self.source.as_ref().filter(|_| follows) {
            let masters = (0..self.shards).map(|shard| (source.clone(), even_share(shard, self.shards)));
            spec.source = Some(Sources::cluster(masters.collect()));
        }
    }

    /// Prevents shards from being bootstrapped without the source, and removes references to `spec.source`
    /// from the plan's messages.
    pub fn steer(&self, plan: &mut Plan) {
        if self.record.as_ref().is_some_and(|record| matches!(record.stage, Stage::Refused | Stage::Finished))
        {
            return;
        }
        let source = self.source.as_ref().filter(|_| matches!(self.phase, Phase::Loading | Phase::Finishing));
        for shard in &mut plan.shards {
            match &mut shard.step {
                Step::Do(Action::Accept { config, .. }, Reason::Founding { .. }) => match source {
                    Some(source) if config.slots == even_share(shard.index, self.shards) => {
                        config.source = Some(source.clone());
                    }
                    _ => (shard.step, shard.needs_vote) = (Step::Wait(loads()), false),
                },
                Step::Do(_, reason) | Step::Wait(reason) => reword(reason),
                Step::Nothing => {}
            }
        }
    }

    /// The next restore record to persist, if any. `report` is the reply from `kv-backup` to the current
    /// request.
    pub fn next_record(
        &self,
        report: Option<&RestoreReport>,
        observed: &Observed,
        plan: &Plan,
        groups: &GroupsPlan,
    ) -> Option<Record> {
        let restore = under_way(self.asked.as_ref(), self.record.as_ref())?.clone();
        let mut origin = self.record.as_ref().and_then(|record| record.origin.clone());
        let mut kept = self.groups.clone();
        let is_recorded = |record: &Record| record.groups == self.groups && record.restore == restore;
        let knows_groups = groups.state.as_ref().is_some_and(|state| state.groups == self.groups);
        let has_groups = knows_groups && groups.delay.is_none();
        let is_read = report.is_some_and(|report| report.keys.is_some() && report.origin == origin);
        let stage = match self.phase {
            Phase::Refused if self.inherits_from_nodes() && !knows_groups => return None,
            Phase::Refused => {
                origin = None;
                if self.has_own_groups {
                    kept = KeyGroups::default();
                }
                Stage::Refused
            }
            Phase::Choosing => {
                let found = report?.origin.clone()?;
                if !self.has_own_groups {
                    kept = found.groups.clone();
                }
                origin = Some(found);
                Stage::Loading
            }
            Phase::Loading if !self.record.as_ref().is_some_and(is_recorded) => Stage::Loading,
            Phase::Loading
                if is_read && has_groups && self.loaded(observed, plan) == usize::from(self.shards) =>
            {
                Stage::Loaded
            }
            Phase::Finishing if self.is_cut_over(observed, plan) => Stage::Finished,
            Phase::Loading | Phase::Finishing | Phase::Finished => return None,
        };
        Some(Record { uid: self.uid.clone(), stage, restore, origin, shards: self.shards, groups: kept })
    }

    /// Number of shards that have loaded their data, ignoring replicas that are down.
    pub fn loaded(&self, observed: &Observed, plan: &Plan) -> usize {
        let has_data = |report: &NodeReport| {
            report.data == DataState::Live
                && report.link.as_ref().is_some_and(|link| link.state == LinkState::Streaming)
        };
        let is_loaded = |config: &&ShardConfig| {
            let link = members(observed, config)
                .find(|report| report.id == config.master)
                .and_then(|master| master.source.as_ref());
            config.source == self.source
                && link.is_some_and(|link| link.lag_bytes == Some(0) && link.problem.is_none())
                && members(observed, config).all(|report| {
                    has_data(report) || (report.id != config.master && report.disk_error.is_some())
                })
        };
        let following = plan.shards.iter().filter(|shard| shard.follows && shard.index < self.shards);
        following.filter_map(|shard| shard.config.as_ref()).filter(is_loaded).count()
    }

    /// Whether all shards are serving, and no responsive node would resume replicating from the source after
    /// an election.
    fn is_cut_over(&self, observed: &Observed, plan: &Plan) -> bool {
        let is_free =
            |report: &NodeReport| report.config.as_ref().is_none_or(|config| config.source.is_none());
        let serving = plan.shards.iter().filter(|shard| shard.serving && shard.index < self.shards);
        let free = serving
            .filter_map(|shard| shard.config.as_ref())
            .filter(|config| members(observed, config).all(is_free));
        free.count() == usize::from(self.shards)
    }
}

/// Reports from the cluster's nodes that have responded within `silent_ms`.
pub(super) fn reports(observed: &Observed, silent_ms: u64) -> impl Iterator<Item = &NodeReport> {
    let nodes =
        observed.shards.iter().flat_map(|shard| &shard.nodes).filter(move |node| node.silent_ms < silent_ms);
    nodes.filter_map(|node| node.report.as_ref()).filter(|report| report.uid == observed.uid)
}

/// The reports of the members of a shard that are not down.
fn members<'a>(observed: &'a Observed, config: &'a ShardConfig) -> impl Iterator<Item = &'a NodeReport> {
    let shard = observed.shards.iter().filter(|shard| shard.index == config.shard);
    let nodes = shard.flat_map(|shard| &shard.nodes).filter(|node| node.silent_ms < DOWN_MS);
    nodes.filter_map(|node| node.report.as_ref()).filter(|report| config.member(report.id).is_some())
}

fn loads() -> Reason {
    Reason::CopiesSource { of: "the backup".to_owned() }
}

/// Replication failures are expected while `kv-backup` is reading the store. The Restored condition reports
/// those that persist.
pub(super) fn reword(reason: &mut Reason) {
    match reason {
        Reason::SourceRefused { .. }
        | Reason::ConnectsSource { .. }
        | Reason::CopiesSource { .. }
        | Reason::SourceFails { .. }
        | Reason::FollowsSource { .. }
        | Reason::FollowsSourceBut { .. } => *reason = loads(),
        Reason::SourceAhead { of } | Reason::AwaitsOtherSources { of } | Reason::CuttingOver { of } => {
            PROGRAM.clone_into(of);
        }
        Reason::CutOverFails { of, problem } => {
            (*of, *problem) = (PROGRAM.to_owned(), without_advice(problem).to_owned());
        }
        Reason::Agreeing(changes) | Reason::Reconfiguring(changes) => {
            for change in changes {
                if let Change::Follows { source } | Change::CutsOver { source } = change {
                    PROGRAM.clone_into(source);
                }
            }
        }
        _ => {}
    }
}

/// Strips advice about `spec.source` from a node's replication error.
pub(super) fn without_advice(problem: &str) -> &str {
    problem
        .split_once(": ")
        .filter(|(_, advice)| advice.contains("spec.source"))
        .map_or(problem, |(fact, _)| fact)
}
