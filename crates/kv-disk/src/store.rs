//! The thread-safe interface to the value log.

use std::collections::{HashMap, VecDeque};
use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::ledger::{Ledger, Space};
use crate::locator::{LONGEST, Locator};
use crate::segment::{HEAD, Segment};
use crate::writing::{self, CHUNK, Chunk};

/// Why the log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// An I/O operation failed.
    #[error("cannot open {}: {source}", path.display())]
    Io {
        /// The directory or segment file.
        path: PathBuf,
        /// The underlying OS error.
        source: io::Error,
    },
    /// Another process has locked the directory.
    #[error("another node is using {}: give each node its own directory (dir)", .0.display())]
    Taken(PathBuf),
    /// A segment has a newer format version.
    #[error("{} has format version {version}: run the release that wrote it", path.display())]
    Version {
        /// The segment.
        path: PathBuf,
        /// The segment's format version.
        version: char,
    },
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) ledger: Ledger,
    pub(crate) segments: HashMap<u32, Arc<Segment>>,
    /// Unsynced records: the full write buffers, and the buffer being filled.
    pub(crate) full: VecDeque<Arc<Chunk>>,
    pub(crate) filling: Option<Chunk>,
    /// Number of bytes appended by this process, and how many of them have been synced.
    pub(crate) appended: u64,
    pub(crate) synced: u64,
    /// The value of `synced` that a caller is waiting for.
    pub(crate) awaited: u64,
    pub(crate) write_error: Option<String>,
    /// An unreadable record, the error, and when it first occurred.
    pub(crate) damage: Option<(Locator, String, Instant)>,
    pub(crate) is_closed: bool,
}

impl State {
    pub(crate) fn seal(&mut self) {
        self.full.extend(self.filling.take().map(Arc::new));
    }

    pub(crate) fn forget_damage(&mut self) {
        self.damage = None;
        self.ledger.forget_damage();
    }

    pub(crate) fn chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.full.iter().map(AsRef::as_ref).chain(&self.filling)
    }
}

pub(crate) struct Shared {
    pub(crate) dir: PathBuf,
    state: Mutex<State>,
    /// Wakes the writer thread when there is work, and other threads when it makes progress.
    pub(crate) changed: Condvar,
    pub(crate) notify: Box<dyn Fn() + Send + Sync>,
    /// The directory handle, which holds this process's lock.
    folder: File,
}

impl Shared {
    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The value log. Dropping it stops the writer thread.
pub struct Store(pub(crate) Arc<Shared>);

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Store").field(&self.0.dir).finish()
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.0.lock().is_closed = true;
        self.0.changed.notify_all();
    }
}

impl Store {
    /// Opens the log in `dir`, creating the directory if necessary. Background threads call `notify` when
    /// they make progress.
    ///
    /// # Errors
    /// If the directory is in use or unreadable, or contains segments from a newer release.
    pub fn open(dir: &Path, notify: impl Fn() + Send + Sync + 'static) -> Result<Arc<Self>, OpenError> {
        let failed = |source| OpenError::Io { path: dir.to_path_buf(), source };
        std::fs::create_dir_all(dir).map_err(failed)?;
        File::open(dir.join("..")).and_then(|parent| parent.sync_all()).map_err(failed)?;
        Self::open_unsynced(dir, notify)
    }

