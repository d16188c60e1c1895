//! Loads an AOF: the base file first, then the commands in the incr files.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use kv_data::keyspace::Tracking;
use kv_data::rdb::{self, AuxFields, LoadedSnapshot, RdbError};
use kv_types::id::Epoch;

use crate::aof::location::AofLocation;
use crate::aof::manifest::{ListedFile, Manifest, ManifestError};
use crate::aof::replay::{Replay, ReplayError};
use crate::checksum::Checksum;
use crate::watched::Watched;
use crate::{Blank, warn_of_modules};

/// A loading step for the caller to execute.
#[doc(hidden)]
pub enum LoadStep<'a> {
    /// Replace all data with this snapshot.
    Base(Box<LoadedSnapshot>),
    /// Run this command.
    Command(&'a [&'a [u8]]),
    /// The number of bytes read since the previous `Read` step.
    Read(usize),
}

/// Options for loading an AOF.
#[derive(Clone, Copy, Debug)]
pub struct LoadOptions {
    /// `databases`
    pub databases: usize,
    /// Which key access statistics to track.
    pub tracking: Tracking,
    /// `aof-load-truncated`: truncate a torn tail and continue.
    pub truncate: bool,
}

/// A torn tail that was truncated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CutTail {
    /// The file.
    pub path: PathBuf,
    /// The new end of the file.
    pub offset: u64,
    /// The number of bytes removed.
    pub bytes: u64,
}

/// The result of loading.
#[derive(Debug)]
#[doc(hidden)]
pub struct ReplayedAof {
    /// The files, for [`Aof::reopen`](super::Aof::reopen).
    pub manifest: Manifest,
    /// The auxiliary fields of the base.
    pub aux: AuxFields,
    /// The replication offset: the base's offset plus the stream bytes that follow it.
    pub offset: u64,
    /// The replication ID of the data up to this offset. `None` if the files do not record it, which is
    /// always the case for files written by Redis.
    pub replid: Option<String>,
    /// The write epoch: the epoch of the last barrier that the data contains.
    pub write_epoch: Epoch,
    /// The number of commands that were run.
    pub commands: u64,
    /// The torn tail that was truncated, if any. The caller should log a warning.
    pub cut: Option<CutTail>,
    /// The running checksum of the last file's trailing bytes, which no checksum line covers yet.
    pub(crate) checksum: Checksum,
}

/// An error loading an AOF. The node must not start with the partially loaded data.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// A file cannot be read or truncated.
    #[error("{} cannot be read: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The manifest is not valid.
    #[error("{} is corrupt: {source}; restore it from a backup", path.display())]
    Manifest {
        /// The manifest.
        path: PathBuf,
        /// The line and the error.
        source: ManifestError,
    },
    /// There are files with data, but no manifest.
    #[error(
        "{} is missing, but {} contains data: restore the manifest, or move that file elsewhere to start \
         without it",
        path.display(),
        stray.display()
    )]
    NoManifest {
        /// The manifest.
        path: PathBuf,
        /// A data file that the manifest should name.
        stray: PathBuf,
    },
    /// The base is not valid.
    #[error("the AOF base file {} is not usable: {source}", path.display())]
    Base {
        /// The base file.
        path: PathBuf,
        /// The offset and the error.
        source: RdbError,
    },
    /// An incr file is shorter or longer than it was when it was completed.
    #[error(
        "{} is {found} bytes long but must be {listed} according to the manifest: the file is corrupt: \
         restore it, or start the node empty so that it resyncs from a replica",
        path.display()
    )]
    Length {
        /// The incr file.
        path: PathBuf,
        /// The actual file length in bytes.
        found: u64,
        /// The file length that the manifest recorded when the next incr file was started.
        listed: u64,
    },
    /// A file contains invalid commands, or a command failed.
    #[error("{} {}, at byte {offset}: {source}", source.headline(), path.display())]
    Commands {
        /// The incr file.
        path: PathBuf,
        /// The offset at which the command begins.
        offset: u64,
        /// The error.
        source: ReplayError,
    },
}

