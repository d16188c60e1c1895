//! Saves snapshots to files, either in the background or synchronously.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kv_data::keyspace::Keyspace;
use kv_data::rdb::{AuxFields, ColdValues, Finisher, Format, Piece, PieceSink, RdbWriter};
use kv_runtime::memory::budget;
use kv_types::slot::SLOT_COUNT;

#[allow(deprecated)]
pub use crate::compat::save::*;
use crate::fs::{NewFile, parent_dir};
use crate::snapshot::{Aborted, Walker};

/// The walker pauses while this many bytes are queued for writing, or fewer in a small container.
const AHEAD: usize = 2 * 1024 * 1024;

/// Queue size above which the writer thread stops compressing. This happens when clients write to pages that
/// the walker has not visited yet, because those pages are then serialised faster than they can be
/// compressed.
const COMPRESSED_AHEAD: usize = 32 * 1024 * 1024;

/// Queue size above which clients are throttled.
const MAX_AHEAD: usize = 64 * 1024 * 1024;

/// Minimum and maximum delay per tick while clients are throttled.
const HOLD_BACK: [Duration; 2] = [Duration::from_micros(500), Duration::from_millis(2)];

/// Number of bytes to buffer before writing.
const PIECE: usize = 256 * 1024;

/// Number of bytes written between incremental syncs, which keep the final sync short.
const SYNC_EVERY: usize = 4 * 1024 * 1024;

/// Held while a snapshot is renamed into place, so that a cancelled snapshot never replaces a newer one.
/// Taken only by threads that are allowed to block on disk I/O.
static NAMING: Mutex<()> = Mutex::new(());

/// How a snapshot is written to its file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SaveOptions {
    /// Compression and checksum.
    pub format: Format,
    /// Sync the file as it grows (`rdb-save-incremental-fsync`, `aof-rewrite-incremental-fsync`).
    pub sync_often: bool,
    /// Write an unlinked file for use by this process only. It is not synced and disappears when closed.
    pub nameless: bool,
}

/// Why a snapshot was not saved. An older file with the same name is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// An I/O operation failed.
    #[error("cannot save the snapshot {}: {source}; check its directory (dir) and the free space", path.display())]
    Io {
        /// The file that should have been written.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The data was replaced during the snapshot.
    #[error("the snapshot {} was aborted: {why}", path.display())]
    Aborted {
        /// The file that should have been written.
        path: PathBuf,
        /// The reason.
        why: Aborted,
    },
}

/// A background save in progress. Dropping it before completion leaves no file behind.
#[derive(Debug)]
pub struct BackgroundSave {
    path: PathBuf,
    /// `None` once all data has been serialised.
    walker: Option<Walker>,
    writer: FileThread,
    /// See [`AHEAD`].
    ahead: usize,
}

/// Starts saving the current data. Call [`BackgroundSave::poll`] to make progress.
///
/// # Errors
/// Fails if the file or the writer thread cannot be created.
#[doc(hidden)]
pub fn save_in_background(
    keyspace: &mut Keyspace,
    path: &Path,
    aux: &AuxFields,
    options: SaveOptions,
) -> Result<BackgroundSave, SaveError> {
    let writer = FileThread::start(path, options)
        .map_err(|source| SaveError::Io { path: path.to_path_buf(), source })?;
    let walker = Walker::new(keyspace, aux);
    walker.overflow_to(&parent_dir(path), keyspace);
    // As in Redis, an RDB file must not bring back the data that FLUSHALL has deleted. The other snapshots are
    // followed by a stream that contains the FLUSHALL.
    if !aux.aof_base && !options.nameless {
        walker.end_at_flush_all();
    }
    Ok(BackgroundSave {
        path: path.to_path_buf(),
        walker: Some(walker),
        writer,
        ahead: budget::buffer_size(AHEAD),
    })
}

impl BackgroundSave {
    /// Whether the snapshot is still scanning the keyspace. No other snapshot may start during the scan.
    #[must_use]
    pub fn walking(&self) -> bool {
        self.walker.is_some()
    }

    /// Whether [`BackgroundSave::poll`] can serialise more data now, rather than just wait for the disk.
    #[must_use]
    pub fn can_step(&self) -> bool {
        self.walker.as_ref().is_some_and(Walker::is_ready) && self.writer.waiting() < self.ahead
    }

    /// Number of bytes queued for writing or buffered in the walker.
    fn unwritten(&self) -> usize {
        self.writer.waiting() + self.walker.as_ref().map_or(0, Walker::queued)
    }

