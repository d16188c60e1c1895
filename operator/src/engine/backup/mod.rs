//! `spec.backup` and `spec.restore`. The program `kv-backup` does the work, and the engine gives it orders.
//!
//! `attendant` talks to it, so a program that hangs delays no pass. `restore` has the steps of a restore. `restorable` and `restored`
//! word the two conditions. `sites` words that of `spec.sites`, whose link runs in the same program.

mod attendant;
mod restorable;
mod restore;
mod restored;
mod sites;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use kv_core::backup::orders::Progress;
use kv_core::plan::{ClusterStatus, Condition, ConditionKind, Observed, Plan, Problem};
use tokio::time::Instant;

pub(crate) use self::attendant::client as backup_client;
use self::attendant::{Attendant, Heard, Wish};
use self::restorable::Restorable;
pub(crate) use self::restorable::{BACKUP_NOT_RUNNING, hindrance};
use self::restore::{Phase, Restoring};
pub(crate) use self::restored::RESTORE_FAILS;
use self::restored::Restored;
use self::sites::InSync;
use super::jobs::Job;
use super::turns::Turn;
use super::{Engine, Wanted};
use crate::crd::{KvClusterStatus, RESTORABLE, RESTORED, SITES_IN_SYNC, WantedState};
use crate::lifecycle::Lifecycle;
use crate::provider::backup::{Archiving, PROGRAM};
use crate::provider::{Annotations, Login, Provider};
use crate::restore::{ANNOTATION, Record, Stage};

/// For how long masters may fail to load their data before that counts. A new one still reports the loss of its predecessor.
const CONNECTING: Duration = Duration::from_secs(15);

/// A time in milliseconds since 1970.
pub(crate) fn moment(milliseconds: u64) -> Timestamp {
    let time = i64::try_from(milliseconds).ok().and_then(|time| Timestamp::from_millisecond(time).ok());
    time.unwrap_or(Timestamp::MAX)
}

/// How far long work is, in steps of 5 %.
pub(crate) fn percent(progress: Progress) -> u64 {
    progress.done_bytes.saturating_mul(20).checked_div(progress.total_bytes).unwrap_or(0).min(20) * 5
}

/// The contents of a condition.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Verdict {
    holds: bool,
    reason: String,
    message: String,
}

impl Verdict {
    fn new(holds: bool, reason: &str, message: String) -> Self {
        Self { holds, reason: reason.to_owned(), message }
    }

    /// [`ConditionKind`] can get no further variant, so the type goes in front of the reason, for [`type_and_reason`].
    fn condition(&self, type_: &str) -> Condition {
        let (reason, message) = (format!("{type_}/{}", self.reason), self.message.clone());
        Condition { kind: ConditionKind::Adopting, status: self.holds, reason, message }
    }
}

/// The type and the reason of the condition Restorable, Restored or SitesInSync; `None` for any other.
pub(super) fn type_and_reason(condition: &Condition) -> Option<(&str, &str)> {
    condition
        .reason
        .split_once('/')
        .filter(|(type_, _)| [RESTORABLE, RESTORED, SITES_IN_SYNC].contains(type_))
}

/// What the status says of backups and of a restore.
#[derive(Debug, Default)]
pub(super) struct Findings {
    restorable: Option<Verdict>,
    restored: Option<Restored>,
    in_sync: Option<Verdict>,
}

impl Findings {
    /// The fault of a restore. A fault of backups is none of the cluster.
    pub fn problem(&self) -> Option<Problem> {
        self.restored.as_ref()?.problem.clone()
    }

    /// Changes the planner's conditions while a restore is under way.
    pub fn explain(&self, status: &mut ClusterStatus) {
        self.restored.iter().for_each(|restored| restored.explain(status));
    }

    pub fn conditions(&self) -> impl Iterator<Item = Condition> {
        let restored = self.restored.iter().map(|restored| restored.verdict.condition(RESTORED));
        let in_sync = self.in_sync.iter().map(|verdict| verdict.condition(SITES_IN_SYNC));
        restored.chain(self.restorable.iter().map(|verdict| verdict.condition(RESTORABLE))).chain(in_sync)
    }
}

