//! Puts all data on the disk before a cluster hibernates (`KV PERSIST`), whatever the directives say.
//!
//! `appendonly` may change while no node runs. So a node that ends names the file that has its data, and its next start loads that one.

use std::path::{Path, PathBuf};

use kv_core::control::DataState;

use crate::persist::aof::AofError;
use crate::server::{Ending, Server};
use crate::warning;

/// The file that says where the data is, and its two contents.
const MARKER: &str = "hibernated";
const IN_AOF: &str = "aof";
const IN_SNAPSHOT: &str = "rdb";

/// Why the data is not on the disk.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PersistError {
    #[error(transparent)]
    Log(#[from] AofError),
    #[error("{0}")]
    Snapshot(String),
}

impl Server {
    /// Syncs the append-only file, or begins a snapshot if there is none. Returns the offset if all data is on the disk by now. From
    /// now on the process also saves what it lacks there when it ends.
    /// Fails if the disk refuses. The next call tries again.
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

    /// Takes back [`Server::persist`], unless the process is ending. The snapshot goes if nothing would renew it: a later start would
    /// bring back old keys.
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

    /// Whether the end of the process needs a snapshot because of [`Server::persist`].
    pub(in crate::server) fn owes_snapshot(&self) -> bool {
        self.storage.persists_at_end && !self.log.file().is_open() && !self.is_in_snapshot()
    }

    /// Tells the next start which file has the data, after [`Server::persist`].
    pub(in crate::server) fn mark_persisted(&self) {
        if !self.storage.persists_at_end {
            return;
        }
        let place = if self.log.file().is_open() { IN_AOF } else { IN_SNAPSHOT };
        if let Err(error) = std::fs::write(self.marker(), place) {
            warning!("Cannot write {}: {error}", self.marker().display());
        }
    }

    /// Whether the start loads the append-only file, and not the snapshot.
    pub(super) fn loads_aof(&self) -> bool {
        match std::fs::read_to_string(self.marker()).as_deref() {
            Ok(IN_AOF) => true,
            Ok(IN_SNAPSHOT) => false,
            _ => self.config.settings.bool("appendonly"),
        }
    }

    /// Called when the data is loaded. Later starts go by the directives.
    pub(super) fn forget_persisted(&mut self) {
        // Without an append-only file, the marker stays for as long as the snapshot is needed.
        self.storage.has_woken_from_snapshot =
            self.marker().exists() && !self.loads_aof() && !self.config.settings.bool("appendonly");
        if !self.storage.has_woken_from_snapshot {
            remove(&self.marker());
        }
    }

    /// Removes the snapshot of a hibernation once the shard serves, unless the node is to keep snapshots. Nothing would renew it, and
    /// a later start would bring back old keys.
    pub(super) fn drop_spent_snapshot(&mut self) {
        // Save points come with the operator's directives.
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

/// Freeing the blocks of a large file can outlast a lease. That happens when it is closed, so another thread closes it.
fn remove(file: &Path) {
    let open = std::fs::File::open(file);
    // A folder that is read-only refuses even the removal of what is not there.
    if open.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound) {
        return;
    }
    match std::fs::remove_file(file) {
        Ok(()) => drop(std::thread::Builder::new().spawn(move || drop(open))),
        Err(error) => warning!("Cannot remove {}: {error}", file.display()),
    }
}
