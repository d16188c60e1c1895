//! The migration state machine. Performs no I/O.
//!
//! The planner starts a cutover as soon as its spec has no source. The source is therefore kept in the planner's spec
//! until the migrator has verified the copy, and [`Stage::Committed`] has been read back from the record.

use kv_api::annotations::Annotations;
use kv_api::annotations::migration::{ANNOTATION, DECISION, Outage, RELEASE, Record, Stage};
use kv_api::archiving::Archiving;
use kv_archive::{CopySettings, Credentials, Goal, MigrationOrder, MigrationPhase, MigrationReport};
use kv_plan::spec::PlannerSpec;
use kv_plan::{GroupsPlan, Observed, Plan};
use kv_protocol::backup::orders::{MIGRATION_SECRET, is_migration, is_restore};
use kv_protocol::continuity::{DECISION_DIRECTIVE, Decision};
use kv_protocol::shard::ShardConfig;
use kv_types::slot::{SLOT_COUNT, even_share};
use kv_types::source::{Source, Sources, Tls, Writers};

use super::outage;
use crate::backup::attendant::PollResult;
use crate::backup::restore::{is_cut_over, reports};
use crate::sight::SILENT_MS;

const NO_MIGRATOR: &str =
    "kv-backup is not running or is too old, so the source will accept writes again within a minute";

/// Reads the record from the annotations. Returns `known` instead if they have lost it or an irreversible step.
pub(crate) fn record(
    archiving: &Archiving,
    annotations: &Annotations,
    known: Option<&Record>,
) -> Option<Record> {
    let uid = known.map_or(&archiving.uid, |known| &known.uid);
    let stored = annotations.get(ANNOTATION).and_then(|text| Record::read(text, uid));
    let is_later = |known: &&Record| {
        stored.as_ref().is_none_or(|stored| {
            known.stage > stored.stage && (known.is_routed || known.stage >= Stage::Fenced)
        })
    };
    known.filter(is_later).cloned().or(stored)
}

/// The migrator's part of the reply from `kv-backup`.
pub(super) fn migration_report(heard: &PollResult) -> Option<&MigrationReport> {
    if let PollResult::Report(report) = heard { report.migration.as_ref() } else { None }
}

/// The state of a migration during one reconciliation pass.
#[derive(Debug)]
pub(crate) struct Migrating {
    /// The stored record, updated from the spec.
    pub(super) record: Record,
    /// Whether a shard has been bootstrapped with a source. Nothing is recorded before then, so that removing
    /// `spec.source` yields an ordinary cluster.
    pub(super) is_founded: bool,
    /// Whether `spec.state` allows a cutover.
    pub(super) is_running: bool,
    has_spec: bool,
    is_release_requested: bool,
    /// The value of the [`DECISION`] annotation.
    requested: String,
    /// How the masters reach `kv-backup`, once that is known.
    migrator: Option<Source>,
}

fn configs(observed: &Observed) -> impl Iterator<Item = &ShardConfig> {
    reports(observed, u64::MAX).filter_map(|report| report.config.as_ref())
}

/// The number of shards that the first shard was bootstrapped for. `spec.shards` may have changed since.
fn founding_shards(config: &ShardConfig, specified: u16) -> u16 {
    let mut candidates =
        [specified].into_iter().chain(1..=SLOT_COUNT / 16).filter(|shards| *shards > config.shard);
    candidates.find(|shards| even_share(config.shard, *shards) == config.slots).unwrap_or(specified)
}

