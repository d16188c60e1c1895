//! The file abstraction that the AOF writes to, and the background fsync thread.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};

/// The file operations that the AOF needs. Tests implement this trait to inject failures.
pub(super) trait Disk: Send + Sync {
    /// Appends a prefix of `bytes` and returns the number of bytes written.
    fn append(&self, bytes: &[u8]) -> io::Result<usize>;
    /// Truncates the file to `len` bytes.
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

/// A thread that syncs a file on request. The thread exits when this value is dropped.
pub(super) struct Syncer {
    requests: Sender<()>,
    outcomes: Receiver<io::Result<()>>,
    /// Whether a sync has been requested and its result has not been collected yet.
    pending: Cell<bool>,
}

impl Syncer {
    pub fn start(disk: Arc<dyn Disk>) -> io::Result<Self> {
        let (requests, incoming) = channel::<()>();
        let (report, outcomes) = channel();
        std::thread::Builder::new().name("aof-sync".into()).spawn(move || {
            while incoming.recv().is_ok() {
                let outcome = disk.sync();
                // The receiver is gone if the file has been replaced.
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
        let _ = self.requests.send(()); // a dead thread is detected through `outcomes`
    }

    /// Waits for the in-flight sync and returns its result, or `None` if there is none.
    pub fn wait(&self) -> Option<io::Result<()>> {
        let gone = |_| Err(io::Error::other("the fsync thread has exited"));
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
            Err(TryRecvError::Disconnected) => Some(Err(io::Error::other("the fsync thread has exited"))),
        }
    }
}