/// What the engine knows of backups and of a restore.
#[derive(Default)]
pub(super) struct Backups {
    asked: Archiving,
    restoring: Option<Restoring>,
    attendant: Option<Attendant>,
    restorable: Restorable,
    in_sync: InSync,
    /// Since when masters have failed to load the data that `kv-backup` has for them.
    failing_since: Option<Instant>,
}

impl Backups {
    /// `before` is the status that the last engine of this cluster left, if there was one.
    pub fn of(before: Option<&KvClusterStatus>) -> Self {
        Self { restorable: Restorable::of(before), in_sync: InSync::of(before), ..Self::default() }
    }

    /// Until when the store has all writes; `None` unless the stream is archived.
    pub fn archived(&self) -> Option<Instant> {
        self.attendant.as_ref()?.archived()
    }
}

/// The record in these annotations. If they have lost a later one that is `known`, such as by `kubectl replace`, it is that one.
fn record(asked: &Archiving, annotations: &Annotations, known: Option<&Record>) -> Option<Record> {
    let stored = annotations.get(ANNOTATION).and_then(|text| Record::read(text, &asked.uid));
    let is_later = |known: &&Record| match &stored {
        Some(stored) => known.stage >= Stage::Loaded && known.stage > stored.stage,
        None => asked.restore.is_some(),
    };
    known.filter(is_later).cloned().or(stored)
}

/// Makes the spec that the planner of an engine would see. Returns a function that changes the plan as the engine would.
#[cfg(feature = "kubernetes")]
pub(super) fn preview(
    spec: &mut kv_core::spec::ClusterSpec,
    annotations: &Annotations,
    observed: &Observed,
) -> impl Fn(&mut Plan) + use<> {
    let asked = Archiving::of(&spec.config);
    let restoring =
        Restoring::of(&asked.uid, asked.restore.as_ref(), record(&asked, annotations, None), spec, observed);
    restoring.iter().for_each(|restoring| restoring.shape(spec));
    move |plan: &mut Plan| restoring.iter().for_each(|restoring| restoring.steer(plan))
}

