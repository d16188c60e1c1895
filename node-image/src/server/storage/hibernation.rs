//! Persists all data before a cluster hibernates (`KV PERSIST`), regardless of the persistence settings.
//!
//! `appendonly` may change while the nodes are stopped. At shutdown, a node therefore records which file
//! holds its data, and loads that file at the next startup.

use std::path::{Path, PathBuf};

use kv_core::control::DataState;

use crate::persist::aof::AofError;
use crate::server::{Ending, Server};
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

impl Server {
    /// Syncs the AOF, or starts an RDB snapshot if there is no AOF. Returns the offset once all data is on
    /// disk. From this call on, any unsaved data is also saved at shutdown. Fails on an I/O error, and the
    /// next call retries.
    pub(crate) fn persist(&mut self) -> Result<Option<u64>, PersistError> {
        if !std::mem::replace(&mut self.storage.persists_at_end, true) {
            self.storage.has_snapshot_for_hibernation = !self.log.file().is_open()
                && (self.storage.has_woken_from_snapshot || !self.storage.persistence.dump.exists());
        }
        let offset = self.log.offset();
        if self.log.file().is_open() {
            self.flush_aof();
            self.log.file_mut().complete()?;
            return Ok((!self.log.file().is_first()).then_some(offset));
        }
        if self.is_in_snapshot() {
            return Ok(Some(offset));
        }
        if !self.is_saving() {
            self.schedule_bgsave();
        }
        self.storage.persistence.error().map_or(Ok(None), |error| Err(PersistError::Snapshot(error.into())))
    }

    /// Reverts [`Server::persist`], unless the process is shutting down. The snapshot is deleted if nothing
    /// would refresh it, because a later restart would resurrect old keys.
    pub(crate) fn cancel_persist(&mut self) {
        if self.ending != Ending::No || !std::mem::take(&mut self.storage.persists_at_end) {
            return;
        }
        if self.storage.has_snapshot_for_hibernation && self.tunables.save_points.is_empty() {
            self.cancel_bgsave();
            self.storage.persistence.forget_saves();
            if !self.storage.has_woken_from_snapshot {
                remove(&self.storage.persistence.dump);
            }
        }
    }

    /// Whether [`Server::persist`] requires a snapshot at shutdown.
    pub(in crate::server) fn owes_snapshot(&self) -> bool {
        self.storage.persists_at_end && !self.log.file().is_open() && !self.is_in_snapshot()
    }

    /// After [`Server::persist`], records which file the next startup should load.
    pub(in crate::server) fn mark_persisted(&self) {
        if !self.storage.persists_at_end {
            return;
        }
        let place = if self.log.file().is_open() { IN_AOF } else { IN_SNAPSHOT };
        if let Err(error) = std::fs::write(self.marker(), place) {
            warning!("Cannot write {}: {error}", self.marker().display());
        }
    }

    /// Whether startup should load the AOF rather than the RDB snapshot.
    pub(super) fn loads_aof(&self) -> bool {
        match std::fs::read_to_string(self.marker()).as_deref() {
            Ok(IN_AOF) => true,
            Ok(IN_SNAPSHOT) => false,
            _ => self.config.settings.bool("appendonly"),
        }
    }

    /// Called once the data has been loaded. Later startups follow the directives again.
    pub(super) fn forget_persisted(&mut self) {
        // Without an AOF, the marker is kept for as long as the snapshot is needed.
        self.storage.has_woken_from_snapshot =
            self.marker().exists() && !self.loads_aof() && !self.config.settings.bool("appendonly");
        if !self.storage.has_woken_from_snapshot {
            remove(&self.marker());
        }
    }

    /// Removes the hibernation snapshot once the shard is serving, unless the node is meant to keep
    /// snapshots. Nothing would refresh it, so a later restart would resurrect old keys.
    pub(super) fn drop_spent_snapshot(&mut self) {
        // Save points are not known until the operator's directives have arrived.
        let is_awake = self.routing.data() == DataState::Live && !self.config_digest.is_empty();
        if !self.storage.has_woken_from_snapshot || !is_awake {
            return;
        }
        self.storage.has_woken_from_snapshot = false;
        let is_wanted = !self.tunables.save_points.is_empty() || self.storage.persistence.has_saved();
        if !is_wanted && !self.storage.persists_at_end {
            remove(&self.storage.persistence.dump);
        }
        remove(&self.marker());
    }

    fn marker(&self) -> PathBuf {
        self.config.dir().join(MARKER)
    }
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
