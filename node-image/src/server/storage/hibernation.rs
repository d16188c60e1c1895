//! Persists all data before a cluster hibernates (`KV PERSIST`), regardless of the persistence settings.
//!
//! `appendonly` may change while the nodes are stopped. At shutdown, a node therefore records which file
//! holds its data, and loads that file at the next startup.

use std::path::{Path, PathBuf};
use std::time::Instant;

use super::persistence::Persistence;
use crate::config::{Config, Tunables};
use crate::keyspace::Keyspace;
use crate::persist::aof::AofError;
use crate::server::write_log::Log;
use crate::warning;

/// Name of the marker file that records where the data is, and its two possible contents.
const MARKER: &str = "hibernated";
const IN_AOF: &str = "aof";
const IN_SNAPSHOT: &str = "rdb";

/// Why the data could not be persisted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PersistError {
    #[error(transparent)]
    Log(#[from] AofError),
    #[error("{0}")]
    Snapshot(String),
}

/// A node's progress into and out of hibernation.
#[derive(Debug, Default)]
pub(crate) struct Hibernation {
    /// Whether to persist all data at shutdown, regardless of the directives.
    persists_at_end: bool,
    /// Whether the snapshot exists only because hibernation has started.
    has_snapshot_for_hibernation: bool,
    /// Whether the loaded snapshot was written for hibernation, and is still needed.
    has_woken_from_snapshot: bool,
}

impl Hibernation {
    /// Syncs the AOF, or starts an RDB snapshot if there is no AOF. Returns the offset once all data is on
    /// disk. From this call on, any unsaved data is also saved at shutdown. Fails on an I/O error, and the
    /// next call retries. The caller must flush the AOF first.
    pub(crate) fn persist(
        &mut self,
        log: &mut Log,
        persistence: &mut Persistence,
    ) -> Result<Option<u64>, PersistError> {
        if !std::mem::replace(&mut self.persists_at_end, true) {
            self.has_snapshot_for_hibernation =
                !log.file().is_open() && (self.has_woken_from_snapshot || !persistence.dump.exists());
        }
        let offset = log.offset();
        if log.file().is_open() {
            log.file_mut().complete()?;
            return Ok(log.file().is_loadable().then_some(offset));
        }
        if persistence.is_up_to_date(log) {
            return Ok(Some(offset));
        }
        if !persistence.is_saving() {
            persistence.schedule_bgsave();
        }
        persistence.error().map_or(Ok(None), |error| Err(PersistError::Snapshot(error.into())))
    }

    /// Reverts [`Self::persist`]. The snapshot is deleted if nothing
    /// would refresh it, because a later restart would resurrect old keys.
    pub(crate) fn cancel(
        &mut self,
        keyspace: &mut Keyspace,
        persistence: &mut Persistence,
        tunables: &Tunables,
        now: Instant,
    ) {
        if !std::mem::take(&mut self.persists_at_end) {
            return;
        }
        if self.has_snapshot_for_hibernation && tunables.save_points.is_empty() {
            persistence.cancel_bgsave(keyspace, now);
            persistence.forget_saves();
            if !self.has_woken_from_snapshot {
                remove(&persistence.dump);
            }
        }
    }

    /// Whether [`Self::persist`] requires a snapshot at shutdown.
    pub(in crate::server) fn owes_snapshot(&self, log: &Log, persistence: &Persistence) -> bool {
        self.persists_at_end && !log.file().is_open() && !persistence.is_up_to_date(log)
    }

    /// After [`Self::persist`], records which file the next startup should load.
    pub(in crate::server) fn write_marker(&self, config: &Config, log: &Log) {
        if !self.persists_at_end {
            return;
        }
        let place = if log.file().is_open() { IN_AOF } else { IN_SNAPSHOT };
        if let Err(error) = std::fs::write(marker(config), place) {
            warning!("Cannot write {}: {error}", marker(config).display());
        }
    }

    /// Called once the data has been loaded. Later startups follow the directives again.
    pub(super) fn on_loaded(&mut self, config: &Config) {
        // Without an AOF, the marker is kept for as long as the snapshot is needed.
        self.has_woken_from_snapshot =
            marker(config).exists() && !loads_aof(config) && !config.settings.bool("appendonly");
        if !self.has_woken_from_snapshot {
            remove(&marker(config));
        }
    }

    /// Removes the hibernation snapshot once the shard is serving, unless the node is meant to keep
    /// snapshots. Nothing would refresh it, so a later restart would resurrect old keys.
    pub(super) fn drop_spent_snapshot(
        &mut self,
        config: &Config,
        persistence: &Persistence,
        tunables: &Tunables,
        is_awake: bool,
    ) {
        if !self.has_woken_from_snapshot || !is_awake {
            return;
        }
        self.has_woken_from_snapshot = false;
        let is_wanted = !tunables.save_points.is_empty() || persistence.has_saved();
        if !is_wanted && !self.persists_at_end {
            remove(&persistence.dump);
        }
        remove(&marker(config));
    }
}

/// Whether startup should load the AOF rather than the RDB snapshot.
pub(super) fn loads_aof(config: &Config) -> bool {
    match std::fs::read_to_string(marker(config)).as_deref() {
        Ok(IN_AOF) => true,
        Ok(IN_SNAPSHOT) => false,
        _ => config.settings.bool("appendonly"),
    }
}

fn marker(config: &Config) -> PathBuf {
    config.dir().join(MARKER)
}

/// Unlinks a file and closes it on another thread. Its blocks are freed on close, which for a large file can
/// take longer than a lease.
fn remove(file: &Path) {
    let open = std::fs::File::open(file);
    // In a read-only directory, even removing a nonexistent file fails.
    if open.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound) {
        return;
    }
    match std::fs::remove_file(file) {
        Ok(()) => drop(std::thread::Builder::new().spawn(move || drop(open))),
        Err(error) => warning!("Cannot remove {}: {error}", file.display()),
    }
}