/// Loads an AOF, calling `apply` to execute each step. Returns `None` if there is no AOF.
///
/// # Errors
/// Fails if `apply` fails or any file is invalid, except for a torn tail in the last file.
#[doc(hidden)]
pub fn load_plain(
    location: &AofLocation,
    options: LoadOptions,
    apply: impl FnMut(LoadStep<'_>) -> Result<(), String>,
) -> Result<Option<ReplayedAof>, LoadError> {
    load_files(location, options, &Blank::default(), apply)
}

/// Like [`load_plain`], for a node with key groups or values on disk.
pub fn load_files(
    location: &AofLocation,
    options: LoadOptions,
    blank: &Blank,
    mut apply: impl FnMut(LoadStep<'_>) -> Result<(), String>,
) -> Result<Option<ReplayedAof>, LoadError> {
    let Some(manifest) = read_manifest(location)? else { return Ok(None) };
    let mut replay = Replay::default();
    let mut aux = AuxFields::default();
    let mut cut = None;
    if let Some(base) = &manifest.base {
        let torn = LoadOptions { truncate: false, ..options };
        (aux, _) = load_base(&location.path(base), torn, blank, &mut replay, &mut apply)?;
    }
    for file in &manifest.incr {
        let last = manifest.incr.last() == Some(file);
        cut = load_incr(location, file, last && options.truncate, &mut replay, &mut apply)?;
    }
    let offset = aux.repl_offset.unwrap_or(0).saturating_add(replay.stream_bytes());
    Ok(Some(ReplayedAof {
        offset,
        replid: replay.history(offset),
        write_epoch: replay.write_epoch().or(aux.write_epoch).unwrap_or_default(),
        commands: replay.commands(),
        checksum: replay.checksum(),
        manifest,
        aux,
        cut,
    }))
}

/// Loads a single-file AOF, as written before Redis 7.0. Returns the command count and any truncated tail, or
/// `None` if there is no file.
///
/// # Errors
/// Fails if the file is invalid, except for a torn tail.
pub fn load_single_file(
    path: &Path,
    options: LoadOptions,
    mut apply: impl FnMut(LoadStep<'_>) -> Result<(), String>,
) -> Result<Option<(u64, Option<CutTail>)>, LoadError> {
    match std::fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(LoadError::Io { path: path.to_path_buf(), source }),
        Ok(found) if found.len() == 0 => return Ok(None),
        Ok(_) => {}
    }
    let mut replay = Replay::default();
    let (_, cut) = load_base(path, options, &Blank::default(), &mut replay, &mut apply)?;
    Ok(Some((replay.commands(), cut)))
}

/// Reads the manifest. Returns `None` if there is neither a manifest nor data.
pub(super) fn read_manifest(location: &AofLocation) -> Result<Option<Manifest>, LoadError> {
    let path = location.manifest_path();
    match std::fs::read(&path) {
        Ok(text) => match Manifest::parse(&text) {
            Ok(manifest) => Ok(Some(manifest)),
            Err(source) => Err(LoadError::Manifest { path, source }),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => no_manifest(location, path),
        Err(source) => Err(LoadError::Io { path, source }),
    }
}

/// Distinguishes a lost manifest from an interrupted AOF creation.
///
/// A new AOF starts as an empty incr file without a manifest. If it is enabled at runtime, the incr file
/// receives data before the first base is complete. So the manifest must have been lost if there is both a
/// base and incr data, or any base other than the first.
fn no_manifest(location: &AofLocation, path: PathBuf) -> Result<Option<Manifest>, LoadError> {
    let strays = match location.strays(&Manifest::default()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(LoadError::Io { path: location.dir().to_path_buf(), source }),
        Ok(strays) => strays,
    };
    let holds_data = |stray: &PathBuf| {
        let incr = stray.extension().is_some_and(|extension| extension == "aof");
        incr && std::fs::metadata(stray).is_ok_and(|found| found.len() > 0)
    };
    let is_base = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        location.is_part(&name) && !name.ends_with(".incr.aof")
    };
    if !strays.iter().any(is_base) {
        return Ok(None);
    }
    let first_base = location.path(&location.base(1));
    let later_base = || strays.iter().find(|stray| is_base(stray) && **stray != first_base);
    match strays.iter().find(|stray| holds_data(stray)).or_else(later_base).cloned() {
        Some(stray) => Err(LoadError::NoManifest { path, stray }),
        None => Ok(None),
    }
}

fn open(path: &Path) -> Result<File, LoadError> {
    File::open(path).map_err(|source| LoadError::Io { path: path.to_path_buf(), source })
}

/// Whether a base holds commands instead of a snapshot.
fn holds_commands(path: &Path) -> Result<bool, LoadError> {
    let mut first = [0];
    let read = open(path)?.read(&mut first);
    let count = read.map_err(|source| LoadError::Io { path: path.to_path_buf(), source })?;
    Ok(count == 0 && path.extension().is_some_and(|extension| extension == "aof")
        || first == *b"*"
        || first == *b"#")
}

/// Loads a base file, which contains a snapshot, commands, or both. Redis before 7.0 appended commands to an
/// RDB preamble, and such a file becomes the base after an upgrade.
fn load_base(
    path: &Path,
    options: LoadOptions,
    blank: &Blank,
    replay: &mut Replay,
    apply: &mut impl FnMut(LoadStep<'_>) -> Result<(), String>,
) -> Result<(AuxFields, Option<CutTail>), LoadError> {
    let (mut aux, mut end) = (AuxFields::default(), 0);
    if !holds_commands(path)? {
        (aux, end) = load_snapshot(path, options, blank, apply)?;
        select(path, aux.repl_stream_db, apply)?;
    }
    let cut = load_commands(path, end, options.truncate, replay, apply)?;
    Ok((aux, cut))
}

/// Loads a snapshot. Also returns the offset of its end.
fn load_snapshot(
    path: &Path,
    options: LoadOptions,
    blank: &Blank,
    apply: &mut impl FnMut(LoadStep<'_>) -> Result<(), String>,
) -> Result<(AuxFields, u64), LoadError> {
    let empty = blank.keyspace(options.databases, options.tracking);
    let mut read = 0;
    let mut input = Watched::buffered(open(path)?, |bytes| {
        read += bytes as u64;
        apply(LoadStep::Read(bytes))
    });
    let loaded = rdb::load_snapshot(&mut input, empty)
        .map_err(|source| LoadError::Base { path: path.to_path_buf(), source })?;
    warn_of_modules(&loaded.aux);
    let ahead = input.buffer().len() as u64;
    drop(input);
    let aux = loaded.aux.clone();
    apply(LoadStep::Base(Box::new(loaded))).map_err(|why| refused(path, why))?;
    Ok((aux, read - ahead))
}

/// Selects the database that the stream had selected when the base was made.
fn select(
    path: &Path,
    db: Option<u32>,
    apply: &mut impl FnMut(LoadStep<'_>) -> Result<(), String>,
) -> Result<(), LoadError> {
    let number = db.unwrap_or(0).to_string();
    apply(LoadStep::Command(&[b"SELECT", number.as_bytes()])).map_err(|why| refused(path, why))
}

fn refused(path: &Path, why: String) -> LoadError {
    LoadError::Commands { path: path.to_path_buf(), offset: 0, source: ReplayError::Refused(why) }
}

fn load_incr(
    location: &AofLocation,
    file: &ListedFile,
    truncate: bool,
    replay: &mut Replay,
    apply: &mut impl FnMut(LoadStep<'_>) -> Result<(), String>,
) -> Result<Option<CutTail>, LoadError> {
    let path = location.path(file);
    let found = length(&path, &open(&path)?)?;
    if let Some(listed) = file.len.filter(|&listed| listed != found) {
        return Err(LoadError::Length { path, found, listed });
    }
    load_commands(&path, 0, truncate, replay, apply)
}

fn length(path: &Path, file: &File) -> Result<u64, LoadError> {
    let found = file.metadata().map_err(|source| LoadError::Io { path: path.to_path_buf(), source })?;
    Ok(found.len())
}

/// Replays the commands in a file, starting at offset `start`.
fn load_commands(
    path: &Path,
    start: u64,
    truncate: bool,
    replay: &mut Replay,
    apply: &mut impl FnMut(LoadStep<'_>) -> Result<(), String>,
) -> Result<Option<CutTail>, LoadError> {
    let file_error = |source| LoadError::Io { path: path.to_path_buf(), source };
    let mut input = open(path)?;
    let len = length(path, &input)?.saturating_sub(start);
    // If a machine crashes, a file may end with zeros: space that was reserved but never written.
    let zeros = trailing_zeros(&input, start, start + len).map_err(file_error)?;
    input.seek(SeekFrom::Start(start)).map_err(file_error)?;
    let mut input = input.take(len - zeros);
    let failed =
        |offset, source| LoadError::Commands { path: path.to_path_buf(), offset: start + offset, source };
    replay.begin_file();
    let mut buffer = vec![0; 256 * 1024];
    loop {
        let count = match input.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(source) => return Err(file_error(source)),
            Ok(count) => count,
        };
        if count == 0 {
            break;
        }
        apply(LoadStep::Read(count)).map_err(|why| refused(path, why))?;
        replay
            .feed(buffer.get(..count).unwrap_or_default(), &mut |command| apply(LoadStep::Command(command)))
            .map_err(|source| failed(replay.offset(), source))?;
    }
    let (offset, bytes) = (replay.offset(), replay.torn() + zeros);
    if bytes == 0 {
        return Ok(None);
    }
    if replay.is_endless() {
        return Err(failed(offset, ReplayError::Endless));
    }
    if !truncate {
        return Err(failed(offset, ReplayError::Torn));
    }
    let (path, offset) = (path.to_path_buf(), start + offset);
    cut(&path, offset).map_err(file_error)?;
    Ok(Some(CutTail { path, offset, bytes }))
}

/// Counts the trailing zero bytes in the range `first..len` of a file.
fn trailing_zeros(file: &File, first: u64, len: u64) -> io::Result<u64> {
    let mut block = [0; 4096];
    let mut end = len;
    while end > first {
        let start = end.saturating_sub(block.len() as u64).max(first);
        let piece = block.get_mut(..usize::try_from(end - start).unwrap_or(0)).unwrap_or_default();
        file.read_exact_at(piece, start)?;
        if let Some(last) = piece.iter().rposition(|byte| *byte != 0) {
            return Ok(len - start - last as u64 - 1);
        }
        end = start;
    }
    Ok(len - first)
}

fn cut(path: &Path, len: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    file.set_len(len)?;
    file.sync_all()
}
