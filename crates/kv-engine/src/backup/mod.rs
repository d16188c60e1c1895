//! Reconciles `spec.backup` and `spec.restore`. The engine sends requests to `kv-backup`, which does the work.
//!
//! - `attendant` talks to `kv-backup` in the background, so that a hung process cannot delay a reconciliation
//!   pass.
//! - `restore` is the restore state machine.
//! - `migration` drives the migrator for `spec.source`.
//! - `partial` restores keys or one shard into the running cluster.
//! - `restorable` and `restored` build the conditions of those names.
//! - `sites` builds the condition for `spec.sites`, whose cross-site replicator also runs in `kv-backup`.
//! - `primary_start` keeps a primary site from starting empty while its standby has data.
//! - `archive_check` keeps a new cluster from starting empty while its backup store has data.

mod archive_check;
mod attendant;
mod migration;
mod partial;
mod primary_start;
mod restorable;
mod restore;
mod restored;
mod sites;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use kv_api::annotations::Annotations;
use kv_api::annotations::consent::{self, ARCHIVE_HAS_DATA};
use kv_api::annotations::restore::{ANNOTATION, Record, Stage};
use kv_api::archiving::{Archiving, PROGRAM};
use kv_api::{KvClusterStatus, WantedState};
use kv_archive::{ArchiveOrder, Identity, Progress};
use kv_plan::condition::Condition;
use kv_plan::{Observed, Plan, Problem};
use kv_protocol::sites::Mode;
use kv_types::id::ClusterUid;
use tokio::time::Instant;

use self::archive_check::ArchiveCheck;
pub use self::attendant::client as backup_client;
use self::attendant::{BackupTask, DesiredWork, PollResult};
use self::migration::{Migration, MigrationStatus};
use self::primary_start::{PrimaryStart, STANDBY_HAS_DATA};
use self::restorable::Restorable;
pub use self::restorable::{BACKUP_NOT_RUNNING, hindrance};
use self::restore::{Phase, Restoring, restore_report};
pub use self::restored::RESTORE_FAILS;
pub(super) use self::restored::Restored;

use self::sites::InSync;
use super::jobs::Job;
use super::transitions::Transition;
use super::{ClusterEngine, DesiredState};
use crate::provider::{Login, Platform};

/// Grace period before the masters' load failures are reported. A new master initially still reports the loss
/// of its predecessor.
const CONNECTING: Duration = Duration::from_secs(15);

/// Reason of Ready while a standby site has no complete copy of the data.
pub const INITIAL_SYNC: &str = "InitialSync";

/// Converts Unix time in milliseconds to a timestamp.
pub fn moment(milliseconds: u64) -> Timestamp {
    let time = i64::try_from(milliseconds).ok().and_then(|time| Timestamp::from_millisecond(time).ok());
    time.unwrap_or(Timestamp::MAX)
}

/// Progress as a percentage, rounded down to a multiple of 5.
pub fn percent(progress: Progress) -> u64 {
    progress.done_bytes.saturating_mul(20).checked_div(progress.total_bytes).unwrap_or(0).min(20) * 5
}

/// The backup, restore and site results to report in the status.
#[derive(Debug, Default)]
pub(super) struct Findings {
    restorable: Option<Condition>,
    restored: Option<Restored>,
    in_sync: Option<Condition>,
    /// Why this cluster does not serve data yet, if it waits for another site or for its archive.
    pub site_wait: Option<Problem>,
    pub migration: MigrationStatus,
}

impl Findings {
    /// The failure that keeps the cluster from getting its data, if any.
    pub fn problem(&self) -> Option<Problem> {
        let of_restore = self.restored.as_ref().and_then(|restored| restored.problem.clone());
        let needs_user =
            |wait: &Problem| [STANDBY_HAS_DATA, ARCHIVE_HAS_DATA].contains(&wait.reason.as_str());
        of_restore.or_else(|| self.site_wait.clone().filter(needs_user))
    }

