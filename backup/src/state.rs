//! State shared by the components of `kv-backup run`: the operator's requests and the data for the status report.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use kv_archive::{
    ArchiveLookup, Orders, Problem, Progress, Report, Request, Settings, blocks_archiving, is_name,
};
use kv_types::id::ClusterUid;
use tokio::sync::watch;

use crate::error::{Error, Result};
use crate::restore::scratch;
use crate::restore::source::Source;
use crate::time::now_ms;

/// How long node errors must persist before they are reported. Longer than a failover.
pub(crate) const GRACE: Duration = Duration::from_secs(10);

/// The maximum number of pending requests to keep or release a backup.
const MAX_KEEP_REQUESTS: usize = 64;

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) struct State {
    pub settings: Settings,
    pub orders: watch::Sender<Orders>,
    /// The files of a restore, once the masters may ask for them.
    pub source: watch::Sender<Option<Arc<Source>>>,
    pub sites: kv_sites::Reports,
    pub migrator: Arc<kv_migrate::Migrator>,
    /// See [`Settings::archive_uid`]. A process writes only one archive.
    archive_uid: OnceLock<ClusterUid>,
    /// Set when the process is asked to exit.
    stopping: watch::Sender<bool>,
    facts: Mutex<Facts>,
}

/// The data from which reports are built.
#[derive(Default)]
pub(crate) struct Facts {
    /// The fields that are copied into the status report unchanged.
    pub report: Report,
    /// The time up to which the store has all writes.
    pub safe_ms: Option<u64>,
    /// Snapshot progress of the running backup, per shard. The size is zero until a snapshot starts.
    pub snapshots: BTreeMap<u16, Progress>,
    /// Backups that cannot be created because an unreadable manifest with the same name exists.
    pub unreadable: BTreeMap<String, Problem>,
    /// Backups that are not listed because they are damaged. Their names are still taken.
    pub damaged: BTreeMap<String, Problem>,
    /// Whether a drill has found damage that a new backup must repair.
    pub needs_backup: bool,
    /// See [`Request::Drill`].
    pub drill_requested_ms: Option<u64>,
    /// The backups that are to be kept (true) or released (false).
    pub keep_requests: BTreeMap<String, bool>,
    /// Each component's current problem, and when to start reporting it.
    problems: BTreeMap<String, (Problem, Instant)>,
}

impl State {
    pub(crate) fn new(settings: Settings) -> Self {
        Self {
            archive_uid: settings.archive_uid(None).cloned().map_or_else(OnceLock::new, OnceLock::from),
            settings,
            orders: watch::Sender::default(),
            source: watch::Sender::default(),
            sites: watch::Sender::default(),
            migrator: Arc::default(),
            stopping: watch::Sender::default(),
            facts: Mutex::default(),
        }
    }