impl<P: Provider + 'static> Engine<P> {
    /// Looks how far a restore is. Returns what is wanted in its light; `None` for a cluster without one.
    pub(super) fn look_at_restore(&mut self, wanted: &Wanted, observed: &Observed) -> Option<Wanted> {
        self.backups.asked = Archiving::of(&wanted.spec.config);
        let (asked, before) = (&self.backups.asked, self.backups.restoring.take());
        if asked.uid.is_empty() {
            return None;
        }
        let known = before.as_ref().and_then(|before| before.record.as_ref());
        let record = record(asked, &self.provider.annotations().unwrap_or_default(), known);
        self.tell(
            record.as_ref().filter(|_| before.is_some()).and_then(|record| restored::event(known, record)),
        );
        let mut restoring =
            Restoring::of(&asked.uid, asked.restore.as_ref(), record, &wanted.spec, observed)?;
        if let Some(place) = restoring.under_way().and_then(|_| self.provider.sight_backup().source) {
            restoring.served_at(place, self.sight.prober.dialer.config().is_some());
        }
        restoring.keep_groups(&self.groups.plan);
        let mut shaped = wanted.clone();
        restoring.shape(&mut shaped.spec);
        self.backups.restoring = Some(restoring);
        Some(shaped)
    }

    /// Whether a restore is under way. It keeps the number of shards as it is.
    pub(super) fn is_restoring(&self) -> bool {
        self.backups.restoring.as_ref().is_some_and(|restoring| restoring.under_way().is_some())
    }

    /// The mode of `spec.sites`, if the spec has that.
    pub(super) fn site_mode(&self) -> Option<kv_core::sites::Mode> {
        self.backups.asked.sites.as_ref().map(|sites| sites.mode)
    }

    /// The login of the masters at `kv-backup`, without the user, while a restore is under way.
    pub(super) fn restore_login(&self) -> Option<Login> {
        let restoring = self.backups.restoring.as_ref().filter(|_| self.is_restoring())?;
        let password = Some(restoring.password(&self.identity.control_password));
        Some(Login { password, authorities: self.tls.certificates(), ..Login::default() })
    }

    /// Keeps a plan to the restore, gives `kv-backup` its orders, stores the next step, and words the conditions.
    pub(super) fn tend_backups(&mut self, wanted: &Wanted, observed: &Observed, plan: &mut Plan) {
        let is_awake = !self.reporter.lifecycle.stops_nodes();
        let heard = self.order_backups(is_awake);
        let mut findings = Findings::default();
        match self.backups.asked.backup.as_ref().filter(|_| is_awake).map(|backup| backup.stream) {
            None => self.backups.restorable = Restorable::default(),
            Some(_) if self.is_restoring() => findings.restorable = Some(Restorable::awaiting_restore()),
            Some(stream) => {
                let (verdict, events) = self.backups.restorable.look(&heard, stream);
                findings.restorable = Some(verdict);
                self.tell(events);
            }
        }
        match self.backups.asked.sites.as_ref().filter(|_| is_awake) {
            None => self.backups.in_sync = InSync::default(),
            Some(sites) => {
                let (verdict, events) = self.backups.in_sync.look(&heard, sites);
                findings.in_sync = Some(verdict);
                self.tell(events);
            }
        }
        let mut due = None;
        if let Some(restoring) = &self.backups.restoring {
            restoring.steer(plan);
            if restoring.phase == Phase::Finishing {
                self.sight.prober.hurry();
            }
            let report = if let Heard::Report(report) = &heard { report.restore.as_ref() } else { None };
            let fails = report.is_some_and(|report| report.keys.is_some())
                && restored::of_masters(observed).is_some();
            let since = &mut self.backups.failing_since;
            *since = fails.then_some(since.unwrap_or_else(Instant::now));
            let is_overdue = since.is_some_and(|since| since.elapsed() >= CONNECTING);
            findings.restored = Restored::of(restoring, &heard, is_overdue, observed, plan);
            let state = Lifecycle::of(&wanted.spec.config).state;
            let waits = state != WantedState::Running && restoring.phase == Phase::Loading;
            if let Some(restored) = findings.restored.as_mut().filter(|_| waits) {
                restored.verdict.message.push_str("; the restore ends only while spec.state is Running");
            }
            due = restoring
                .next_record(report, observed, plan, &self.groups.plan)
                // In a pause no provider would start the archiving of the writes that follow.
                .filter(|next| next.stage != Stage::Loaded || state == WantedState::Running)
                .or_else(|| restoring.record.clone());
        }
        self.store_restore(due);
        self.reporter.backups = findings;
    }

    /// Leaves the present wish for the attendant, which runs only while `kv-backup` is to. Returns what was heard about that wish.
    fn order_backups(&mut self, is_awake: bool) -> Heard {
        let control_password = self.identity.control_password.clone();
        let restore =
            self.backups.restoring.as_ref().and_then(|restoring| restoring.order(&control_password));
        let backup = self.backups.asked.backup.clone().filter(|_| restore.is_none());
        if !is_awake || (backup.is_none() && restore.is_none() && self.site_mode().is_none()) {
            self.backups.attendant = None;
            return Heard::Nothing;
        }
        let wish = Wish { backup, restore, control_password };
        let start = || {
            let (dialer, wake) = (self.sight.prober.dialer.clone(), Arc::clone(&self.wake));
            Attendant::start(Arc::clone(&self.provider), wish.clone(), dialer, wake)
        };
        self.backups.attendant.get_or_insert_with(start).pursue(&wish)
    }

    /// Starts to store a record, unless the KvCluster has it.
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
            None => _ = self.reporter.failures.remove(&Job::Restore),
        }
    }

    fn tell(&self, events: impl IntoIterator<Item = Turn>) {
        for Turn { warning, reason, message } in events {
            self.reporter.event(None, warning, &reason, message);
        }
    }
}
