//! A node's copy of its shard's [term history](kv_core::terms), and the file that stores it.
//!
//! A missing or outdated file never stops the node. It only makes a later loss report less precise.

use std::io;
use std::path::{Path, PathBuf};

use kv_core::id::Epoch;
use kv_core::terms::{Position, Term, TermHistory};
use serde::{Deserialize, Serialize};

use super::checksum;
use super::fs::NewFile;
use crate::warning;

const FILE: &str = "terms.json";

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Stored {
    terms: TermHistory,
    /// This node's current term, if every write is synced to the AOF before it is acknowledged. The AOF then
    /// shows where the term ended, even after a crash.
    synced_term: Option<Epoch>,
}

#[derive(Debug, Default)]
pub(crate) struct TermLog {
    path: PathBuf,
    stored: Stored,
    /// The term in which this process is the master.
    current: Option<Epoch>,
    /// The offset from which each write of the current term is synced.
    syncs_from: Option<u64>,
}

impl TermLog {
    /// An empty history, for a node that has never been a member of its shard.
    pub(crate) fn new(dir: &Path) -> Self {
        Self { path: dir.join(FILE), ..Self::default() }
    }

    /// Reads the history. `aof_end` is the end of the loaded AOF, if this node was the master when it stopped.
    pub(crate) fn open(dir: &Path, aof_end: Option<Position>) -> Self {
        let mut log = Self::new(dir);
        match read(&log.path) {
            Ok(stored) => log.stored = stored,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => warning!("Ignoring {}: {error}", log.path.display()),
        }
        if let Some((term, end)) = log.stored.synced_term.zip(aof_end) {
            log.stored.terms.end(term, end);
        }
        log.revoke_synced_term();
        log
    }

    pub(crate) fn history(&self) -> &TermHistory {
        &self.stored.terms
    }

    pub(crate) fn is_in_term(&self) -> bool {
        self.current.is_some()
    }

    pub(crate) fn begin(&mut self, term: Term) {
        // An ordinary failover must not wait for the disk.
        let sync = term.is_restart;
        self.current = Some(term.epoch);
        self.stored.terms.begin(term);
        self.save(sync);
    }

    /// Ends the current term, if there is one. With `sync`, the record survives a power failure.
    pub(crate) fn end(&mut self, position: Position, sync: bool) {
        let Some(term) = self.current.take() else { return };
        self.stored.terms.end(term, position);
        (self.stored.synced_term, self.syncs_from) = (None, None);
        self.save(sync);
    }

    pub(crate) fn merge(&mut self, other: &TermHistory) {
        if self.stored.terms.merge(other) {
            self.save(false);
        }
    }

    /// Tracks whether the AOF has every acknowledged write. `synced` is its synced offset under `appendfsync
    /// always`, and `None` with any other setting. `offset` is the end of the replication stream.
    pub(crate) fn track_fsync(&mut self, synced: Option<u64>, offset: u64) {
        let Some(synced) = synced.filter(|_| self.is_in_term()) else {
            self.syncs_from = None;
            return self.revoke_synced_term();
        };
        if self.stored.synced_term.is_none() && synced >= *self.syncs_from.get_or_insert(offset) {
            self.stored.synced_term = self.current;
            self.save(true);
        }
    }

    fn revoke_synced_term(&mut self) {
        if self.stored.synced_term.take().is_some() && !self.save(true) {
            // The outdated file would vouch for an AOF that may lack writes.
            let _ = std::fs::remove_file(&self.path);
        }
    }

    /// Returns whether the file was written.
    fn save(&self, sync: bool) -> bool {
        let write = || -> io::Result<()> {
            let mut file = NewFile::create(&self.path)?;
            file.write(checksum::seal(&serde_json::to_string(&self.stored)?).as_bytes())?;
            if sync { file.commit() } else { file.publish() }
        };
        write().inspect_err(|error| warning!("Cannot write {}: {error}", self.path.display())).is_ok()
    }
}

fn read(path: &Path) -> io::Result<Stored> {
    let bytes = std::fs::read(path)?;
    let json = checksum::open(&bytes).ok_or_else(|| io::Error::other("its checksum does not match"))?;
    Ok(serde_json::from_slice(json)?)
}
