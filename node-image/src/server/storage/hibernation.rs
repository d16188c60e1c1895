//! Carries the data across a planned stop, regardless of the persistence settings. A node does this whenever it has a
//! volume, and on request (`KV PERSIST`) before a hibernation or a restart.
//!
//! A file that nothing would refresh is deleted once the shard is serving again, because a later crash would otherwise
//! resurrect old keys.

use std::io;
use std::path::Path;
use std::time::Instant;

use super::data_files::Marker;
use super::persistence::Persistence;
use crate::config::{Config, Tunables};
use crate::keyspace::Keyspace;
use crate::persist::aof::AofError;
use crate::server::write_log::Log;
use crate::warning;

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
    /// Whether the data was loaded from an AOF that has since been disabled.
    has_woken_from_aof: bool,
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
        self.persist_at_end(log, persistence);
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

    /// Makes the shutdown save any data that is not on disk.
    pub(in crate::server) fn persist_at_end(&mut self, log: &Log, persistence: &Persistence) {
        if !std::mem::replace(&mut self.persists_at_end, true) {
            self.has_snapshot_for_hibernation =
                !log.file().is_open() && (self.has_woken_from_snapshot || !persistence.dump.exists());
        }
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

    /// Called at shutdown. Marks a snapshot that exists only for the next startup.
    pub(in crate::server) fn write_marker(&self, config: &Config, persistence: &Persistence) {
        if self.persists_at_end && self.has_snapshot_for_hibernation && persistence.dump.exists() {
            Marker::TemporarySnapshot.write(config);
        }
    }

    /// Called once the data has been loaded, and before any write. Fails if the next startup would prefer the loaded
    /// snapshot to the new AOF.
    pub(super) fn on_loaded(
        &mut self,
        config: &Config,
        persistence: &Persistence,
        tunables: &Tunables,
        is_from_aof: bool,
    ) -> io::Result<()> {
        let is_temporary = Marker::read(config) == Some(Marker::TemporarySnapshot);
        if !config.is_managed() {
            return Marker::remove(config);
        }
        if !config.settings.bool("appendonly") {
            (self.has_woken_from_snapshot, self.has_woken_from_aof) = (is_temporary, is_from_aof);
            return Ok(());
        }
        if is_temporary {
            Marker::remove(config)?;
            if tunables.save_points.is_empty() {
                remove(&persistence.dump);
            }
        }
        Marker::Aof.write(config);
        Ok(())
    }

    /// Called while the shard is serving. Removes the temporary snapshot, unless the node is meant to keep snapshots.
    pub(super) fn drop_spent_snapshot(
        &mut self,
        config: &Config,
        persistence: &Persistence,
        tunables: &Tunables,
    ) {
        if !std::mem::take(&mut self.has_woken_from_snapshot) {
            return;
        }
        let is_wanted = !tunables.save_points.is_empty() || persistence.has_saved();
        if !is_wanted && !self.persists_at_end {
            remove(&persistence.dump);
        }
        if let Err(error) = Marker::remove(config) {
            warning!("Cannot update the files in {}: {error}", config.dir().display());
        }
    }

    /// Called while the shard is serving. Returns true once if the disabled AOF should be deleted. A node that keeps
    /// snapshots needs the AOF until it has saved the next snapshot.
    pub(super) fn take_spent_aof(&mut self, persistence: &Persistence, tunables: &Tunables) -> bool {
        !self.persists_at_end
            && std::mem::take(&mut self.has_woken_from_aof)
            && tunables.save_points.is_empty()
            && !persistence.dump.exists()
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