    /// The restore, unless it has finished.
    pub fn unfinished_restore(&self) -> Option<&Restored> {
        self.restored.as_ref().filter(|restored| !restored.condition.status)
    }

    pub fn conditions(&self) -> impl Iterator<Item = Condition> {
        let restored = self.restored.iter().map(|restored| &restored.condition);
        restored.chain(&self.restorable).chain(&self.in_sync).chain(&self.migration.fenced).cloned()
    }
}

/// The engine's backup and restore state.
#[derive(Default)]
pub(super) struct Backups {
    archiving: Archiving,
    restoring: Option<Restoring>,
    partial: partial::Partial,
    migration: Migration,
    attendant: Option<BackupTask>,
    /// Polls the cross-site replicator if it is a separate process.
    replicator: Option<BackupTask>,
    restorable: Restorable,
    in_sync: InSync,
    /// Since when the replicator has been needed without interruption.
    sites_since: Option<Instant>,
    primary_start: PrimaryStart,
    archive_check: ArchiveCheck,
    /// Whether `kv-backup` had read all data of the restore at the last pass.
    is_read: bool,
    /// When the masters started failing to load data from `kv-backup`.
    failing_since: Option<Instant>,
    /// The last reported warning that the cluster started without the data of an earlier archive.
    earlier_archive: Option<String>,
}

impl Backups {
    /// `before` is the status left by the cluster's previous engine, if any.
    pub fn of(before: Option<&KvClusterStatus>) -> Self {
        Self {
            restorable: Restorable::of(before),
            in_sync: InSync::of(before),
            primary_start: PrimaryStart::of(before),
            archive_check: ArchiveCheck::of(before),
            ..Self::default()
        }
    }

    /// The time up to which all writes are archived, or `None` if the stream is not being archived.
    pub fn archived(&self) -> Option<Instant> {
        self.attendant.as_ref()?.archived()
    }

    /// What the cluster's archive should record, or `None` while that depends on a restore.
    fn identity(&self) -> Option<Identity> {
        if self.restoring.as_ref().is_some_and(Restoring::is_undecided) {
            return None;
        }
        let origin = self.restoring.as_ref().and_then(|restoring| restoring.record.as_ref()?.origin.as_ref());
        Some(Identity {
            is_adopted: false,
            owner: self.archiving.owner(),
            predecessor: origin.map(|origin| origin.cluster.clone()),
        })
    }

    /// Adds the warning about an earlier archive to the Restorable condition. Returns an event if the warning is new.
    fn note_earlier_archive(&mut self, heard: &PollResult, restorable: &mut Condition) -> Option<Transition> {
        let PollResult::Report(report) = heard else { return None };
        let message = report.earlier_archive.clone()?;
        if !restorable.message.contains(&message) {
            restorable.message = format!("{}; warning: {message}", restorable.message);
        }
        let is_new = self.earlier_archive.replace(message.clone()).is_none();
        is_new.then(|| Transition { warning: true, reason: "EarlierArchiveExists".to_owned(), message })
    }
}

/// Reads the restore record from the annotations. Returns `known` instead if it is more recent and the
/// annotations have lost it, for example through `kubectl replace`.
fn record(archiving: &Archiving, annotations: &Annotations, known: Option<&Record>) -> Option<Record> {
    let stored = annotations.get(ANNOTATION).and_then(|text| Record::read(text, &archiving.uid));
    let is_later = |known: &&Record| match &stored {
        Some(stored) => known.stage >= Stage::Loaded && known.stage > stored.stage,
        None => archiving.restore.is_some(),
    };
    known.filter(is_later).cloned().or(stored)
}