impl Migrating {
    /// Returns `None` if no migration is under way, or if the cluster already has data.
    pub fn of(
        archiving: &Archiving,
        annotations: &Annotations,
        record: Option<Record>,
        spec: &PlannerSpec,
        observed: &Observed,
    ) -> Option<Self> {
        if record.as_ref().map_or(archiving.source.is_none(), |record| record.stage == Stage::Released) {
            return None;
        }
        let migrator = configs(observed).filter_map(|config| config.source.clone()).find(is_migration);
        let has_own_data = configs(observed).any(|config| config.source.as_ref().is_none_or(is_restore));
        let first = configs(observed).next();
        let is_founded = record.is_some() || first.is_some();
        let mut record = match record {
            Some(record) => record,
            None => Record {
                source: archiving.source.clone().filter(|_| !has_own_data)?,
                uid: archiving.uid.clone(),
                stage: Stage::Copying,
                is_routed: migrator.is_some(),
                shards: first.map_or(spec.shards, |config| founding_shards(config, spec.shards)),
                groups: spec.key_groups.clone(),
                has_migrator: false,
                counters: Vec::new(),
                written: None,
                warning: None,
                origins: Vec::new(),
                outage: None,
                abandoned: Default::default(),
            },
        };
        if let Some(source) = archiving.source.as_ref().filter(|_| record.stage <= Stage::Committed) {
            record.source.clone_from(source);
            if !record.is_routed && !has_own_data {
                (record.stage, record.is_routed) = (Stage::Copying, source.needs_routing(record.shards));
            }
        }
        if record.stage == Stage::Copying {
            record.groups.clone_from(&spec.key_groups);
            record.abandoned.clear();
        }
        let is_release_requested = annotations.get(RELEASE) == Some(&record.uid);
        Some(Self {
            record,
            is_founded,
            is_running: true,
            has_spec: archiving.source.is_some(),
            is_release_requested,
            requested: annotations.get(DECISION).cloned().unwrap_or_default(),
            migrator,
        })
    }

    /// Sets the address at which nodes reach `kv-backup`, and whether they use TLS.
    pub fn served_at(&mut self, (host, port): (String, u16), has_tls: bool) {
        let (secret, tls) = (Some(MIGRATION_SECRET.to_owned()), has_tls.then(Tls::default));
        self.migrator = Some(Source { host, port, secret, tls, writers: Writers::Pause });
    }

    pub fn is_routing(&self) -> bool {
        self.record.is_routed && self.record.stage <= Stage::Committed
    }

    pub fn goal(&self) -> Goal {
        match self.record.stage {
            Stage::Copying if self.has_spec || !self.is_running => Goal::Copy,
            Stage::Copying => Goal::Verify,
            Stage::Committed => Goal::CutOver,
            Stage::Fenced if !self.is_release_requested => Goal::Fence,
            Stage::Fenced | Stage::Released => Goal::Release,
        }
    }

    /// The current outage, if the user has made this decision about it.
    fn decided(&self, decision: Decision) -> Option<&Outage> {
        self.record.outage.as_ref().filter(|outage| decision.is_in(&self.requested, &outage.id))
    }

    /// The user's decision as it is sent to the nodes and the migrator.
    fn decision(&self) -> Option<String> {
        let abandoned = &self.record.abandoned;
        let recopy = self.decided(Decision::Recopy).map(|outage| Decision::Recopy.encode(&outage.replaced));
        recopy.or_else(|| (!abandoned.is_empty()).then(|| Decision::Abandon.encode(abandoned)))
    }

    /// Adjusts the spec before it is passed to the planner.
    pub fn shape(&self, spec: &mut PlannerSpec) {
        let Record { stage, source, shards, groups, .. } = &self.record;
        if *stage > Stage::Committed {
            return;
        }
        spec.shards = *shards;
        spec.config.extend(self.decision().map(|decision| (DECISION_DIRECTIVE.to_owned(), decision)));
        if self.is_routing() {
            spec.key_groups.clone_from(groups);
        }
        let sources = source.sources(*shards);
        spec.source =
            (*stage == Stage::Copying).then(|| match self.migrator.as_ref().filter(|_| self.is_routing()) {
                Some(migrator) => {
                    let slots = (0..*shards).map(|shard| sources.slots(shard).cloned().unwrap_or_default());
                    Sources::cluster(slots.map(|slots| (migrator.clone(), slots)).collect())
                }
                None => sources,
            });
    }

