//! The archiver. Separate tasks read the replication streams, record marks and fetch snapshots, all feeding
//! one [`Recorder`]. This module uploads the recorder's segments and the backup manifests.

mod backoff;
pub(crate) mod compaction;
mod marks;
mod retention;
mod snapshots;
mod streams;
mod verification;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kv_archive::{BackupSettings, Contents, Damage, Problem, Progress, is_name, log_outgrows_snapshots};
use kv_client::Nodes;
use kv_protocol::backup::catalog::{Index, Latest, Manifest};
use kv_protocol::backup::recorder::Recorder;
use tokio::sync::{Notify, Semaphore};
use tokio::time::sleep;

use self::backoff::Backoff;
use crate::archive::Archive;
use crate::budget::Budget;
use crate::error::{Error, Result};
use crate::restore::find::last_segment;
use crate::state::{State, lock};
use crate::store::{Listed, Store};
use crate::time::{self, now_ms};

/// How often to check whether a segment is due.
const TICK: Duration = Duration::from_millis(50);

/// Maximum interval between segments. While the data is changing, every recovery point gets its own segment.
const IDLE: Duration = Duration::from_secs(5);

/// Retry delay after a store error.
const RETRY: Duration = Duration::from_secs(1);

/// How often the Secrets are read.
const SECRETS: Duration = Duration::from_secs(2);

/// The shortest and longest interval between backups that repair the archive, and between those that shorten the log.
const UNSCHEDULED: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3600));

/// How often a new process tries to take the archive over from its predecessor.
const TAKEOVER_ATTEMPTS: usize = 20;

/// A process that is shutting down stops waiting for its successor if the nodes have been unreachable for this long.
const NODES_GONE: Duration = Duration::from_secs(5);

/// State shared by the tasks of one archiver run.
struct Recording {
    state: Arc<State>,
    nodes: Arc<Nodes>,
    archive: Archive,
    settings: BackupSettings,
    budget: Budget,
    /// One permit for each snapshot part that may be in memory.
    parts: Arc<Semaphore>,
    shared: Mutex<Shared>,
    limits: Arc<Mutex<Limits>>,
    verify_now: Notify,
}

/// Rate limits for unscheduled backups, which outlast a run.
struct Limits {
    repair: Backoff,
    long_log: Backoff,
}

/// What the store contains.
#[derive(Default)]
struct Catalog {
    /// The backups, oldest first, including damaged ones.
    backups: Vec<Manifest>,
    kept: BTreeSet<String>,
    latest: Option<Latest>,
    gaps: Vec<(u64, u64)>,
    damage: Damage,
}

struct Shared {
    recorder: Recorder,
    catalog: Catalog,
    /// Unreadable segments that the next verification must take into account.
    damaged_segments: Vec<(Listed, Problem)>,
    /// When a stream lost its continuity, until the store has a later recovery point.
    gap_ms: Option<u64>,
    /// When the masters last answered a mark.
    marked_at: Instant,
    /// Time of the last mark at which the data had changed since the previous mark.
    changed_ms: u64,
    /// The backup in progress.
    running: Option<Running>,
    /// Whether a backup is needed even if the operator has not requested a backup.
    needs_backup: bool,
}

#[derive(Clone)]
struct Running {
    name: String,
    began_ms: u64,
    first_segment: u64,
}

/// Opens this cluster's own archive, as soon as the operator has assigned it.
pub(crate) async fn own_archive(state: &State, settings: &BackupSettings) -> Result<Archive> {
    let cluster = format!("{}/{}", state.settings.cluster, state.archive_uid().await.0);
    Ok(Archive { store: Store::open(&settings.store)?, cluster })
}

