//! The archiver. Separate tasks read the replication streams, record marks and fetch snapshots, all feeding
//! one [`Recorder`]. This module uploads the recorder's segments and the backup manifests.

mod marks;
mod retention;
mod snapshots;
mod streams;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kv_archive::{BackupSettings, Contents, Progress, Settings, is_name};
use kv_client::Nodes;
use kv_core::backup::catalog::{Index, Latest, Manifest};
use kv_core::backup::recorder::Recorder;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::archive::Archive;
use crate::budget::Budget;
use crate::error::{Error, Result};
use crate::state::{State, lock};
use crate::store::Store;
use crate::time::{self, now_ms};

/// How often to check whether a segment is due.
const TICK: Duration = Duration::from_millis(50);

/// Maximum interval between segments. While the data is changing, every recovery point gets its own segment.
const IDLE: Duration = Duration::from_secs(5);

/// Retry delay after a store error.
const RETRY: Duration = Duration::from_secs(1);

/// How often the Secrets are read.
const SECRETS: Duration = Duration::from_secs(2);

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
}

struct Shared {
    recorder: Recorder,
    /// The latest recovery point in the store.
    stored: Option<Latest>,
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

/// Opens this cluster's own archive.
pub(crate) fn own_archive(own: &Settings, settings: &BackupSettings) -> Result<Archive> {
    let cluster = format!("{}/{}", own.cluster, own.uid.0);
    Ok(Archive { store: Store::open(&settings.store)?, cluster })
}

/// Archives the cluster forever. Each run resumes from the contents of the store.
pub(crate) async fn keep(state: Arc<State>, nodes: Arc<Nodes>, settings: BackupSettings) {
    let clock = retention::Clock::new();
    loop {
        let opened = Recording::open(&state, &nodes, &settings).await;
        let Some(recording) = state.note("store", opened).map(Arc::new) else {
            sleep(2 * RETRY).await;
            continue;
        };
        let outcome = tokio::select! {
            outcome = recording.record() => outcome,
            () = recording.follow_secrets() => Ok(()),
            () = retention::keep(&recording, &clock) => Ok(()),
        };
        state.facts().report.running = None;
        state.forget(|part| part.contains("shard") || part == "marks");
        if let Err(error) = outcome {
            tracing::warn!("{error}; resuming from the contents of the store");
            sleep(RETRY + Duration::from_millis(fastrand::u64(..2000))).await;
        }
    }
}

impl Recording {
    async fn open(state: &Arc<State>, nodes: &Arc<Nodes>, settings: &BackupSettings) -> Result<Self> {
        let archive = own_archive(&state.settings, settings)?;
        archive.probe().await?;
        let (backups, _) = archive.manifests().await?;
        let number = archive.last_segment().await?;
        let mut last = None;
        if let Some(number) = number {
            last = Some(match archive.segment(number).await {
                Ok(segment) => segment.index,
                Err(error) if error.is_unreadable() => {
                    tracing::warn!("starting a new backup because {error}");
                    Index { number, ..Index::default() }
                }
                Err(error) => return Err(error),
            });
        }
        let (stored, gaps) = last.as_ref().map(|last| (last.latest, last.gaps.clone())).unwrap_or_default();
        let newest = backups.last().map(|backup| backup.time_ms);
        let needs_backup = stored.zip(newest).is_none_or(|(stored, newest)| stored.time_ms < newest);
        last.iter_mut().filter(|_| !settings.has_stream).for_each(|last| last.positions.clear());
        let recorder = last.map(Recorder::after).unwrap_or_default();
        let shared =
            Mutex::new(Shared { recorder, stored, changed_ms: u64::MAX, running: None, needs_backup });
        let budget = Budget::of_container();
        let recording = Self {
            state: Arc::clone(state),
            nodes: Arc::clone(nodes),
            archive,
            settings: settings.clone(),
            budget,
            parts: Arc::new(Semaphore::new(budget.uploads())),
            shared,
        };
        recording.publish(|contents| *contents = Contents { backups, span: None, gaps });
        Ok(recording)
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        lock(&self.shared)
    }

    /// Applies `change` to the archive contents in the report, and updates the derived fields.
    fn publish(&self, change: impl FnOnce(&mut Contents)) {
        let (stored, safe_ms) = {
            let Shared { recorder, stored, changed_ms, .. } = &*self.shared();
            let stored = stored.map(|stored| stored.time_ms);
            (
                stored,
                stored.map(|time| if *changed_ms <= time { recorder.marked_ms().max(time) } else { time }),
            )
        };
        let mut facts = self.state.facts();
        let contents = facts.report.archive.get_or_insert_default();
        change(contents);
        let time = |backup: &Manifest| backup.time_ms;
        let (from, newest) = (contents.backups.iter().map(time).min(), contents.backups.last().map(time));
        let (until, safe_ms) =
            if self.settings.has_stream { (stored.or(newest), safe_ms) } else { (newest, newest) };
        contents.span = from.zip(until);
        contents.gaps.retain(|(_, end)| self.settings.has_stream && from.is_some_and(|from| *end > from));
        facts.safe_ms = safe_ms.filter(|_| from.is_some());
    }

    /// Reloads the credentials periodically. Returns when the encryption keys change.
    async fn follow_secrets(&self) {
        while self.state.note("secrets", self.archive.store.refresh()) != Some(false) {
            sleep(SECRETS).await;
        }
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
        let (shards, is_needed) = (self.nodes.shards(), self.shared().needs_backup);
        let Some(name) = self.wanted_backup(is_needed).filter(|_| !shards.is_empty()) else { return false };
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

    fn wanted_backup(&self, is_needed: bool) -> Option<String> {
        let (orders, facts, now) = (self.state.orders.borrow().clone(), self.state.facts(), now_ms());
        let backups = &facts.report.archive.as_ref()?.backups;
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
            let running = {
                let mut shared = self.shared();
                shared.recorder.stored(&index);
                shared.stored = index.latest;
                shared.running.clone()
            };
            self.publish(|contents| contents.gaps.clone_from(&index.gaps));
            if let Some(manifest) = running.and_then(|running| running.manifest(&index)) {
                self.end_backup(manifest).await?;
                if !self.settings.has_stream {
                    return Ok(());
                }
            }
        }
    }

    fn seal_if_due(&self, is_late: bool) -> Option<(Index, Vec<Vec<u8>>)> {
        let Shared { recorder, stored, changed_ms, running, .. } = &mut *self.shared();
        let has_news = running.is_some() || stored.is_none_or(|stored| stored.time_ms < *changed_ms);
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
        self.shared().running = None;
        self.publish(|contents| contents.backups.push(manifest));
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