    /// Like [`Store::open`], for an existing directory that need not survive a crash. Saves a sync, which can take
    /// seconds on a busy disk.
    ///
    /// # Errors
    /// If [`Store::open`] would fail, or the directory does not exist.
    #[doc(hidden)]
    pub fn open_unsynced(
        dir: &Path,
        notify: impl Fn() + Send + Sync + 'static,
    ) -> Result<Arc<Self>, OpenError> {
        let failed = |source| OpenError::Io { path: dir.to_path_buf(), source };
        let folder = File::open(dir).map_err(failed)?;
        folder.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => OpenError::Taken(dir.to_path_buf()),
            TryLockError::Error(source) => failed(source),
        })?;
        let mut state = State::default();
        for entry in std::fs::read_dir(dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            if is_temporary(&entry.file_name().to_string_lossy()) {
                // Left over from a crash. Failing to remove it only wastes space.
                drop(std::fs::remove_file(entry.path()).or_else(|_| std::fs::remove_dir_all(entry.path())));
            } else if let Some((segment, len)) = Segment::open(entry.path())? {
                state.ledger.found(segment.number, len);
                state.segments.insert(segment.number, Arc::new(segment));
            }
        }
        let (state, notify) = (Mutex::new(state), Box::new(notify));
        let shared =
            Arc::new(Shared { dir: dir.to_path_buf(), state, changed: Condvar::new(), notify, folder });
        let own = Arc::clone(&shared);
        std::thread::Builder::new()
            .name("kv-values".into())
            .spawn(move || writing::run(&own))
            .map_err(failed)?;
        Ok(Arc::new(Self(shared)))
    }

    /// Appends a record with a four-bit tag and one reference. The record is readable immediately. Returns
    /// `None` if it is longer than [`LONGEST`] or the log has run out of segment numbers.
    pub fn append(&self, tag: u8, record: &[u8]) -> Option<Locator> {
        if record.len() > LONGEST {
            return None;
        }
        let state = &mut *self.0.lock();
        let (number, offset) = match state.ledger.end() {
            Some(end) => end,
            None => {
                let number = state.ledger.begin(HEAD.len() as u64)?;
                let segment = Arc::new(Segment::new(&self.0.dir, number));
                state.segments.insert(number, Arc::clone(&segment));
                state.seal();
                state.filling.insert(Chunk::new(segment, 0)).bytes.extend_from_slice(&HEAD);
                state.appended += HEAD.len() as u64;
                (number, HEAD.len() as u64)
            }
        };
        let (segment, locator) =
            (state.segments.get(&number)?, Locator::new(number, offset as u32, record.len(), tag));
        let chunk = state.filling.get_or_insert_with(|| Chunk::new(Arc::clone(segment), offset));
        chunk.bytes.reserve_exact(locator.extent() as usize);
        chunk.bytes.extend_from_slice(&segment.checksum(locator, record));
        chunk.bytes.extend_from_slice(record);
        if chunk.bytes.len() + record.len() >= CHUNK {
            state.seal();
            self.0.changed.notify_all();
        }
        state.appended += locator.extent();
        state.ledger.append(locator);
        Some(locator)
    }

    /// Adds a reference to a record. Returns false if its segment is missing or too short.
    pub fn retain(&self, locator: Locator) -> bool {
        self.0.lock().ledger.retain(locator)
    }

    /// Releases one reference to a record.
    pub fn release(&self, locator: Locator) {
        let mut state = self.0.lock();
        state.ledger.release(locator);
        if state.damage.as_ref().is_some_and(|(damaged, ..)| *damaged == locator) {
            state.forget_damage();
        }
    }

    /// Returns a segment's random ID, which distinguishes it from earlier segments with the same number.
    #[must_use]
    pub fn id_of(&self, segment: u32) -> Option<u64> {
        self.0.lock().segments.get(&segment).map(|segment| segment.id)
    }

    /// Returns a pin that keeps every currently or subsequently referenced record readable.
    #[must_use]
    pub fn pin(self: &Arc<Self>) -> Pin {
        Pin { number: self.0.lock().ledger.pin(), store: Arc::clone(self) }
    }

    /// Declares that no AOF refers to any segment.
    pub fn keep_nothing(&self) {
        self.0.lock().ledger.keep_nothing();
    }

    /// Returns the segments to compact, in ascending order. They hold at most `max` records in total, unless
    /// a single segment holds more.
    #[must_use]
    pub fn victims(&self, max: usize) -> Vec<u32> {
        self.0.lock().ledger.victims(max)
    }

    /// Excludes from [`Store::victims`] the segments that have a live record of more than `bytes`.
    #[doc(hidden)]
    pub fn set_copy_limit(&self, bytes: Option<usize>) {
        self.0.lock().ledger.copy_limit = bytes;
    }

    /// The bytes of garbage in the segments that compaction skips, because they are damaged or exceed the copy limit.
    #[doc(hidden)]
    #[must_use]
    pub fn unreclaimable(&self) -> u64 {
        self.0.lock().ledger.unreclaimable()
    }

    /// Disk usage of all segments.
    #[must_use]
    pub fn space(&self) -> Space {
        self.0.lock().ledger.space()
    }

    /// Returns [`Space::live`] and the number of unsynced bytes buffered in memory.
    #[must_use]
    pub fn live_and_pending(&self) -> (u64, u64) {
        let state = self.0.lock();
        (state.ledger.live(), state.appended - state.synced)
    }

    /// The size of the longest record that may still be read, or 0 if all records are short.
    #[must_use]
    #[doc(hidden)]
    pub fn longest_record(&self) -> usize {
        self.0.lock().ledger.longest()
    }

    /// The number of bytes appended by this process.
    #[must_use]
    pub fn appended(&self) -> u64 {
        self.0.lock().appended
    }

    /// Whether the first `appended` bytes have been synced. If not, requests an immediate flush.
    ///
    /// # Errors
    /// If the last write attempt failed.
    pub fn has_synced(&self, appended: u64) -> Result<bool, String> {
        let mut state = self.0.lock();
        if state.synced >= appended {
            return Ok(true);
        }
        if state.awaited < appended {
            state.awaited = appended;
            self.0.changed.notify_all();
        }
        state.write_error.clone().map_or(Ok(false), Err)
    }

    /// Blocks until at most `pending` of the bytes appended so far remain unsynced.
    ///
    /// # Errors
    /// If the last write attempt failed.
    pub fn wait(&self, pending: u64) -> Result<(), String> {
        let wanted = self.appended().saturating_sub(pending);
        while !self.has_synced(wanted)? {
            let waits = |state: &mut State| state.synced < wanted && state.write_error.is_none();
            drop(self.0.changed.wait_while(self.0.lock(), waits));
        }
        Ok(())
    }

    /// The error from the last write attempt, if it failed.
    #[must_use]
    pub fn write_error(&self) -> Option<String> {
        self.0.lock().write_error.clone()
    }

    /// The read error for a referenced record, if any, and how long it has persisted.
    #[must_use]
    pub fn damage(&self) -> Option<(String, Duration)> {
        self.0.lock().damage.as_ref().map(|(_, why, since)| (why.clone(), since.elapsed()))
    }

    /// Replaces the text of [`Store::damage`], if there is damage, with one that says more.
    #[doc(hidden)]
    pub fn describe_damage(&self, text: &str) {
        self.0.lock().damage.iter_mut().for_each(|(_, why, _)| text.clone_into(why));
    }

    /// Free space on the file system in bytes, or `None` if it cannot be determined.
    #[must_use]
    pub fn free_bytes(&self) -> Option<u64> {
        rustix::fs::fstatvfs(&self.0.folder).ok().map(|found| found.f_bavail.saturating_mul(found.f_frsize))
    }

    /// Creates a temporary file in the log directory that is deleted when closed.
    ///
    /// # Errors
    /// If an I/O error occurs.
    pub fn scratch_file(&self) -> io::Result<File> {
        let path = self.0.dir.join(format!("temp-{:016x}", fastrand::u64(..)));
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
        std::fs::remove_file(path).map(|()| file)
    }

    /// Runs the `notify` callback passed to [`Store::open`]. Used by other threads that work on the log.
    pub fn notify(&self) {
        (self.0.notify)();
    }
}

/// Whether a node has created this temporary file: a scratch file, a discarded AOF, or an unfinished owner file.
fn is_temporary(name: &str) -> bool {
    name.strip_prefix("temp-").is_some_and(|rest| {
        let is_scratch = rest.len() == 16 && rest.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_scratch || rest == "discarded" || rest.ends_with("-owner")
    })
}

/// While a pin exists, no segment that has had a live record since the pin's creation is deleted.
#[derive(Debug)]
pub struct Pin {
    store: Arc<Store>,
    number: u64,
}

impl Pin {
    /// The log.
    #[must_use]
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// Keeps the pinned segments even after the pin is dropped, because an AOF may now refer to them.
    pub fn keep(&self) {
        self.store.0.lock().ledger.keep(self.number, false);
    }

    /// Like [`Pin::keep`], but stops keeping all other segments. Call this once no earlier AOF can be loaded
    /// any more.
    pub fn keep_only(&self) {
        self.store.0.lock().ledger.keep(self.number, true);
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.store.0.lock().ledger.unpin(self.number);
    }
}
