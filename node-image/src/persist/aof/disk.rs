//! The file that the append-only file writes to, and a thread that syncs it.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};

/// The needed operations on a file. Tests use files that fail.
pub(super) trait Disk: Send + Sync {
    /// Appends some of the bytes. Returns how many.
    fn append(&self, bytes: &[u8]) -> io::Result<usize>;
    /// Cuts the file to this length.
    fn truncate(&self, len: u64) -> io::Result<()>;
    /// Makes the content durable.
    fn sync(&self) -> io::Result<()>;
}

impl Disk for File {
    fn append(&self, bytes: &[u8]) -> io::Result<usize> {
        (&mut &*self).write(bytes)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}

/// A thread that syncs a file on request. It ends when this value is dropped.
pub(super) struct Syncer {
    requests: Sender<()>,
    outcomes: Receiver<io::Result<()>>,
    /// Whether a sync was requested whose outcome was not taken yet.
    pending: Cell<bool>,
}

impl Syncer {
    pub fn start(disk: Arc<dyn Disk>) -> io::Result<Self> {
        let (requests, incoming) = channel::<()>();
        let (report, outcomes) = channel();
        std::thread::Builder::new().name("aof-sync".into()).spawn(move || {
            while incoming.recv().is_ok() {
                let outcome = disk.sync();
                // After the file was replaced, nobody receives the outcome.
                let _ = report.send(outcome);
            }
        })?;
        Ok(Self { requests, outcomes, pending: Cell::new(false) })
    }

    pub fn is_busy(&self) -> bool {
        self.pending.get()
    }

    pub fn request(&self) {
        self.pending.set(true);
        let _ = self.requests.send(()); // its thread is gone: so say the outcomes
    }

    /// Waits for the sync that is running, and returns its outcome. `None` if none is running.
    pub fn wait(&self) -> Option<io::Result<()>> {
        let gone = |_| Err(io::Error::other("the syncing thread is gone"));
        self.pending.replace(false).then(|| self.outcomes.recv().unwrap_or_else(gone))
    }

    pub fn outcome(&self) -> Option<io::Result<()>> {
        match self.outcomes.try_recv() {
            _ if !self.pending.get() => None,
            Err(TryRecvError::Empty) => None,
            Ok(outcome) => {
                self.pending.set(false);
                Some(outcome)
            }
            Err(TryRecvError::Disconnected) => Some(Err(io::Error::other("the syncing thread is gone"))),
        }
    }
}
