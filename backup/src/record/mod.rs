//! Archives the cluster. Tasks read the streams, set marks and fetch snapshots, and all of them feed one [`Recorder`]. This module stores
//! its segments, and the manifests of backups.

mod marks;
mod retention;
mod snapshots;
mod streams;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kv_core::backup::catalog::{Index, Latest, Manifest};
use kv_core::backup::orders::{BackupSettings, Contents, Progress, is_name};
use kv_core::backup::recorder::Recorder;
use tokio::time::sleep;

use crate::archive::Archive;
use crate::error::{Error, Result};
use crate::nodes::Nodes;
use crate::state::{State, lock};
use crate::store::Store;
use crate::time::{self, now_ms};

/// How often it is checked whether a segment is due.
const TICK: Duration = Duration::from_millis(50);

/// The longest time between two segments. While the data changes, each moment gets one.
const IDLE: Duration = Duration::from_secs(5);

/// A segment is due when it has so many bytes.
const SEGMENT: usize = 8 << 20;

/// The pause after the store has failed.
const RETRY: Duration = Duration::from_secs(1);

/// How often the Secrets are read.
const SECRETS: Duration = Duration::from_secs(2);

/// What the tasks of one run share.
struct Recording {
    state: Arc<State>,
    nodes: Arc<Nodes>,
    archive: Archive,
    settings: BackupSettings,
    shared: Mutex<Shared>,
}

struct Shared {
    recorder: Recorder,
    /// The last moment that the store has.
    stored: Option<Latest>,
    /// The time of the last mark that found other data than the one before.
    changed_ms: u64,
    /// The backup that is being made.
    running: Option<Running>,
    /// Whether a backup is needed whatever the orders say.
    needs_backup: bool,
}

#[derive(Clone)]
struct Running {
    name: String,
    began_ms: u64,
    first_segment: u64,
}

/// The archive of the cluster itself.
pub(crate) fn own_archive(state: &State, settings: &BackupSettings) -> Result<Archive> {
    let cluster = format!("{}/{}", state.settings.cluster, state.settings.uid.0);
    Ok(Archive { store: Store::open(&settings.store)?, cluster })
}

/// Archives the cluster for ever. Each run goes on from what the store has.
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
            tracing::warn!("{error}; going on from what the store has");
            sleep(RETRY + Duration::from_millis(fastrand::u64(..2000))).await;
        }
    }
}

impl Recording {
    async fn open(state: &Arc<State>, nodes: &Arc<Nodes>, settings: &BackupSettings) -> Result<Self> {
        let archive = own_archive(state, settings)?;
        archive.probe().await?;
        let (backups, _) = archive.manifests().await?;
        let number = archive.last_segment().await?;
        let mut last = None;
        if let Some(number) = number {
            last = Some(match archive.segment(number).await {
                Ok(segment) => segment.index,
                Err(error) if error.is_unreadable() => {
                    tracing::warn!("beginning with a new backup, since {error}");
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
        let recording = Self {
            state: Arc::clone(state),
            nodes: Arc::clone(nodes),
            archive,
            settings: settings.clone(),
            shared,
        };
        recording.publish(|contents| *contents = Contents { backups, span: None, gaps });
        Ok(recording)
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        lock(&self.shared)
    }

    /// Changes what the report says about the archive, and updates what follows from that.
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

    /// Takes over new credentials. Returns when the keys for encryption have changed.
    async fn follow_secrets(&self) {
        while self.state.note("secrets", self.archive.store.refresh()) != Some(false) {
            sleep(SECRETS).await;
        }
    }

    /// Without a stream, returns after one backup. Fails if another program writes the same archive.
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

    /// Begins the next backup that is wanted, unless one runs. Returns whether one does now.
    fn begin_backup(&self) -> bool {
        if self.shared().running.is_some() {
            return true;
        }
        let (shards, is_needed) = (self.nodes.shards(), self.shared().needs_backup);
        let Some(name) = self.wanted_backup(is_needed).filter(|_| !shards.is_empty()) else { return false };
        tracing::info!("backup {name} begins");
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
        let is_due = (has_moments && (has_news || is_late)) || bytes >= SEGMENT || (bytes > 0 && is_late);
        is_due.then(|| recorder.seal())
    }

    /// Writes until the store has the object, or has another one in its place.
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
            // A manifest that cannot be read is not listed, and its backup would be made again and again.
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
    /// The manifest, if this segment has a moment that can be the backup.
    fn manifest(self, index: &Index) -> Option<Manifest> {
        let mut moments = index.moments.iter();
        let moment =
            moments.find(|one| one.time_ms >= self.began_ms && one.first_segment() >= self.first_segment)?;
        Some(Manifest::new(self.name, moment, index.number))
    }
}
