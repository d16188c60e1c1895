//! The log, as all threads share it.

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
    /// The disk refused an operation.
    #[error("cannot open {}: {source}", path.display())]
    Io {
        /// The folder or the segment.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// Another process has the folder.
    #[error("another node uses {}: give each node a directory (dir) of its own", .0.display())]
    Taken(PathBuf),
    /// A segment has a later format.
    #[error("{} has version {version}: start the release that wrote it", path.display())]
    Version {
        /// The segment.
        path: PathBuf,
        /// Its version.
        version: char,
    },
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) ledger: Ledger,
    pub(crate) segments: HashMap<u32, Arc<Segment>>,
    /// The records that are not synced yet: full chunks, and the one that takes more.
    pub(crate) full: VecDeque<Arc<Chunk>>,
    pub(crate) filling: Option<Chunk>,
    /// The bytes that this process has appended, and how many of them are synced.
    pub(crate) appended: u64,
    pub(crate) synced: u64,
    /// Somebody waits until so many are synced.
    pub(crate) awaited: u64,
    pub(crate) write_error: Option<String>,
    /// A record that could not be read, why, and since when.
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
    /// Tells the writing thread of work, and others of its progress.
    pub(crate) changed: Condvar,
    pub(crate) notify: Box<dyn Fn() + Send + Sync>,
    /// The folder, locked for this process.
    folder: File,
}

impl Shared {
    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The log. Its thread ends when it is dropped.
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
    /// Opens the log in a folder, which is created if need be. `notify` is called from other threads when work has gone on.
    ///
    /// # Errors
    /// If the folder is in use or unreadable, or has segments of a later release.
    pub fn open(dir: &Path, notify: impl Fn() + Send + Sync + 'static) -> Result<Arc<Self>, OpenError> {
        let failed = |source| OpenError::Io { path: dir.to_path_buf(), source };
        std::fs::create_dir_all(dir).map_err(failed)?;
        File::open(dir.join("..")).and_then(|parent| parent.sync_all()).map_err(failed)?;
        let folder = File::open(dir).map_err(failed)?;
        folder.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => OpenError::Taken(dir.to_path_buf()),
            TryLockError::Error(source) => failed(source),
        })?;
        let mut state = State::default();
        for entry in std::fs::read_dir(dir).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            if is_temporary(&entry.file_name().to_string_lossy()) {
                // What a crash has left. If it cannot be removed, it only takes space.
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

    /// Adds a record, with one reference to it and a tag of four bits. It can be read at once. `None` if it is longer than
    /// [`LONGEST`], or if the log has no number for another segment.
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

    /// Counts one more reference to a record. Returns false if its segment is missing or too short.
    pub fn retain(&self, locator: Locator) -> bool {
        self.0.lock().ledger.retain(locator)
    }

    /// Gives up one reference to a record.
    pub fn release(&self, locator: Locator) {
        let mut state = self.0.lock();
        state.ledger.release(locator);
        if state.damage.as_ref().is_some_and(|(damaged, ..)| *damaged == locator) {
            state.forget_damage();
        }
    }

    /// The random id of a segment, which tells it from others that had its number.
    #[must_use]
    pub fn id_of(&self, segment: u32) -> Option<u64> {
        self.0.lock().segments.get(&segment).map(|segment| segment.id)
    }

    /// Keeps all records readable that are referred to now or later.
    #[must_use]
    pub fn pin(self: &Arc<Self>) -> Pin {
        Pin { number: self.0.lock().ledger.pin(), store: Arc::clone(self) }
    }

    /// Says that there is no append-only file which could name a segment.
    pub fn keep_nothing(&self) {
        self.0.lock().ledger.keep_nothing();
    }

    /// The segments whose live records should be appended anew, ascending. They have `most` records at most, unless one has more.
    #[must_use]
    pub fn victims(&self, most: usize) -> Vec<u32> {
        self.0.lock().ledger.victims(most)
    }

    /// The bytes of all segments.
    #[must_use]
    pub fn space(&self) -> Space {
        self.0.lock().ledger.space()
    }

    /// [`Space::live`], and the bytes that wait in memory for the disk.
    #[must_use]
    pub fn live_and_pending(&self) -> (u64, u64) {
        let state = self.0.lock();
        (state.ledger.live(), state.appended - state.synced)
    }

    /// The bytes that this process has appended.
    #[must_use]
    pub fn appended(&self) -> u64 {
        self.0.lock().appended
    }

    /// Whether so many appended bytes are synced. If not, they are written without delay.
    ///
    /// # Errors
    /// If the last attempt to write has failed.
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

    /// Waits until at most `pending` of the bytes that were appended so far are not synced.
    ///
    /// # Errors
    /// If the last attempt to write has failed.
    pub fn wait(&self, pending: u64) -> Result<(), String> {
        let wanted = self.appended().saturating_sub(pending);
        while !self.has_synced(wanted)? {
            let waits = |state: &mut State| state.synced < wanted && state.write_error.is_none();
            drop(self.0.changed.wait_while(self.0.lock(), waits));
        }
        Ok(())
    }

    /// Why the disk takes no records at present.
    #[must_use]
    pub fn write_error(&self) -> Option<String> {
        self.0.lock().write_error.clone()
    }

    /// Why a record that is referred to cannot be read, and for how long that has been so.
    #[must_use]
    pub fn damage(&self) -> Option<(String, Duration)> {
        self.0.lock().damage.as_ref().map(|(_, why, since)| (why.clone(), since.elapsed()))
    }

    /// The bytes that the file system has free; `None` if it does not say.
    #[must_use]
    pub fn free_bytes(&self) -> Option<u64> {
        rustix::fs::fstatvfs(&self.0.folder).ok().map(|found| found.f_bavail.saturating_mul(found.f_frsize))
    }

    /// A file beside the segments that disappears when it is closed.
    ///
    /// # Errors
    /// If the disk refuses.
    pub fn scratch_file(&self) -> io::Result<File> {
        let path = self.0.dir.join(format!("temp-{:016x}", fastrand::u64(..)));
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
        std::fs::remove_file(path).map(|()| file)
    }

    /// Calls the function that [`Store::open`] got, for other threads that work on the log.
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

/// While it exists, no segment is deleted that has had a live record since it was made.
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

    /// Keeps these segments beyond the pin, too, because an append-only file may name them from now on.
    pub fn keep(&self) {
        self.store.0.lock().ledger.keep(self.number, false);
    }

    /// Like [`Pin::keep`], when no earlier append-only file can be loaded any more.
    pub fn keep_only(&self) {
        self.store.0.lock().ledger.keep(self.number, true);
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.store.0.lock().ledger.unpin(self.number);
    }
}