/// Adjusts `spec` as an engine would before planning. Returns a function that applies the engine's
/// adjustments to the plan.
pub(super) fn preview(
    spec: &mut kv_plan::spec::PlannerSpec,
    archiving: &Archiving,
    annotations: &Annotations,
    observed: &Observed,
) -> impl Fn(&mut Plan) + use<> {
    let restoring =
        Restoring::of(archiving, annotations, record(archiving, annotations, None), spec, observed);
    restoring.iter().for_each(|restoring| restoring.shape(spec));
    let migrating = migration::Migrating::of(
        archiving,
        annotations,
        migration::record(archiving, annotations, None),
        spec,
        observed,
    );
    migrating.iter().for_each(|migrating| migrating.shape(spec));
    move |plan: &mut Plan| restoring.iter().for_each(|restoring| restoring.steer(plan))
}

impl<P: Platform + 'static> ClusterEngine<P> {
    /// Updates the restore state, and adjusts the spec if the cluster has a restore.
    pub(super) fn apply_restore(&mut self, wanted: &mut DesiredState, observed: &Observed) {
        self.backups.archiving.clone_from(&wanted.archiving);
        self.observe_partial_restore();
        let (archiving, before) = (&self.backups.archiving, self.backups.restoring.take());
        if archiving.uid.is_empty() {
            return;
        }
        let known = before.as_ref().and_then(|before| before.record.as_ref());
        let annotations = self.provider.annotations().unwrap_or_default();
        let record = record(archiving, &annotations, known);
        self.emit(
            record.iter().filter(|_| before.is_some()).flat_map(|record| restored::events(known, record)),
        );
        let Some(mut restoring) = Restoring::of(archiving, &annotations, record, &wanted.spec, observed)
        else {
            return;
        };
        if let Some(place) = restoring.under_way().and_then(|_| self.provider.observe_backup().source) {
            restoring.served_at(place, self.sight.prober.dialer.config().is_some());
        }
        restoring.keep_groups(&self.groups.plan);
        restoring.shape(&mut wanted.spec);
        self.backups.restoring = Some(restoring);
    }

    /// Whether a restore is in progress. The number of shards is fixed until it finishes.
    pub(super) fn is_restoring(&self) -> bool {
        self.backups.restoring.as_ref().is_some_and(|restoring| restoring.under_way().is_some())
    }

    /// The mode of `spec.sites`, if set.
    pub(super) fn site_mode(&self) -> Option<Mode> {
        self.backups.archiving.sites.as_ref().map(|sites| sites.mode)
    }

    /// Whether `spec.sites` names another site as the primary.
    pub(super) fn has_remote_primary(&self) -> bool {
        self.backups.archiving.sites.as_ref().is_some_and(|sites| sites.primary != sites.own)
    }

    /// The masters' credentials for `kv-backup` during a restore or a routed migration, without the user name.
    pub(super) fn restore_login(&self) -> Option<Login> {
        let password = match self.backups.restoring.as_ref().filter(|_| self.is_restoring()) {
            Some(restoring) => restoring.password(&self.identity.control_password),
            None if self.is_routing() => self.migration_password(),
            None => self.shard_restore_password()?,
        };
        Some(Login { password: Some(password), authorities: self.tls.certificates(), ..Login::default() })
    }

    /// Adjusts the plan for a restore, sends requests to `kv-backup`, persists the next restore step and builds
    /// the conditions.
    pub(super) fn maintain_backups(&mut self, wanted: &DesiredState, observed: &Observed, plan: &mut Plan) {
        let is_awake = !self.reporter.lifecycle.stops_nodes();
        let applies = is_awake && self.could_overlook_archive(wanted);
        self.backups.archive_check.observe(applies, observed);
        let heard = self.order_backups(is_awake);
        let of_replicator = self.poll_replicator();
        let of_sites = of_replicator.as_ref().unwrap_or(&heard);
        let mut findings = Findings::default();
        match self.backups.archiving.backup.as_ref().filter(|_| is_awake).map(|backup| backup.stream) {
            None => self.backups.restorable = Restorable::default(),
            Some(_) if self.is_restoring() => findings.restorable = Some(Restorable::awaiting_restore()),
            Some(stream) => {
                let (mut condition, mut events) = self.backups.restorable.observe(&heard, stream);
                events.extend(self.backups.note_earlier_archive(&heard, &mut condition));
                findings.restorable = Some(condition);
                self.emit(events);
            }
        }
        match self.backups.archiving.sites.as_ref().filter(|_| is_awake) {
            None => (self.backups.in_sync, self.backups.sites_since) = Default::default(),
            Some(sites) => {
                let since = *self.backups.sites_since.get_or_insert_with(Instant::now);
                let task = self.backups.replicator.as_ref().or(self.backups.attendant.as_ref());
                let last = task.map(|task| task.last_site_report(since)).unwrap_or_default();
                let (condition, events) = self.backups.in_sync.observe(of_sites, last, sites);
                findings.in_sync = Some(condition);
                self.emit(events);
            }
        }
        let mut due = None;
        if let Some(restoring) = &self.backups.restoring {
            restoring.steer(plan);
            if restoring.phase == Phase::Finishing {
                self.sight.prober.hurry();
            }
            let report = restore_report(&heard);
            let is_read = report.is_some_and(|report| report.keys.is_some());
            if is_read && !self.backups.is_read {
                // The masters have preloaded their data, so they are about to finish.
                (0..restoring.shards)
                    .for_each(|shard| self.sight.prober.note_migration_step(shard, Instant::now()));
            }
            self.backups.is_read = is_read;
            let fails = is_read && restored::of_masters(observed).is_some();
            let since = &mut self.backups.failing_since;
            *since = fails.then_some(since.unwrap_or_else(Instant::now));
            let is_overdue = since.is_some_and(|since| since.elapsed() >= CONNECTING);
            findings.restored = Restored::of(restoring, &heard, is_overdue, observed, plan);
            let state = wanted.lifecycle.state;
            let waits = state != WantedState::Running && restoring.phase == Phase::Loading;
            if let Some(restored) = findings.restored.as_mut().filter(|_| waits) {
                restored
                    .condition
                    .message
                    .push_str("; the restore can only finish while spec.state is Running");
            }
            due = restoring
                .next_record(&heard, observed, plan, &self.groups.plan)
                // Defer the cutover unless the cluster is Running: during a pause, the provider would not start
                // archiving new writes.
                .filter(|next| next.stage != Stage::Loaded || state == WantedState::Running)
                .or_else(|| restoring.record.clone());
        }
        self.store_restore(due);
        findings.restored =
            self.maintain_partial_restore(wanted, &heard, observed, plan).or(findings.restored);
        findings.migration = self.maintain_migration(&heard, observed, plan);
        findings.site_wait = self.steer_site_start(of_sites, observed, plan).or_else(|| {
            let command = self.provider.start_cluster_empty_command();
            self.backups.archive_check.steer(&heard, plan, &command, Instant::now())
        });
        self.reporter.backups = findings;
    }

    /// Whether the cluster has backups, no other source of data, and no confirmation to start empty.
    fn could_overlook_archive(&self, wanted: &DesiredState) -> bool {
        let archiving = &self.backups.archiving;
        let has_source = self.backups.restoring.is_some()
            || wanted.spec.source.is_some()
            || self.is_routing()
            || self.has_remote_primary()
            || self.site_mode() == Some(Mode::ActiveActive);
        // A provider without annotations cannot record a confirmation.
        let is_unconfirmed = |annotations: Annotations| {
            annotations
                .get(consent::CLUSTER)
                .is_none_or(|value| *value != archiving.uid && value != consent::ALWAYS)
        };
        archiving.backup.is_some() && !has_source && self.provider.annotations().is_some_and(is_unconfirmed)
    }

    /// Delays the bootstrap of a primary site if necessary. Returns why this site does not serve data yet.
    fn steer_site_start(
        &mut self,
        heard: &PollResult,
        observed: &Observed,
        plan: &mut Plan,
    ) -> Option<Problem> {
        let Some(sites) = self.backups.archiving.sites.as_ref().filter(|_| !self.is_restoring()) else {
            self.backups.primary_start = PrimaryStart::default();
            return None;
        };
        if let PollResult::Report(report) = heard {
            self.groups.of_peer = report.peers.as_ref().and_then(|peers| peers.key_groups.clone());
        }
        self.backups.primary_start.steer(sites, heard, observed, plan).or_else(|| {
            self.sight.prober.awaits_initial_sync().then(|| Problem {
                reason: INITIAL_SYNC.to_owned(),
                message:
                    "this standby site has not completed its initial sync; see the SitesInSync condition"
                        .to_owned(),
            })
        })
    }

    /// Passes the current request to the background task and returns the latest result for it. The task runs
    /// only while `kv-backup` is needed.
    fn order_backups(&mut self, is_awake: bool) -> PollResult {
        let control_password = self.identity.control_password.clone();
        let restore =
            self.backups.restoring.as_ref().and_then(|restoring| restoring.order(&control_password));
        let backup = self.backups.archiving.backup.clone().filter(|_| restore.is_none());
        let migration = self.migration_order().map(Box::new);
        if !is_awake
            || (backup.is_none() && migration.is_none() && restore.is_none() && self.site_mode().is_none())
        {
            self.backups.attendant = None;
            return PollResult::Nothing;
        }
        let desired = DesiredWork {
            is_for_replicator: false,
            archive: Some(ArchiveOrder {
                uid: ClusterUid(self.backups.archiving.uid.clone()),
                nodes_uid: self.identity.uid.clone(),
            }),
            backup,
            restore,
            identity: self.backups.identity(),
            lookup: self.backups.archive_check.is_needed.then(|| self.backups.archiving.owner()),
            partial: self.partial_order(),
            migration,
            drill_since_ms: self.delegation.requested_drill(),
            control_password,
        };
        let start = || {
            let (dialer, wake) = (self.sight.prober.dialer.clone(), Arc::clone(&self.wake));
            BackupTask::start(Arc::clone(&self.provider), desired.clone(), dialer, wake)
        };
        self.backups.attendant.get_or_insert_with(start).pursue(&desired)
    }

    /// Like [`Self::order_backups`]. Returns `None` unless the cross-site replicator is a separate process.
    fn poll_replicator(&mut self) -> Option<PollResult> {
        let has_sites = self.backups.attendant.is_some() && self.site_mode().is_some();
        if !has_sites || self.provider.observe_backup().replicator.is_none() {
            self.backups.replicator = None;
            return None;
        }
        let control_password = self.identity.control_password.clone();
        let desired = DesiredWork { is_for_replicator: true, control_password, ..DesiredWork::default() };
        let start = || {
            let (dialer, wake) = (self.sight.prober.dialer.clone(), Arc::clone(&self.wake));
            BackupTask::start(Arc::clone(&self.provider), desired.clone(), dialer, wake)
        };
        Some(self.backups.replicator.get_or_insert_with(start).pursue(&desired))
    }

    /// Starts a job to persist the restore record, unless the KvCluster's annotation is already up to date.
    fn store_restore(&mut self, record: Option<Record>) {
        let due = record.map(|record| (record, self.provider.annotations().unwrap_or_default())).filter(
            |(record, all)| {
                all.get(ANNOTATION).and_then(|text| Record::read(text, &record.uid)).as_ref() != Some(record)
            },
        );
        match due {
            Some((record, all)) => {
                _ = self.start_swap(Job::Restore, &all, ANNOTATION.to_owned(), Some(record.text()))
            }
            None => {
                // The last write has been observed, so the next step need not wait.
                self.jobs.resume(Job::Restore);
                self.reporter.failures.remove(&Job::Restore);
            }
        }
    }

    fn emit(&self, events: impl IntoIterator<Item = Transition>) {
        for Transition { warning, reason, message } in events {
            self.reporter.event(None, warning, &reason, message);
        }
    }
}