    /// Approximate size of the output that is queued because clients are writing faster than the disk. It grows with
    /// further writes.
    #[doc(hidden)]
    pub fn excess(&self) -> usize {
        if self.walking() { self.unwritten().saturating_sub(self.ahead) } else { 0 }
    }

    /// Blocks briefly if the write queue is far too long, which slows its growth when
    /// clients outpace the disk. Must be called once per tick.
    pub fn hold_back(&self) {
        let beyond = self.unwritten() as f64 / MAX_AHEAD as f64 - 1.0;
        if beyond > 0.0 {
            let [least, max] = HOLD_BACK;
            // The delay reaches its maximum at 50% over the limit.
            std::thread::sleep(least + (max - least).mul_f64((beyond * 2.0).min(1.0)));
        }
    }

    /// Serialises about `budget` more bytes if the disk is keeping up. Once the snapshot finishes, returns
    /// the complete file or the error, and must not be called again. Unless it is `nameless`, the file is
    /// durable and has been renamed into place.
    pub fn poll(&mut self, keyspace: &mut Keyspace, budget: usize) -> Option<Result<File, SaveError>> {
        let mut free = self.ahead.saturating_sub(self.writer.waiting());
        while let Some(walker) = self.walker.as_mut().filter(|_| free > 0) {
            match walker.next_piece(keyspace, budget) {
                Err(why) => {
                    let (path, disk_error) = (self.path.clone(), walker.disk_error());
                    self.walker = None;
                    return Some(Err(match disk_error {
                        Some(error) => SaveError::Io { path, source: io::Error::other(error) },
                        None => SaveError::Aborted { path, why },
                    }));
                }
                Ok((piece, done)) => {
                    // With one piece per tick, clients would be throttled while the writer thread is idle.
                    free = if walker.has_backlog() { free.saturating_sub(piece.len()) } else { 0 };
                    self.writer.write(piece, walker.queued() > COMPRESSED_AHEAD);
                    if done {
                        self.walker = None;
                        self.writer.finish();
                        return None; // the writer thread is not done yet
                    }
                }
            }
        }
        let outcome = self.writer.outcome()?;
        if let Some(walker) = self.walker.take() {
            walker.cancel(keyspace);
        }
        Some(outcome.map_err(|source| SaveError::Io { path: self.path.clone(), source }))
    }

    /// Cancels the snapshot. The writer thread discards its queue, removes the file and exits.
    pub fn cancel(mut self, keyspace: &mut Keyspace) {
        if let Some(walker) = self.walker.take() {
            walker.cancel(keyspace);
        }
    }

    /// Called at shutdown. Cancels the snapshot and waits until its file has been removed.
    pub fn end(mut self, keyspace: &mut Keyspace) {
        if let Some(walker) = self.walker.take() {
            walker.cancel(keyspace);
        }
        self.writer.end();
    }
}

/// Saves the current data synchronously, blocking clients until the file is complete and durable.
///
/// # Errors
/// Fails on an I/O error.
#[doc(hidden)]
pub fn save_blocking(
    keyspace: &Keyspace,
    path: &Path,
    aux: &AuxFields,
    options: SaveOptions,
) -> Result<(), SaveError> {
    write_all(keyspace, path, aux, options)
        .map_err(|source| SaveError::Io { path: path.to_path_buf(), source })
}

fn write_all(keyspace: &Keyspace, path: &Path, aux: &AuxFields, options: SaveOptions) -> io::Result<()> {
    let file = Arc::new(Mutex::new(FileSink(Ok(SnapshotFile::create(path, options)?))));
    let mut writer = RdbWriter::for_keyspace(aux, keyspace).with_sink(file.clone());
    let mut cold = ColdValues::for_snapshot(keyspace, aux, &writer);
    for db in 0..keyspace.stored_databases() {
        let mut from = 0;
        while let Some(slot) = keyspace.next_occupied_slot(db, from).filter(|&slot| slot < SLOT_COUNT) {
            for entry in keyspace.iter_slot(db, slot) {
                if writer.pending() >= PIECE {
                    writer.flush();
                }
                if let Some(mut value) = cold.as_ref().and_then(|cold| cold.chunked(&writer, db, &entry)) {
                    while !value.step(&mut writer).map_err(io::Error::other)? {}
                    continue;
                }
                match entry.stub().zip(cold.as_mut()) {
                    Some((stub, cold)) => _ = cold.add_entry(&mut writer, db, &entry, stub),
                    None => keyspace
                        .with_resident(&entry, |entry| writer.write_entry(db, entry))
                        .map_err(io::Error::other)?,
                }
            }
            from = slot + 1;
        }
    }
    while let Some(cold) = &mut cold
        && !cold.finish(&mut writer).map_err(io::Error::other)?
    {
        writer.flush();
        if cold.waits() {
            std::thread::sleep(HOLD_BACK[0]);
        }
    }
    writer.finish();
    writer.flush();
    let sink = &mut *file.lock().unwrap_or_else(PoisonError::into_inner);
    let file = std::mem::replace(&mut sink.0, Err(io::ErrorKind::BrokenPipe.into()))?;
    file.complete(&AtomicBool::new(false)).map(drop)
}

