//! Saves RDB snapshots. The AOF is handled in `write_log/file.rs`.

use std::fmt::{Display, Write as _};
use std::path::PathBuf;
use std::time::Instant;

use kv_protocol::control::DataState;

use super::Storage;
use crate::config::{Config, Tunables};
use crate::keyspace::Keyspace;
use crate::persist::rdb::{AuxFields, Format};
use crate::persist::save::{self, BackgroundSave, SaveError, SaveOptions};
use crate::server::write_log::Log;
use crate::server::write_log::runs::{Runs, STEP_BYTES, info_seconds, status};
use crate::server::{Clock, Routing, Server, Stats};
use crate::value::Unreadable;
use crate::{notice, warning};

/// Delay before the next snapshot after a failure or cancellation, in milliseconds.
const AFTER_FAILURE_MS: u64 = 5000;

/// State of RDB persistence.
#[derive(Debug)]
pub struct Persistence {
    pub(in crate::server) dump: PathBuf,
    save: Option<BackgroundSave>,
    /// The change counter when the last snapshot started.
    dirty_at_start: u64,
    /// Replication ID and offset of the last snapshot started, and of the last one completed.
    begun_at: (String, u64),
    saved_at: Option<(String, u64)>,
    last_save: u64,
    last_save_at: Instant,
    /// Why the last background snapshot failed.
    save_error: Option<String>,
    /// When a snapshot last failed or was cancelled, if none has succeeded since.
    save_failed_at: Option<Instant>,
    saves: Runs,
    /// BGSAVE SCHEDULE: a snapshot should begin as soon as possible.
    scheduled: bool,
    /// Number of keys loaded by the last load, and the number skipped as expired.
    keys_loaded: u64,
    keys_expired: u64,
}

/// Result of requesting a background save.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bgsave {
    /// The snapshot has begun.
    Started,
    /// Another background save is already running.
    Running,
    /// An AOF rewrite or a snapshot for replicas is in progress.
    Busy,
}

impl Persistence {
    /// Extra memory that `BGSAVE` uses because clients are writing faster than the disk.
    pub(in crate::server) fn excess(&self) -> usize {
        self.save.as_ref().map_or(0, BackgroundSave::excess)
    }

    pub(in crate::server) fn new(config: &Config, unix_ms: u64) -> Self {
        Self {
            dump: dump_path(config),
            save: None,
            dirty_at_start: 0,
            begun_at: (String::new(), 0),
            saved_at: None,
            last_save: unix_ms / 1000,
            last_save_at: Instant::now(),
            save_error: None,
            save_failed_at: None,
            saves: Runs::default(),
            scheduled: false,
            keys_loaded: 0,
            keys_expired: 0,
        }
    }

    /// Whether this process has saved a snapshot.
    pub(super) fn has_saved(&self) -> bool {
        self.saved_at.is_some()
    }

    /// Resets the state as if no snapshot had been saved or requested.
    pub(super) fn forget_saves(&mut self) {
        (self.saved_at, self.save_error, self.scheduled) = (None, None, false);
    }

    /// Why the last background snapshot failed, if it did.
    pub(super) fn error(&self) -> Option<&str> {
        self.save_error.as_deref()
    }

    /// Whether a background save is scanning the keyspace.
    pub(in crate::server) fn walking(&self) -> bool {
        self.save.as_ref().is_some_and(BackgroundSave::walking)
    }

    /// Whether the snapshot can make progress now.
    pub(in crate::server) fn can_step(&self) -> bool {
        self.save.as_ref().is_some_and(BackgroundSave::can_step)
    }

    /// Called after the files have been loaded.
    pub(in crate::server) fn loaded(&mut self, now: Clock) {
        (self.last_save, self.last_save_at) = (now.unix_ms / 1000, now.instant);
    }

    /// Records the number of keys loaded and the number skipped as expired.
    pub(super) fn count_loaded(&mut self, keys: u64, expired: u64) {
        (self.keys_loaded, self.keys_expired) = (keys, expired);
    }

    /// Writes the RDB fields of INFO.
    pub(crate) fn describe(&self, now: Instant, text: &mut String) {
        let saves = &self.saves;
        let mut line = |name: &str, value: &dyn Display| _ = write!(text, "{name}:{value}\r\n");
        line("rdb_last_save_time", &self.last_save);
        line("rdb_last_bgsave_status", &status(self.save_error.is_some()));
        line("rdb_last_bgsave_time_sec", &info_seconds(saves.last_seconds));
        line("rdb_current_bgsave_time_sec", &info_seconds(saves.current(now)));
        line("rdb_saves", &saves.completed);
        // Snapshots do not fork, so there is no copy-on-write memory.
        line("rdb_last_cow_size", &0);
        line("rdb_last_load_keys_expired", &self.keys_expired);
        line("rdb_last_load_keys_loaded", &self.keys_loaded);
    }

