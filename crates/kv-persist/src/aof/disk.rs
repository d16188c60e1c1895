//! The file abstraction that the AOF writes to, and the background fsync thread.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};

use rustix::fs::{FallocateFlags, FsWord, fallocate, fstatfs};
use rustix::io::Errno;

const EXT4_SUPER_MAGIC: FsWord = 0xEF53;

/// The file operations that the AOF needs. Tests implement this trait to inject failures.
pub(super) trait Disk: Send + Sync {
    /// Appends a prefix of `bytes` and returns the number of bytes written.
    fn append(&self, bytes: &[u8]) -> io::Result<usize>;
    /// Truncates the file to `len` bytes.
    fn truncate(&self, len: u64) -> io::Result<()>;
    /// Makes the content durable.
    fn sync(&self) -> io::Result<()>;
}

/// A file that is open for appending.
pub(super) struct AppendFile {
    file: File,
    is_on_ext4: bool,
}

impl AppendFile {
    pub fn new(file: File) -> Self {
        Self { is_on_ext4: fstatfs(&file).is_ok_and(|stats| stats.f_type == EXT4_SUPER_MAGIC), file }
    }

    /// Fails if ext4 has aborted its journal. `fdatasync` can report success just after the abort, although the
    /// appended data is lost. Allocating the file's first byte again changes no data, but needs a working journal.
    fn check_journal(&self) -> io::Result<()> {
        match fallocate(&self.file, FallocateFlags::KEEP_SIZE, 0, 1) {
            Err(error @ (Errno::ROFS | Errno::IO)) => Err(error.into()),
            // Other errors, such as a lack of support or space, say nothing about the sync.
            _ => Ok(()),
        }
    }
}

impl Disk for AppendFile {
    fn append(&self, bytes: &[u8]) -> io::Result<usize> {
        (&self.file).write(bytes)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()?;
        if self.is_on_ext4 { self.check_journal() } else { Ok(()) }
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