/// Writes pieces to a file on the calling thread, or contains the first error.
#[derive(Debug)]
struct FileSink(io::Result<SnapshotFile>);

impl PieceSink for FileSink {
    fn push(&mut self, piece: Piece) {
        if let Ok(Err(error)) = self.0.as_mut().map(|file| file.write(piece, false)) {
            self.0 = Err(error);
        }
    }
}

/// A snapshot file that is being written.
#[derive(Debug)]
struct SnapshotFile {
    file: NewFile,
    finisher: Finisher,
    options: SaveOptions,
    unsynced: usize,
}

impl SnapshotFile {
    fn create(path: &Path, options: SaveOptions) -> io::Result<Self> {
        Ok(Self {
            file: if options.nameless { NewFile::nameless(path)? } else { NewFile::create(path)? },
            finisher: Finisher::new(options.format),
            options,
            unsynced: 0,
        })
    }

    fn write(&mut self, piece: Piece, fast: bool) -> io::Result<()> {
        let bytes = self.finisher.finish(piece, fast);
        self.file.write(&bytes)?;
        self.unsynced += bytes.len();
        if self.options.sync_often && !self.options.nameless && self.unsynced >= SYNC_EVERY {
            self.file.sync()?;
            self.unsynced = 0;
        }
        Ok(())
    }

    /// Writes the trailer and renames the file into place, unless it is `nameless` or the snapshot was
    /// cancelled.
    fn complete(mut self, given_up: &AtomicBool) -> io::Result<File> {
        self.file.write(&self.finisher.end())?;
        if self.options.nameless {
            return self.file.handle();
        }
        self.file.sync()?;
        let _naming = NAMING.lock().unwrap_or_else(PoisonError::into_inner);
        if given_up.load(Ordering::SeqCst) {
            return Err(io::Error::other("the snapshot was cancelled"));
        }
        let file = self.file.handle()?;
        self.file.commit()?;
        Ok(file)
    }
}

/// A background writer thread that keeps the data thread from blocking on disk I/O. Dropping this value
/// before the result is available stops the thread.
#[derive(Debug)]
struct FileThread {
    pieces: Sender<Message>,
    outcome: Receiver<io::Result<File>>,
    shared: Arc<Shared>,
}

/// State shared by the data thread and the writer thread.
#[derive(Debug, Default)]
struct Shared {
    /// Bytes queued for writing.
    waiting: AtomicUsize,
    given_up: AtomicBool,
}

#[derive(Debug)]
enum Message {
    /// A piece, and whether to skip its compression.
    Piece(Piece, bool),
    End,
}

/// Lowers the calling thread's priority so that the data thread runs first when there is only one CPU. A
/// failure merely increases client latency slightly.
fn give_way() {
    // On Linux, process id 0 means the calling thread here.
    let _ = rustix::process::setpriority_process(None, 10);
}

impl FileThread {
    fn start(path: &Path, options: SaveOptions) -> io::Result<Self> {
        let file = SnapshotFile::create(path, options)?;
        let (pieces, incoming) = channel();
        let (report, outcome) = channel();
        let shared = Arc::new(Shared::default());
        let seen = Arc::clone(&shared);
        std::thread::Builder::new().name("snapshot-file".into()).spawn(move || {
            give_way();
            if let Some(outcome) = write_pieces(file, &incoming, &seen) {
                // The receiver is gone if the snapshot was cancelled.
                let _ = report.send(outcome);
            }
        })?;
        Ok(Self { pieces, outcome, shared })
    }

    fn waiting(&self) -> usize {
        self.shared.waiting.load(Ordering::Relaxed)
    }

    fn write(&self, piece: Piece, fast: bool) {
        if !piece.is_empty() {
            self.shared.waiting.fetch_add(piece.len(), Ordering::Relaxed);
            // If the thread has exited, its result gives the reason.
            let _ = self.pieces.send(Message::Piece(piece, fast));
        }
    }