/// Archives the cluster. Each run resumes from the contents of the store. Returns only during a shutdown, as soon as
/// a successor has taken over or there is nothing left to archive.
pub(crate) async fn keep(state: Arc<State>, nodes: Arc<Nodes>, settings: BackupSettings) {
    let (clock, mut takes_over) = (retention::Clock::new(), true);
    let limit = || Backoff::new(UNSCHEDULED.0, UNSCHEDULED.1);
    let limits = Arc::new(Mutex::new(Limits { repair: limit(), long_log: limit() }));
    while !state.is_stopping() {
        let archive = match own_archive(&state, &settings).await {
            Ok(archive) => archive,
            Err(error) => {
                state.note::<()>("store", Err(error));
                sleep(2 * RETRY).await;
                continue;
            }
        };
        let run = async {
            let opened =
                Recording::open(&state, &nodes, &settings, archive.clone(), &limits, takes_over).await;
            let Some(recording) = state.note("store", opened).map(Arc::new) else {
                sleep(2 * RETRY).await;
                return Ok(());
            };
            takes_over = false;
            tokio::select! {
                outcome = recording.record() => outcome,
                () = recording.follow_secrets() => Ok(()),
                () = recording.until_needless() => Ok(()),
                () = retention::keep(&recording, &clock) => Ok(()),
                () = verification::keep(&recording) => Ok(()),
                () = compaction::keep(&recording) => Ok(()),
            }
        };
        let outcome = tokio::select! {
            outcome = run => outcome,
            () = report_retries(&state, &archive.store) => Ok(()),
        };
        state.facts().report.running = None;
        state.forget(|part| part.contains("shard") || ["marks", RETRIES].contains(&part));
        if let Err(error) = outcome
            && !state.is_stopping()
        {
            tracing::warn!("{error}; resuming from the contents of the store");
            sleep(RETRY + Duration::from_millis(fastrand::u64(..2000))).await;
        }
    }
}

/// The problem key for requests that the store keeps failing.
const RETRIES: &str = "store requests";

async fn report_retries(state: &State, store: &Store) {
    loop {
        state.note(RETRIES, store.trouble().map_or(Ok(()), Err));
        sleep(RETRY).await;
    }
}

/// Returns the index of the last segment, or an empty one with its number if the segment is unreadable.
async fn last_index(archive: &Archive, number: u64) -> Result<Index> {
    match archive.index(number).await {
        Err(error) if error.is_damage() => {
            tracing::warn!("starting a new backup because {error}");
            Ok(Index { number, ..Index::default() })
        }
        outcome => outcome,
    }
}

/// Appends an empty segment to `last`, which makes a previous process that is still archiving stop. Without it, the
/// previous process would always be the first to write the next segment. Returns the new last index.
async fn take_over(archive: &Archive, mut last: Index) -> Result<Index> {
    for _ in 0..TAKEOVER_ATTEMPTS {
        let (index, _) = Recorder::after(last).seal();
        match archive.put_segment(index.number, archive.seal_segment(&index, Vec::new()).await?).await {
            Err(Error::Taken(_)) => last = last_index(archive, index.number).await?,
            outcome => return outcome.map(|()| index),
        }
    }
    Ok(last)
}

impl Recording {
    async fn open(
        state: &Arc<State>,
        nodes: &Arc<Nodes>,
        settings: &BackupSettings,
        archive: Archive,
        limits: &Arc<Mutex<Limits>>,
        takes_over: bool,
    ) -> Result<Self> {
        archive.store.probe(&archive.cluster).await?;
        let (mut backups, _) = archive.manifests().await?;
        let mut last = None;
        if let Some(number) = last_segment(&archive, &backups).await? {
            let mut index = last_index(&archive, number).await?;
            if takes_over && settings.has_stream {
                index = take_over(&archive, index).await?;
                // The previous process may have completed a backup in the meantime.
                (backups, _) = archive.manifests().await?;
            }
            last = Some(index);
        }
        let (latest, gaps) = last.as_ref().map(|last| (last.latest, last.gaps.clone())).unwrap_or_default();
        let newest = backups.last().map(|backup| backup.time_ms);
        let needs_backup = latest.zip(newest).is_none_or(|(latest, newest)| latest.time_ms < newest);
        last.iter_mut().filter(|_| !settings.has_stream).for_each(|last| last.positions.clear());
        let moment = last.as_ref().and_then(|last| last.moments.last().cloned());
        let shared = Shared {
            recorder: last.map(Recorder::after).unwrap_or_default(),
            catalog: Catalog {
                backups,
                kept: archive.kept().await?,
                latest,
                gaps,
                damage: Damage::default(),
            },
            damaged_segments: Vec::new(),
            gap_ms: None,
            marked_at: Instant::now(),
            changed_ms: u64::MAX,
            running: None,
            needs_backup,
        };
        let budget = Budget::of_container();
        let recording = Self {
            state: Arc::clone(state),
            nodes: Arc::clone(nodes),
            archive,
            settings: settings.clone(),
            budget,
            parts: Arc::new(Semaphore::new(budget.uploads())),
            shared: Mutex::new(shared),
            limits: Arc::clone(limits),
            verify_now: Notify::new(),
        };
        recording.publish(|_| {});
        moment.iter().for_each(|moment| verification::check_resources(&recording, moment));
        Ok(recording)
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        lock(&self.shared)
    }