    fn note_snapshot_begin(&mut self, log: &Log, stats: &Stats) {
        self.dirty_at_start = stats.dirty;
        self.begun_at = (log.history().replid.clone(), log.offset());
    }

    /// Whether the snapshot file is up to date with the replication stream.
    pub(super) fn is_up_to_date(&self, log: &Log) -> bool {
        let saved = self.saved_at.as_ref();
        saved.is_some_and(|(replid, offset)| *replid == log.history().replid && *offset == log.offset())
    }

    /// Whether a background snapshot is running.
    pub(crate) fn is_saving(&self) -> bool {
        self.save.is_some()
    }

    /// Schedules a background save to start as soon as possible.
    pub(crate) fn schedule_bgsave(&mut self) {
        self.scheduled = true;
    }

    /// Cancels the running background save, or else the scheduled one. Returns the reply for the client.
    pub(crate) fn cancel_bgsave(&mut self, keyspace: &mut Keyspace, now: Instant) -> Option<&'static str> {
        if let Some(job) = self.take_bgsave(now) {
            job.cancel(keyspace);
            return Some("Background saving cancelled");
        }
        std::mem::take(&mut self.scheduled).then_some("Scheduled background saving cancelled")
    }

    /// Yields to other work that needs to observe the keyspace now. A background save that is still scanning
    /// is cancelled and rescheduled.
    pub(in crate::server) fn postpone_bgsave(&mut self, keyspace: &mut Keyspace, now: Instant) {
        if self.walking() {
            self.cancel_bgsave(keyspace, now);
            (self.scheduled, self.save_failed_at) = (true, None);
        }
    }

    /// Takes the running snapshot, so that the caller can cancel it.
    pub(in crate::server) fn take_bgsave(&mut self, now: Instant) -> Option<BackgroundSave> {
        let job = self.save.take()?;
        self.saves.end(now, false);
        // The snapshot did not fail, but save points should not trigger another one immediately.
        self.save_failed_at = Some(now);
        notice!("Background saving cancelled");
        Some(job)
    }

    fn note_bgsave(&mut self, stats: &mut Stats, outcome: &Result<(), &SaveError>) {
        if let Err(error @ SaveError::Io { .. }) = outcome {
            self.save_error = Some(error.to_string());
        }
        self.note_save(stats, outcome);
    }

    fn note_save(&mut self, stats: &mut Stats, outcome: &Result<(), &SaveError>) {
        let now = Clock::now();
        self.saves.end(now.instant, outcome.is_ok());
        match outcome {
            Ok(()) => {
                notice!("DB saved on disk");
                (self.last_save, self.last_save_at) = (now.unix_ms / 1000, now.instant);
                stats.dirty_at_save = self.dirty_at_start;
                self.saved_at = Some(self.begun_at.clone());
                (self.save_error, self.save_failed_at) = (None, None);
            }
            Err(error) => {
                warning!("{error}");
                self.save_failed_at = Some(now.instant);
            }
        }
    }

    /// Cancels all running and requested snapshots and rewrites.
    pub(in crate::server) fn abort_saving(&mut self, keyspace: &mut Keyspace, log: &mut Log, now: Instant) {
        self.scheduled = false;
        if let Some(job) = self.take_bgsave(now) {
            job.cancel(keyspace);
        }
        log.file_mut().give_up_rewrite(keyspace);
    }
}

fn dump_path(config: &Config) -> PathBuf {
    config.dir().join(config.settings.text("dbfilename"))
}

/// Builds the snapshot options. `sync_often` names the directive that enables incremental fsync.
fn save_options(config: &Config, sync_often: &str) -> SaveOptions {
    let settings = &config.settings;
    let format = Format { compress: settings.bool("rdbcompression"), checksum: settings.bool("rdbchecksum") };
    SaveOptions { format, sync_often: settings.bool(sync_often), nameless: false }
}

impl Config {
    /// Options for writing the AOF base file.
    pub(in crate::server) fn aof_base_options(&self) -> SaveOptions {
        let mut options = save_options(self, "aof-rewrite-incremental-fsync");
        // With tiering, the base is small compared with the cold values, and writes and restarts wait for it,
        // so skip compression.
        options.format.compress &= !self.settings.bool("kv-tiering");
        options
    }