    pub(crate) fn facts(&self) -> MutexGuard<'_, Facts> {
        lock(&self.facts)
    }

    pub(crate) fn stop(&self) {
        self.stopping.send_replace(true);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Returns when the process has been asked to exit.
    pub(crate) async fn stopping(&self) {
        let _ = self.stopping.subscribe().wait_for(|is_stopping| *is_stopping).await;
    }

    /// Replaces the operator's orders.
    pub(crate) fn order(&self, mut orders: Orders) {
        orders.migration.take().into_iter().for_each(|order| self.migrator.order(order));
        scratch::set_observed_limit(orders.scratch_limit);
        self.orders.send_modify(|known| {
            if let Some(uid) = self.settings.archive_uid(Some(&orders)) {
                self.archive_uid.get_or_init(|| uid.clone());
            }
            *known = orders;
        });
    }

    pub(crate) fn has_archive(&self) -> bool {
        self.archive_uid.get().is_some()
    }

    /// Waits until this process is assigned an archive, and returns the UID in its name.
    pub(crate) async fn archive_uid(&self) -> &ClusterUid {
        let mut orders = self.orders.subscribe();
        loop {
            match self.archive_uid.get() {
                Some(uid) => return uid,
                None => _ = orders.changed().await,
            }
        }
    }

    /// Returns when another KvCluster has adopted this process, which must then stop writing its archive.
    pub(crate) async fn reassigned(&self) {
        let own = self.archive_uid().await;
        let is_over = |orders: &Orders| {
            self.settings.backup.is_some() && self.settings.archive_uid(Some(orders)) != Some(own)
        };
        let _ = self.orders.subscribe().wait_for(is_over).await;
    }

    /// Queues a user's request. Returns false if it is invalid, or too many are pending.
    pub(crate) fn request(&self, request: Request) -> bool {
        let mut facts = self.facts();
        let (name, is_kept) = match request {
            Request::Drill(since_ms) => {
                facts.drill_requested_ms = Some(since_ms);
                return true;
            }
            Request::Keep(name) => (name, true),
            Request::Release(name) => (name, false),
        };
        let is_valid = is_name(&name) && facts.keep_requests.len() < MAX_KEEP_REQUESTS;
        facts.keep_requests.extend(is_valid.then_some((name, is_kept)));
        is_valid
    }

    /// Records the outcome of the component `part` and returns its value. A problem keeps its original
    /// message while its reason is unchanged, so it is logged only once and causes no needless status
    /// updates.
    pub(crate) fn note<T>(&self, part: &str, outcome: Result<T>) -> Option<T> {
        let problems = &mut self.facts().problems;
        let error = match outcome {
            Ok(value) => {
                if problems.remove(part).is_some() {
                    tracing::info!("{part}: recovered");
                }
                return Some(value);
            }
            Err(error) => error,
        };
        let problem = error.problem();
        if problems.get(part).is_none_or(|(known, _)| known.reason != problem.reason) {
            tracing::warn!("{part}: {error}");
            let grace = if matches!(error, Error::Node { .. }) { GRACE } else { Duration::ZERO };
            problems.insert(part.to_owned(), (problem, Instant::now() + grace));
        }
        None
    }

    /// Clears the problems of all components whose name matches `is_over`.
    pub(crate) fn forget(&self, is_over: impl Fn(&str) -> bool) {
        self.facts().problems.retain(|part, _| !is_over(part));
    }

    pub(crate) fn report(&self) -> Report {
        let wanted = self.orders.borrow().backups.clone();
        let (facts, now) = (self.facts(), Instant::now());
        let (sites, peers) = self.sites.borrow().clone().unzip();
        let mut report = Report { sites, peers, migration: self.migrator.report(), ..facts.report.clone() };
        report.lookup.get_or_insert(ArchiveLookup::Pending);
        let due = facts.problems.iter().filter(|(_, (_, from))| *from <= now);
        report.problems = due.map(|(part, (problem, _))| (part.clone(), problem.clone())).collect();
        report.archive_uid = self.archive_uid.get().cloned();
        if self.settings.backup.is_some() && report.archive_uid.is_none() {
            report.problems.insert("store".to_owned(), Error::Unassigned.problem());
        }
        report.lag_ms = facts.safe_ms.map(|safe| now_ms().saturating_sub(safe));
        if let Some((_, progress)) = &mut report.running {
            *progress = sum(&facts.snapshots);
            let cause = report
                .problems
                .iter()
                .find(|(part, _)| blocks_archiving(part))
                .map(|(_, problem)| problem.clone());
            report.problems.extend(cause.map(|cause| ("backup".to_owned(), cause)));
        }
        let refused = |name: &String| {
            let Problem { reason, message } = facts.unreadable.get(name).or(facts.damaged.get(name))?.clone();
            let message = format!("a damaged backup has this name, so choose another one: {message}");
            Some((format!("backup {name}"), Problem { reason, message }))
        };
        report.problems.extend(wanted.iter().filter_map(refused));
        report
    }
}

/// Total progress of all snapshots. Those not yet started are assumed to be of average size.
fn sum(snapshots: &BTreeMap<u16, Progress>) -> Progress {
    let begun = snapshots.values().filter(|one| one.total_bytes > 0).count().max(1) as u64;
    let total: u64 = snapshots.values().map(|one| one.total_bytes.max(one.done_bytes)).sum();
    let done_bytes = snapshots.values().map(|one| one.done_bytes).sum();
    Progress { done_bytes, total_bytes: total * snapshots.len() as u64 / begun }
}