    /// Applies `change` to the catalog, and updates the report.
    fn publish(&self, change: impl FnOnce(&mut Catalog)) {
        let Shared { recorder, catalog, changed_ms, gap_ms, .. } = &mut *self.shared();
        change(catalog);
        let has_stream = self.settings.has_stream;
        let stored_ms = catalog.latest.filter(|_| has_stream).map(|latest| latest.time_ms);
        let gaps = if has_stream { catalog.gaps.as_slice() } else { &[] };
        let mut contents = Contents::new(&catalog.backups, stored_ms, gaps, &catalog.damage);
        contents.gaps.retain(|_| has_stream);
        contents.kept.clone_from(&catalog.kept);
        // Later marks found the same data as the latest recovery point.
        let is_current = |until: u64| Some(until) == stored_ms && *changed_ms <= until;
        let safe_ms = contents
            .span
            .map(|(_, until)| if is_current(until) { recorder.marked_ms().max(until) } else { until });
        let mut facts = self.state.facts();
        (facts.safe_ms, facts.report.archive) = (safe_ms, Some(contents));
        facts.damaged.clone_from(&catalog.damage.backups);
        facts.report.has_gap = gap_ms.is_some();
    }

    /// Starts a backup that does not depend on the damaged objects, unless one is running or was started recently.
    fn request_repair(&self) {
        let mut shared = self.shared();
        if shared.running.is_none() && !shared.needs_backup && lock(&self.limits).repair.allows() {
            shared.needs_backup = true;
        }
    }

    /// Returns during a shutdown, once no more recovery points can be recorded.
    async fn until_needless(&self) {
        self.state.stopping().await;
        while self.settings.has_stream && self.shared().marked_at.elapsed() < NODES_GONE {
            sleep(TICK).await;
        }
    }

    /// Reloads the credentials periodically. Returns when the encryption keys change.
    async fn follow_secrets(&self) {
        while self.state.note("secrets", self.archive.store.refresh()) != Some(false) {
            sleep(SECRETS).await;
        }
        // Verification notices a removed key only if a backup uses it.
        self.state.facts().needs_backup = true;
    }

    /// Runs the archiver. If stream archiving is disabled, returns after one backup. Fails if another process
    /// writes to the same archive.
    async fn record(self: &Arc<Self>) -> Result<()> {
        while !self.settings.has_stream && !self.begin_backup() {
            sleep(4 * TICK).await;
        }
        tokio::select! {
            outcome = self.store_segments() => outcome,
            () = streams::keep(self) => Ok(()),
            () = marks::keep(self) => Ok(()),
        }
    }

    /// Starts the next pending backup unless one is in progress. Returns whether a backup is now in progress.
    fn begin_backup(&self) -> bool {
        if self.shared().running.is_some() {
            return true;
        }
        if std::mem::take(&mut self.state.facts().needs_backup) {
            self.shared().needs_backup = true;
        }
        let shards = self.nodes.shards();
        let Some(name) = self.wanted_backup().filter(|_| !shards.is_empty() && !self.state.is_stopping())
        else {
            return false;
        };
        tracing::info!("starting backup {name}");
        {
            let mut shared = self.shared();
            let first_segment = shared.recorder.renew_snapshots();
            shared.running = Some(Running { name: name.clone(), began_ms: now_ms(), first_segment });
            shared.needs_backup = false;
        }
        let mut facts = self.state.facts();
        facts.report.running = Some((name, Progress::default()));
        facts.snapshots = shards.into_iter().map(|shard| (shard, Progress::default())).collect();
        true
    }

    fn wanted_backup(&self) -> Option<String> {
        let (orders, now) = (self.state.orders.borrow().clone(), now_ms());
        let (shared, facts) = (self.shared(), self.state.facts());
        let (backups, is_needed) = (&shared.catalog.backups, shared.needs_backup);
        let is_new = |name: &String| {
            is_name(name)
                && !facts.unreadable.contains_key(name)
                && backups.iter().all(|backup| backup.name != *name)
        };
        let is_due = |due: u64| due <= now && backups.last().is_none_or(|newest| newest.time_ms < due);
        let own = (is_needed || orders.backup_due_ms.is_some_and(is_due)).then(|| time::name(now));
        orders.backups.into_iter().chain(own).find(is_new)
    }