    pub(in crate::server) fn rdb_save_options(&self) -> SaveOptions {
        save_options(self, "rdb-save-incremental-fsync")
    }
}

impl Storage {
    /// The database selected in the stream. If nothing has been written since loading, this is the database
    /// recorded in the loaded files.
    fn stream_db(&self, log: &Log) -> Option<usize> {
        log.history().stream_db.or_else(|| log.history().is_unchanged().then_some(self.restored_db))
    }

    /// Whether the last write to any of the node's files failed, even if clients may still write.
    pub(in crate::server) fn is_disk_failing(&self, log: &Log, routing: &Routing) -> bool {
        log.file().error().is_some()
            || self.persistence.save_error.is_some()
            || routing.disk_error().is_some()
            || self.tiering_write_error().is_some()
    }

    /// Whether snapshots fail only because of a damaged value, in which case clients must be able to delete it.
    #[cold]
    pub(in crate::server) fn is_healed_by_deletion(&self, log: &Log) -> bool {
        let is_writable = log.file().error().is_none() && self.tiering_write_error().is_none();
        is_writable && self.persistence.error().is_some_and(Unreadable::is_snapshot_error)
    }

    /// The disk error that requires writes to be rejected, if any.
    #[inline(always)]
    pub(crate) fn disk_error(&self, log: &Log, tunables: &Tunables) -> Option<String> {
        if let Some(error) = log.file().error() {
            return Some(format!(
                "Errors writing to the AOF file: {error}. Writes are refused until the disk is writable \
                 again."
            ));
        }
        if let Some(error) = self.tiering_write_error() {
            return Some(format!(
                "Errors writing values to the disk: {error}. Writes are refused until the disk is \
                 writable again."
            ));
        }
        let stops = tunables.stop_writes_on_bgsave_error && !tunables.save_points.is_empty();
        let error = self.persistence.save_error.as_ref().filter(|_| stops)?;
        Some(format!(
            "Errors saving a snapshot: {error}. Writes are refused until a snapshot succeeds \
             (stop-writes-on-bgsave-error)."
        ))
    }
}

impl Server {
    /// The auxiliary fields of a snapshot.
    pub(in crate::server) fn snapshot_aux(&self) -> AuxFields {
        AuxFields {
            redis_ver: Some(kv_types::REDIS_VERSION.to_owned()),
            ctime: i64::try_from(self.clock.unix_ms / 1000).ok(),
            used_mem: Some(self.keyspace.data_bytes() as u64),
            // A node that loads the snapshot may continue the history. That is only valid if all changes were recorded.
            repl_id: Some(self.log.history().replid.clone())
                .filter(|id| self.log.history().is_recorded() && !id.is_empty()),
            repl_offset: Some(self.log.offset()),
            repl_stream_db: self.storage.stream_db(&self.log).and_then(|db| u32::try_from(db).ok()),
            write_epoch: self.routing.is_managed().then(|| self.routing.write_epoch()),
            functions: self.functions.texts(),
            site_record: self.replication.site.serialized_record(),
            ..AuxFields::default()
        }
    }

    /// Saves a snapshot synchronously, blocking clients.
    pub(crate) fn save_now(&mut self) -> Result<(), SaveError> {
        self.storage.persistence.note_snapshot_begin(&self.log, &self.stats);
        self.storage.persistence.saves.begin(Instant::now());
        let (aux, options) = (self.snapshot_aux(), self.config.rdb_save_options());
        let outcome = save::save_blocking(&self.keyspace, &self.storage.persistence.dump, &aux, options);
        self.storage.persistence.note_save(&mut self.stats, &outcome.as_ref().copied());
        outcome.inspect(|()| self.storage.discard_superseded_aof(&self.config, &self.log))
    }

    /// Starts a background save. Fails on an I/O error.
    pub(crate) fn start_bgsave(&mut self) -> Result<Bgsave, SaveError> {
        if self.storage.persistence.is_saving() {
            return Ok(Bgsave::Running);
        }
        if self.is_walking() {
            return Ok(Bgsave::Busy);
        }
        self.storage.persistence.saves.begin(self.clock.instant);
        let (aux, options) = (self.snapshot_aux(), self.config.rdb_save_options());
        match save::save_in_background(&mut self.keyspace, &self.storage.persistence.dump, &aux, options) {
            Ok(job) => {
                notice!("Background saving started");
                self.storage.persistence.note_snapshot_begin(&self.log, &self.stats);
                self.storage.persistence.save = Some(job);
                self.storage.persistence.scheduled = false;
                Ok(Bgsave::Started)
            }
            Err(error) => {
                self.storage.persistence.note_bgsave(&mut self.stats, &Err(&error));
                Err(error)
            }
        }
    }