    pub(super) fn order(
        &self,
        credentials: Credentials,
        password: String,
        present: &GroupsPlan,
    ) -> MigrationOrder {
        let Record { source, groups, is_routed, counters, .. } = &self.record;
        let (location, method, exclude) =
            (source.location(), source.fixed_method(), source.exclude.clone().unwrap_or_default().into());
        MigrationOrder {
            goal: self.goal(),
            copy: CopySettings { location, method, exclude, groups: groups.clone(), is_routed: *is_routed },
            credentials,
            pauses_writers: source.writers == kv_api::Writers::Pause,
            max_bytes_per_second: source.scan_rate(),
            has_groups: present.state.as_ref().is_some_and(|state| state.groups == *groups)
                && present.delay.is_none(),
            password,
            counters: counters.clone(),
            origins: self.record.origins.clone(),
            decision: self.decision().unwrap_or_default(),
        }
    }

    /// The record to persist. `heard` is the reply from `kv-backup` to the current order.
    pub(super) fn next_record(&self, heard: &PollResult, observed: &Observed, plan: &Plan) -> Record {
        let mut next = self.record.clone();
        let has_begun = configs(observed).any(|config| config.source.is_none());
        next.has_migrator |= migration_report(heard).is_some();
        let is_too_old =
            !next.is_routed && matches!(heard, PollResult::Report(report) if report.migration.is_none());
        let lacks_migrator =
            is_too_old || (!next.is_routed && !next.has_migrator && matches!(heard, PollResult::Fault(_)));
        let replicates = plan.shards.iter().all(|shard| shard.follows)
            && reports(observed, SILENT_MS)
                .all(|report| report.source.as_ref().is_none_or(|link| link.problem.is_none()));
        if let Some(report) = migration_report(heard).filter(|report| !report.origins.is_empty()) {
            next.origins.clone_from(&report.origins);
        }
        next.outage = outage::next(&self.record, migration_report(heard), observed);
        let abandoned = self.decided(Decision::Abandon).filter(|_| !self.has_spec);
        match (self.goal(), migration_report(heard)) {
            (Goal::Copy | Goal::Verify, _) if has_begun => next.stage = Stage::Committed,
            (Goal::CutOver, _) if is_cut_over(observed, plan, next.shards) => next.stage = Stage::Fenced,
            (Goal::Verify | Goal::CutOver, _) if let Some(outage) = abandoned => {
                (next.stage, next.abandoned) = (Stage::Committed, outage.copies.clone());
            }
            (Goal::Copy | Goal::Verify, Some(report))
                if report.needs_routing && (!replicates || !report.obstacles.is_empty()) =>
            {
                next.is_routed = true
            }
            (Goal::Verify | Goal::CutOver, Some(report))
                if report.phase == MigrationPhase::Verified
                    && report.obstacles.is_empty()
                    && (next.is_routed || next.stage == Stage::Copying) =>
            {
                (next.stage, next.counters) = (Stage::Committed, report.counters.clone());
            }
            (Goal::Verify, None) if lacks_migrator => next.stage = Stage::Committed,
            (Goal::Fence | Goal::Release, Some(report)) if report.phase >= MigrationPhase::Fencing => {
                (next.counters, next.written) =
                    (report.counters.clone(), next.written.or(report.written.clone()));
                if report.phase == MigrationPhase::Released {
                    (next.stage, next.counters, next.warning) =
                        (Stage::Released, Vec::new(), report.detail.clone());
                }
            }
            (goal @ (Goal::Fence | Goal::Release), None)
                if !next.has_migrator && (is_too_old || (lacks_migrator && goal == Goal::Release)) =>
            {
                (next.stage, next.warning) = (Stage::Released, Some(NO_MIGRATOR.to_owned()));
            }
            _ => {}
        }
        if next.stage >= Stage::Fenced {
            (next.origins, next.outage, next.abandoned) = Default::default();
        }
        next
    }
}