    async fn store_segments(&self) -> Result<()> {
        let mut last = Instant::now();
        loop {
            sleep(TICK).await;
            self.begin_backup();
            let Some((index, chunks)) = self.seal_if_due(last.elapsed() >= IDLE) else { continue };
            last = Instant::now();
            let sealed = self.archive.seal_segment(&index, chunks).await?;
            self.insist(|| self.archive.put_segment(index.number, sealed.clone())).await?;
            let running = self.note_stored(&index);
            if let Some(manifest) = running.and_then(|running| running.manifest(&index)) {
                self.end_backup(manifest).await?;
                if !self.settings.has_stream {
                    return Ok(());
                }
            }
        }
    }

    /// Records that a segment is in the store. Returns the backup in progress.
    fn note_stored(&self, index: &Index) -> Option<Running> {
        let running = {
            let mut shared = self.shared();
            shared.recorder.stored(index);
            shared
                .gap_ms
                .take_if(|gap_ms| index.moments.last().is_some_and(|moment| moment.time_ms >= *gap_ms));
            let is_long = index.moments.last().is_some_and(log_outgrows_snapshots);
            if is_long
                && shared.running.is_none()
                && !shared.needs_backup
                && lock(&self.limits).long_log.allows()
            {
                tracing::info!("the log has outgrown the snapshots");
                shared.needs_backup = true;
            }
            shared.running.clone()
        };
        self.publish(|catalog| (catalog.latest, catalog.gaps) = (index.latest, index.gaps.clone()));
        if let Some(moment) = index.moments.last() {
            verification::check_resources(self, moment);
        }
        running
    }

    fn seal_if_due(&self, is_late: bool) -> Option<(Index, Vec<Vec<u8>>)> {
        let Shared { recorder, catalog, changed_ms, running, .. } = &mut *self.shared();
        let has_news = running.is_some() || catalog.latest.is_none_or(|stored| stored.time_ms < *changed_ms);
        let (has_moments, bytes) = (!recorder.moments().is_empty(), recorder.unsealed_bytes());
        let is_due = (has_moments && (has_news || is_late))
            || bytes >= self.budget.segment()
            || (bytes > 0 && is_late);
        is_due.then(|| recorder.seal())
    }

    /// Retries `write` until it succeeds or finds a different object under the same name.
    async fn insist<F: Future<Output = Result<()>>>(&self, write: impl Fn() -> F) -> Result<()> {
        loop {
            match write().await {
                Err(error @ Error::Taken(_)) => return Err(error),
                outcome => {
                    if self.state.note("store", outcome).is_some() {
                        return Ok(());
                    }
                }
            }
            sleep(RETRY).await;
        }
    }

    async fn end_backup(&self, manifest: Manifest) -> Result<()> {
        if let Err(taken) = self.insist(|| self.archive.put_manifest(&manifest)).await {
            // An unreadable manifest is not listed, so remember it to avoid repeating its backup forever.
            if let Err(error) = self.archive.manifest(&manifest.name).await
                && error.is_unreadable()
            {
                self.state.facts().unreadable.insert(manifest.name, error.problem());
            }
            return Err(taken);
        }
        let Manifest { name, keys, bytes, time_ms, .. } = &manifest;
        tracing::info!(
            "backup {name} is complete: {keys} keys, {bytes} bytes, as of {}",
            time::shown(*time_ms)
        );
        self.publish(|catalog| {
            // The window resumes with this backup.
            let Catalog { damage, backups, .. } = catalog;
            damage.gaps.extend(damage.until_ms.take().map(|until| (until, manifest.time_ms)));
            damage.backups.remove(&manifest.name);
            backups.push(manifest);
        });
        self.shared().running = None;
        self.verify_now.notify_one();
        self.state.facts().report.running = None;
        Ok(())
    }
}

impl Running {
    /// Returns the manifest if the segment contains a recovery point that completes this backup.
    fn manifest(self, index: &Index) -> Option<Manifest> {
        let mut moments = index.moments.iter();
        let moment =
            moments.find(|one| one.time_ms >= self.began_ms && one.first_segment() >= self.first_segment)?;
        Some(Manifest::new(self.name, moment, index.number))
    }
}