    /// Whether a background save or a snapshot for replicas is in progress.
    pub(crate) fn makes_snapshot(&self) -> bool {
        self.storage.persistence.is_saving() || self.replication.sync_job().is_some()
    }

    /// When the last snapshot was saved, in Unix seconds.
    #[must_use]
    pub fn last_save_unix(&self) -> u64 {
        self.storage.persistence.last_save
    }

    /// Whether any snapshot is scanning the keyspace, which can slow down writes.
    pub(in crate::server) fn is_walking(&self) -> bool {
        self.storage.persistence.walking()
            || self.log.file().is_walking()
            || self.replication.sync_job().is_some()
            || self.replication.walks_for_reader()
    }

    /// Advances any background save and AOF rewrite.
    pub(in crate::server) fn step_persistence(&mut self) {
        if self.keyspace.take_flushed() && !self.tunables.save_points.is_empty() {
            self.save_after_flush();
        }
        if let Some(outcome) =
            self.storage.persistence.save.as_mut().and_then(|job| job.poll(&mut self.keyspace, STEP_BYTES))
        {
            self.storage.persistence.save = None;
            self.storage.persistence.note_bgsave(&mut self.stats, &outcome.as_ref().map(drop));
            if outcome.is_ok() {
                self.storage.discard_superseded_aof(&self.config, &self.log);
            }
        }
        if let Some(save) = &self.storage.persistence.save {
            save.hold_back();
        }
        self.step_rewrite();
    }

    /// Saves after `FLUSHALL`, since a crash up to an hour later would otherwise resurrect the deleted data.
    /// An empty snapshot is quick, so it is written before the reply is sent. A managed node saves in the
    /// background instead, because its lease could expire while it waits for the disk.
    #[cold]
    fn save_after_flush(&mut self) {
        let is_idle = !self.storage.persistence.is_saving() && !self.replication.is_away();
        let is_brief = is_idle && self.keyspace.is_empty() && !self.routing.is_managed();
        if !is_brief {
            self.storage.persistence.scheduled = true;
        } else if let Err(error) = self.save_now() {
            self.storage.persistence.save_error = Some(error.to_string()); // this also triggers a retry
        }
    }

    /// Called periodically to start snapshots and rewrites that are due.
    pub(in crate::server) fn tick_persistence(&mut self) {
        if self.replication.is_away() {
            return;
        }
        // Save points are not certain until the operator's directives have arrived.
        if self.routing.data() == DataState::Live && !self.config_digest.is_empty() {
            let Storage { hibernation, persistence, .. } = &mut self.storage;
            hibernation.drop_spent_snapshot(&self.config, persistence, &self.tunables);
            if hibernation.take_spent_aof(persistence, &self.tunables) {
                self.storage.discard_superseded_aof(&self.config, &self.log);
            }
        }
        self.storage.settings_file.retry_if_due(&self.config.dir(), self.clock.instant);
        let changes = self.stats.dirty - self.stats.dirty_at_save;
        let seconds = self.clock.millis_since(self.storage.persistence.last_save_at) / 1000;
        // After an error, writes may be rejected, so there would be no new changes to trigger a save point.
        let failed = self.storage.persistence.save_error.is_some();
        let due = |&(after, least): &(u64, u64)| failed || (changes >= least.max(1) && seconds >= after);
        let wanted = self.storage.persistence.scheduled || self.tunables.save_points.iter().any(due);
        let failed_at = self.storage.persistence.save_failed_at;
        let may_begin = failed_at.is_none_or(|at| self.clock.millis_since(at) >= AFTER_FAILURE_MS);
        if wanted && may_begin && !self.storage.is_volume_crowded() {
            // Any error is recorded, and the save is retried later.
            let _ = self.start_bgsave();
        }
        self.time_rewrite();
    }

    /// Applies changes to `appendonly`, `appendfsync` and the snapshot file name.
    pub(in crate::server) fn apply_persistence_settings(&mut self) {
        self.storage.persistence.dump = dump_path(&self.config);
        self.apply_aof_settings();
    }
}
