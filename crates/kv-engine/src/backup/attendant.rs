//! The background task that talks to `kv-backup`. Every second, the task sends the desired work and passes the
//! resulting report to the provider and the engine.

use std::sync::Arc;
use std::time::Duration;

use kv_api::{Backup, Stream};
use kv_archive::{
    ArchiveOrder, Contents, Goal, Identity, MigrationOrder, Orders, Owner, PartialOrder, Problem, Progress,
    Report, RestoreOrder, RestoreReport,
};
use kv_protocol::shard::NodeAddress;
use kv_protocol::sites::SiteReport;
use kv_types::id::ClusterUid;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use super::percent;
use super::restorable::{BACKUP_NOT_RUNNING, MAX_LAG_MS};
use super::restore::restore_report;
use super::sites::LastReport;
use crate::client::NodeClient;
use crate::dialer::Dialer;
use crate::provider::Platform;

/// Polling interval.
const PERIOD: Duration = Duration::from_secs(1);

/// Minimum and maximum polling interval during a restore, when clients are waiting. Most results arrive right
/// after a new request, or soon after the last progress.
const SOON: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(200));

/// How long `kv-backup` may be unresponsive before that is reported as a failure. Allows for pod scheduling
/// and the image pull.
const TIMEOUT: Duration = Duration::from_secs(45);

/// The address and password that a client was created with.
type Place = ((String, u16), String);

/// The work that the engine requests from `kv-backup`.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct DesiredWork {
    /// Whether the work is for the cross-site replicator's separate process, which only reports.
    pub is_for_replicator: bool,
    pub archive: Option<ArchiveOrder>,
    pub backup: Option<Backup>,
    /// The ID of the restore in progress, and the restore request for `kv-backup`.
    pub restore: Option<(String, RestoreOrder)>,
    pub partial: Option<PartialOrder>,
    pub migration: Option<Box<MigrationOrder>>,
    pub identity: Option<Identity>,
    /// See [`Orders::lookup`].
    pub lookup: Option<Owner>,
    /// The earliest start time of the restore test that a KvOperation requests.
    pub drill_since_ms: Option<u64>,
    pub control_password: String,
}

/// The latest result from `kv-backup` for the current request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum PollResult {
    /// `kv-backup` has not replied yet, or is restarting.
    #[default]
    Nothing,
    /// The report, without frequently changing values.
    Report(Box<Report>),
    /// Why `kv-backup` is unavailable.
    Fault(String),
}

/// The values that change with every report, and therefore do not wake the engine.
struct Freshness {
    /// The time up to which all writes are archived, according to the last report.
    archived: Option<Instant>,
    /// The cross-site replicator's last report.
    sites: Option<SiteReport>,
    /// When that report was received. Until the first one, when the task started.
    sites_at: Instant,
}

/// Handle to the task. Dropping it aborts the task.
pub(super) struct BackupTask {
    desired: watch::Sender<DesiredWork>,
    /// The latest result and the request that it belongs to.
    heard: watch::Receiver<Option<(DesiredWork, PollResult)>>,
    freshness: watch::Receiver<Freshness>,
    task: AbortHandle,
}

impl BackupTask {
    /// Starts the task, which notifies `wake` whenever the result changes.
    pub fn start<P: Platform + 'static>(
        provider: Arc<P>,
        desired: DesiredWork,
        dialer: Dialer,
        wake: Arc<Notify>,
    ) -> Self {
        let (desired, updates) = watch::channel(desired);
        let (sender, heard) = watch::channel(None);
        let (refresh, freshness) =
            watch::channel(Freshness { archived: None, sites: None, sites_at: Instant::now() });
        let task = tokio::spawn(attend(provider, dialer, updates, sender, refresh, wake)).abort_handle();
        Self { desired, heard, freshness, task }
    }

    /// The time up to which all writes are archived, or `None` if the stream is not being archived.
    pub fn archived(&self) -> Option<Instant> {
        self.freshness.borrow().archived
    }

    /// The replicator's last report, unless it is from before `since`.
    pub fn last_site_report(&self, since: Instant) -> LastReport {
        let Freshness { sites, sites_at, .. } = &*self.freshness.borrow();
        LastReport {
            report: sites.clone().filter(|_| *sites_at >= since),
            age: since.max(*sites_at).elapsed(),
        }
    }

    /// Sets the task's request and returns the latest result for it.
    pub fn pursue(&self, desired: &DesiredWork) -> PollResult {
        self.desired.send_if_modified(|known| std::mem::replace(known, desired.clone()) != *desired);
        let heard = self.heard.borrow();
        heard
            .as_ref()
            .filter(|(about, _)| about == desired)
            .map(|(_, heard)| heard.clone())
            .unwrap_or_default()
    }
}