    fn finish(&self) {
        let _ = self.pieces.send(Message::End);
    }

    fn give_up(&self) {
        self.shared.given_up.store(true, Ordering::SeqCst);
        let _ = self.pieces.send(Message::End); // wake the thread if it is waiting for a piece
    }

    /// Cancels the snapshot and waits until the thread has released the file.
    fn end(&self) {
        self.give_up();
        // The channel closes when the thread exits. The result is irrelevant.
        while self.outcome.recv().is_ok() {}
    }

    fn outcome(&self) -> Option<io::Result<File>> {
        match self.outcome.try_recv() {
            Ok(outcome) => Some(outcome),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => Some(Err(io::Error::other("the writer thread has exited"))),
        }
    }
}

impl Drop for FileThread {
    fn drop(&mut self) {
        self.give_up();
    }
}

/// Writes pieces until the end marker arrives. Returns `None` if the snapshot is cancelled first.
fn write_pieces(
    mut file: SnapshotFile,
    incoming: &Receiver<Message>,
    shared: &Shared,
) -> Option<io::Result<File>> {
    loop {
        let message = incoming.recv().ok()?;
        if shared.given_up.load(Ordering::SeqCst) {
            return None;
        }
        match message {
            Message::End => return Some(file.complete(&shared.given_up)),
            Message::Piece(piece, fast) => {
                let len = piece.len();
                if let Err(error) = file.write(piece, fast) {
                    return Some(Err(error));
                }
                shared.waiting.fetch_sub(len, Ordering::Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use kv_data::rdb;
    use kv_data::value::Value;

    const OPTIONS: SaveOptions =
        SaveOptions { format: Format { compress: true, checksum: true }, sync_often: true, nameless: false };

    fn filled() -> Keyspace {
        let mut keyspace = Keyspace::new(1);
        for n in 0..5000 {
            keyspace.import_value(0, format!("k{n}").as_bytes(), Value::string(&[b'v'; 100]), 0);
        }
        keyspace
    }

    fn wait(save: &mut BackgroundSave, keyspace: &mut Keyspace) -> Result<(), SaveError> {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            if let Some(outcome) = save.poll(keyspace, 10_000) {
                return outcome.map(drop);
            }
            assert!(Instant::now() < deadline, "the save does not end");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn read_back(path: &Path) -> usize {
        rdb::load_snapshot(std::io::BufReader::new(std::fs::File::open(path).unwrap()), Keyspace::new(1))
            .unwrap()
            .keyspace
            .len(0)
    }

    #[test]
    fn both_ways_leave_a_whole_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dump.rdb");
        let mut keyspace = filled();
        save_blocking(&keyspace, &path, &AuxFields::default(), OPTIONS).unwrap();
        assert_eq!(read_back(&path), 5000);
        let mut save = save_in_background(&mut keyspace, &path, &AuxFields::default(), OPTIONS).unwrap();
        keyspace.import_value(0, b"later".as_slice(), Value::string(b"v"), 0);
        wait(&mut save, &mut keyspace).unwrap();
        assert_eq!(read_back(&path), 5000);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn one_poll_fills_the_write_queue_from_the_output_that_clients_have_caused() {
        let (dir, mut keyspace) = (tempfile::tempdir().unwrap(), Keyspace::new(1));
        let write_all_keys = |keyspace: &mut Keyspace| {
            for n in 0..8000 {
                keyspace.import_value(0, format!("k{n}").as_bytes(), Value::string(&[b'v'; 1000]), 0);
            }
        };
        write_all_keys(&mut keyspace);
        let path = dir.path().join("dump.rdb");
        let mut save = save_in_background(&mut keyspace, &path, &AuxFields::default(), OPTIONS).unwrap();
        write_all_keys(&mut keyspace);
        let before = save.walker.as_ref().unwrap().queued();
        assert!(save.poll(&mut keyspace, 1).is_none());
        let delivered = before - save.walker.as_ref().unwrap().queued();
        assert!((save.ahead * 3 / 4..save.ahead * 3 / 2).contains(&delivered), "{delivered} of {before}");
        wait(&mut save, &mut keyspace).unwrap();
        assert_eq!(read_back(&path), 8000);
    }

    #[test]
    fn a_given_up_save_leaves_the_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dump.rdb");
        std::fs::write(&path, "old").unwrap();
        let mut keyspace = filled();
        let mut save = save_in_background(&mut keyspace, &path, &AuxFields::default(), OPTIONS).unwrap();
        assert!(save.poll(&mut keyspace, 1).is_none());
        keyspace.flush_all(true);
        let error = wait(&mut save, &mut keyspace).unwrap_err();
        assert!(matches!(error, SaveError::Aborted { .. }), "{error}");
        drop(save);
        let deadline = Instant::now() + Duration::from_secs(60);
        while std::fs::read_dir(dir.path()).unwrap().count() > 1 {
            assert!(Instant::now() < deadline, "the temporary file stays");
            std::thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(std::fs::read(&path).unwrap(), b"old");
    }

    /// Polls until all data has been serialised and only disk I/O remains.
    fn serialise(save: &mut BackgroundSave, keyspace: &mut Keyspace) {
        while save.walking() {
            assert!(save.poll(keyspace, usize::MAX).is_none());
        }
    }

    #[test]
    fn who_gives_a_save_up_does_not_wait_for_the_disk_and_later_ones_stand() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dump.rdb");
        let mut keyspace = filled();
        let naming = NAMING.lock().unwrap(); // simulate a busy disk
        let mut first = save_in_background(&mut keyspace, &path, &AuxFields::default(), OPTIONS).unwrap();
        serialise(&mut first, &mut keyspace);
        let (done, waited) = channel();
        std::thread::spawn(move || {
            first.cancel(&mut keyspace);
            keyspace.import_value(0, b"later".as_slice(), Value::string(b"v"), 0);
            let mut second =
                save_in_background(&mut keyspace, &path, &AuxFields::default(), OPTIONS).unwrap();
            serialise(&mut second, &mut keyspace);
            done.send((second, keyspace, path)).unwrap();
        });
        let (mut second, mut keyspace, path) = waited.recv_timeout(Duration::from_secs(60)).unwrap();
        drop(naming);
        wait(&mut second, &mut keyspace).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while std::fs::read_dir(dir.path()).unwrap().count() > 1 {
            assert!(Instant::now() < deadline, "the temporary file stays");
            std::thread::sleep(Duration::from_millis(1));
        }
        assert_eq!(read_back(&path), 5001);
    }

    #[test]
    fn what_waits_for_the_disk_is_freed_unwritten_when_its_save_is_given_up() {
        let dir = tempfile::tempdir().unwrap();
        let file = SnapshotFile::create(&dir.path().join("dump.rdb"), OPTIONS).unwrap();
        let mut writer = RdbWriter::new(&AuxFields::default(), filled().tracking());
        writer.finish();
        let (pieces, incoming) = channel();
        pieces.send(Message::Piece(writer.take(), false)).unwrap();
        pieces.send(Message::End).unwrap();
        let shared = Shared { given_up: AtomicBool::new(true), ..Shared::default() };
        assert!(write_pieces(file, &incoming, &shared).is_none());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_file_without_a_name_is_whole_and_goes_with_who_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let options = SaveOptions { nameless: true, ..OPTIONS };
        let mut keyspace = filled();
        let path = dir.path().join("dump.rdb");
        let mut save = save_in_background(&mut keyspace, &path, &AuxFields::default(), options).unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "nothing is left, whatever happens");
        serialise(&mut save, &mut keyspace);
        let mut outcome = None;
        while outcome.is_none() {
            outcome = save.poll(&mut keyspace, 1);
        }
        let mut file = outcome.unwrap().unwrap();
        std::io::Seek::rewind(&mut file).unwrap();
        let loaded = rdb::load_snapshot(std::io::BufReader::new(file), Keyspace::new(1)).unwrap();
        assert_eq!(loaded.keyspace.len(0), 5000);
    }

    #[test]
    fn a_refusing_disk_is_an_error_with_the_name_of_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("missing").join("dump.rdb");
        let error = save_blocking(&filled(), &path, &AuxFields::default(), OPTIONS).unwrap_err().to_string();
        assert!(error.contains("dump.rdb"), "{error}");
        assert!(save_in_background(&mut filled(), &path, &AuxFields::default(), OPTIONS).is_err());
    }

    mod long {
        use super::*;

        #[test]
        fn a_save_is_not_harmed_by_one_that_was_given_up_just_before() {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("dump.rdb");
            let mut keyspace = filled();
            for _ in 0..20 {
                save_in_background(&mut keyspace, &path, &AuxFields::default(), OPTIONS)
                    .unwrap()
                    .cancel(&mut keyspace);
                let mut save =
                    save_in_background(&mut keyspace, &path, &AuxFields::default(), OPTIONS).unwrap();
                wait(&mut save, &mut keyspace).unwrap();
            }
            assert_eq!(read_back(&path), 5000);
        }
    }
}
