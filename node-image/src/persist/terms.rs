//! A node's copy of its shard's [term history](kv_protocol::terms) and [stop record](kv_protocol::stop), and the file
//! that stores them.
//!
//! A missing or outdated file never stops the node, because the other nodes have copies too.

use std::io;
use std::path::{Path, PathBuf};

use kv_protocol::stop::StopRecord;
use kv_protocol::terms::{Position, Term, TermHistory};
use kv_types::id::Epoch;
use serde::{Deserialize, Serialize};

use super::checksum;
use super::fs::NewFile;
use crate::warning;

const FILE: &str = "terms.json";

#[derive(Debug, Default, Serialize, Deserialize)]
struct Stored {
    terms: TermHistory,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stop: Option<StopRecord>,
}

#[derive(Debug, Default)]
pub(crate) struct TermLog {
    path: PathBuf,
    stored: Stored,
    /// The leadership term in which this process is the master.
    current: Option<Epoch>,
}

impl TermLog {
    /// An empty history, for a node that has never been a member of its shard.
    pub(crate) fn new(dir: &Path) -> Self {
        Self { path: dir.join(FILE), ..Self::default() }
    }

    /// Reads the stored history.
    pub(crate) fn open(dir: &Path) -> Self {
        let mut log = Self::new(dir);
        match read(&log.path) {
            Ok(stored) => log.stored = stored,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => warning!("Ignoring {}: {error}", log.path.display()),
        }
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
        self.save(sync);
    }

    pub(crate) fn merge(&mut self, other: &TermHistory) {
        if self.stored.terms.merge(other) {
            self.save(false);
        }
    }

    pub(crate) fn stop(&self) -> Option<StopRecord> {
        self.stored.stop
    }

    /// Stores a stop record, unless a later one is known.
    pub(crate) fn merge_stop(&mut self, stop: Option<StopRecord>) {
        if stop > self.stored.stop {
            self.stored.stop = stop;
            self.save(false);
        }
    }

    fn save(&self, sync: bool) {
        let write = || -> io::Result<()> {
            let mut file = NewFile::create(&self.path)?;
            file.write(checksum::seal(&serde_json::to_string(&self.stored)?).as_bytes())?;
            if sync { file.commit() } else { file.publish() }
        };
        if let Err(error) = write() {
            warning!("Cannot write {}: {error}", self.path.display());
        }
    }
}

fn read(path: &Path) -> io::Result<Stored> {
    let bytes = std::fs::read(path)?;
    let json = checksum::open(&bytes).ok_or_else(|| io::Error::other("its checksum does not match"))?;
    Ok(serde_json::from_slice(json)?)
}