impl Drop for BackupTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Creates a client for the `kv-backup` at this IP address and port.
pub fn client((ip, port): (String, u16), control_password: String, dialer: Dialer) -> NodeClient {
    let address = NodeAddress { ip, port, ..NodeAddress::default() };
    NodeClient::new(ClusterUid::default(), super::PROGRAM.to_owned(), address, vec![control_password])
        .dialing(dialer)
}

async fn attend<P: Platform + 'static>(
    provider: Arc<P>,
    dialer: Dialer,
    mut updates: watch::Receiver<DesiredWork>,
    heard: watch::Sender<Option<(DesiredWork, PollResult)>>,
    freshness: watch::Sender<Freshness>,
    wake: Arc<Notify>,
) {
    let mut line: Option<(Place, NodeClient)> = None;
    let (mut last, mut answered, mut ordered) = (Report::default(), Instant::now(), Instant::now());
    loop {
        let (desired, seen) = (updates.borrow_and_update().clone(), provider.observe_backup());
        let has_sites = desired.is_for_replicator || seen.replicator.is_none();
        let seen = if desired.is_for_replicator { *seen.replicator.unwrap_or_default() } else { seen };
        let requested_at = Instant::now();
        let is_current = desired.restore.as_ref().is_none_or(|(id, _)| seen.restore_id.as_ref() == Some(id));
        let answer = match seen.address.filter(|_| is_current) {
            Some(address) => {
                let place = (address, desired.control_password.clone());
                line.take_if(|(known, _)| *known != place);
                let (_, client) =
                    line.get_or_insert_with(|| (place.clone(), client(place.0, place.1, dialer.clone())));
                let mut orders = orders(&desired, &last, provider.requested_backups());
                orders.scratch_limit = seen.scratch_limit;
                client.order_backups(Some(&orders)).await.map_err(|error| error.to_string())
            }
            None => Err(format!("{} is not running", super::PROGRAM)),
        };
        if has_sites {
            provider.note_sites(answer.as_ref().ok().and_then(|report| report.sites.as_ref()));
        }
        if !desired.is_for_replicator {
            provider
                .note_backups(answer.as_ref().map_err(|why| seen.problem.as_ref().unwrap_or(why).as_str()));
        }
        let now = match answer {
            Ok(report) => {
                (last, answered) = (report, Instant::now());
                PollResult::Report(Box::new(in_context(gist(&last), &desired, seen.problem)))
            }
            Err(why) => {
                // Discard the last report, because the next `kv-backup` process may use a different store.
                last = Report::default();
                seen.problem
                    .or((answered.elapsed() >= TIMEOUT).then_some(why))
                    .map_or(PollResult::Nothing, PollResult::Fault)
            }
        };
        let has_stream = desired.backup.as_ref().is_some_and(|backup| backup.stream == Stream::Continuous);
        let lag = last.lag_ms.filter(|_| has_stream).map(Duration::from_millis);
        freshness.send_modify(|freshness| {
            freshness.archived = lag.and_then(|lag| requested_at.checked_sub(lag));
            if last.sites.is_some() {
                (freshness.sites, freshness.sites_at) = (last.sites.clone(), answered);
            }
        });
        let known = heard.borrow().as_ref().and_then(|(_, known)| restore_progress(known));
        if restore_progress(&now) != known {
            ordered = Instant::now();
        }
        let is_cutting_over = desired
            .migration
            .as_ref()
            .is_some_and(|order| matches!(order.goal, Goal::Verify | Goal::CutOver));
        let is_awaited = desired.restore.is_some() || desired.lookup.is_some();
        let pause = (ordered.elapsed() / 4)
            .clamp(SOON.0, if is_awaited || is_cutting_over { SOON.1 } else { PERIOD });
        let pause = if is_awaited || desired.partial.is_some() || desired.migration.is_some() {
            pause
        } else {
            PERIOD
        };
        let now = Some((desired, now));
        if *heard.borrow() != now {
            heard.send_replace(now);
            wake.notify_one();
        }
        match timeout(pause, updates.changed()).await {
            Ok(Ok(())) => ordered = Instant::now(),
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

fn restore_progress(heard: &PollResult) -> Option<Progress> {
    restore_report(heard).map(|report| report.progress)
}

/// Builds the instructions for `kv-backup`. Schedules continue from the `last` report, so missed runs result in
/// a single catch-up run. Backups are sorted by creation order rather than by timestamp, in case a clock was
/// wrong.
pub(super) fn orders(desired: &DesiredWork, last: &Report, requested: Vec<String>) -> Orders {
    let mut orders = Orders { restore: desired.restore.clone().map(|(_, order)| order), ..Orders::default() };
    orders.migration = desired.migration.as_deref().cloned();
    orders.archive.clone_from(&desired.archive);
    orders.identity.clone_from(&desired.identity);
    if let Some(backup) = &desired.backup {
        let times = || last.archive.iter().flat_map(|contents| &contents.backups).map(|made| made.time_ms);
        let drilled = last.drill.as_ref().map(|drill| drill.time_ms).or(times().next());
        orders.backups = requested;
        orders.partial.clone_from(&desired.partial);
        orders.lookup.clone_from(&desired.lookup);
        orders.backup_due_ms = times().next_back().and_then(|newest| backup.schedule.after(newest));
        let scheduled = backup.drill.as_ref().zip(drilled).and_then(|(drill, last)| drill.after(last));
        orders.drill_due_ms = desired.drill_since_ms.or(scheduled);
    }
    orders
}

/// Drops a failed drill if none is scheduled, because the result would never be updated. A drill that found damage is
/// repeated regardless of the schedule.
/// Attaches the provider's `problem` to a restore that has not read its data yet, to explain why an earlier
/// process exited.
/// Warns if an earlier release archives adopted nodes.
pub(super) fn in_context(mut report: Report, desired: &DesiredWork, problem: Option<String>) -> Report {
    if let Some((restore, (_, order))) = report.restore.as_mut().zip(desired.restore.as_ref())
        && let Some(feature) = order.unsupported_feature(restore)
    {
        // That release would restore an archive of the same name from any namespace.
        let message = format!("this release of kv-backup does not support {feature}; update spec.image");
        let problem = Problem { reason: "BackupTooOld".to_owned(), message };
        *restore = RestoreReport { problem: Some(problem), ..RestoreReport::default() };
    }
    let is_adopted = desired.archive.as_ref().is_some_and(|order| order.uid != order.nodes_uid);
    if is_adopted && report.archive.is_some() && report.archive_uid.is_none() {
        let warning = "this release of kv-backup writes into the archive of the KvCluster that created the nodes; if \
                       that cluster is still running, update spec.image or change spec.backup.store";
        report.earlier_archive = Some(warning.to_owned());
    }
    let is_scheduled = desired.backup.as_ref().is_some_and(|backup| backup.drill.is_some());
    report.drill.take_if(|drill| !is_scheduled && drill.problem.is_some() && !drill.found_damage());
    if let Some((restore, message)) =
        report.restore.as_mut().filter(|restore| restore.keys.is_none()).zip(problem)
    {
        restore.problem.get_or_insert(Problem { reason: BACKUP_NOT_RUNNING.to_owned(), message });
    }
    report
}

/// Reduces a report to what the conditions show. The result is stable while the cluster is idle.
pub(super) fn gist(report: &Report) -> Report {
    let coarse =
        |progress: &mut Progress| *progress = Progress { done_bytes: percent(*progress), total_bytes: 100 };
    let newest = |all: &Contents| Contents {
        backups: Vec::from_iter(all.backups.last().cloned()),
        ..Contents::default()
    };
    let mut gist = Report {
        archive_uid: report.archive_uid.clone(),
        archive: report.archive.as_ref().map(newest),
        lag_ms: report.lag_ms.map(|lag| if lag < MAX_LAG_MS { 0 } else { MAX_LAG_MS }),
        has_gap: report.has_gap,
        running: report.running.clone(),
        problems: report.problems.clone(),
        drill: report.drill.clone(),
        restore: report.restore.clone(),
        earlier_archive: report.earlier_archive.clone(),
        lookup: report.lookup.clone(),
        partial: report.partial.clone(),
        migration: report.migration.as_ref().map(super::migration::gist),
        sites: report.sites.as_ref().map(super::sites::gist),
        peers: report.peers.as_ref().map(super::sites::gist_of_peers),
    };
    gist.running.iter_mut().for_each(|(_, progress)| coarse(progress));
    gist.restore.iter_mut().for_each(|restore| coarse(&mut restore.progress));
    gist
}
