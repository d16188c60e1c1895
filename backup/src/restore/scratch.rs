//! The disk space and memory that a restore works in.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::budget::Budget;
use crate::envelope::LEVEL;
use crate::error::{Error, Result};

/// The variable with the container's `ephemeral-storage` limit in bytes, which the file system does not reveal.
pub(crate) const LIMIT_VARIABLE: &str = "KV_SCRATCH_LIMIT";

/// The limit that the operator observes on the pod. The variable is missing if admission has injected the limit.
static OBSERVED_LIMIT: AtomicU64 = AtomicU64::new(u64::MAX);

/// Buffers and compression windows are small, because dozens of files are written at a time.
const BUFFER: usize = 32 * 1024;
const WINDOW_LOG: u32 = 16;

#[derive(Clone)]
pub(crate) struct Scratch {
    pub dir: PathBuf,
    pub budget: Budget,
    /// Several shards are staged together only while they fit in this many bytes, which saves reading the archive
    /// again. One shard is staged regardless of its size.
    pub staging_bytes: u64,
    owner: Option<Weak<()>>,
}

pub(crate) fn set_observed_limit(bytes: Option<u64>) {
    OBSERVED_LIMIT.store(bytes.unwrap_or(u64::MAX), Ordering::Relaxed);
}

pub(crate) fn limit() -> u64 {
    let given = std::env::var(LIMIT_VARIABLE).ok().and_then(|text| text.parse().ok());
    given.unwrap_or(u64::MAX).min(OBSERVED_LIMIT.load(Ordering::Relaxed))
}

/// How many bytes can be added to `dir`.
fn available(dir: &Path) -> u64 {
    rustix::fs::statvfs(dir).map_or(0, |found| found.f_bavail.saturating_mul(found.f_frsize)).min(limit())
}

/// How many bytes `dir` could hold if its file system were empty.
pub(crate) fn capacity(dir: &Path) -> u64 {
    rustix::fs::statvfs(dir)
        .map_or(u64::MAX, |found| found.f_blocks.saturating_mul(found.f_frsize))
        .min(limit())
}

/// Keeps a job that shares the archiver's pod from using so much disk space that the pod is evicted.
pub(crate) struct Quota<'a> {
    dir: &'a Path,
    /// The space that was available at the start.
    available: u64,
}

impl<'a> Quota<'a> {
    /// `dir` must be an empty subdirectory of the scratch directory.
    pub(crate) fn new(dir: &'a Path) -> Self {
        Self { dir, available: available(dir) }
    }

    pub(crate) fn check(&self) -> Result<()> {
        // Only the file system's free space reflects unlinked files, and other jobs that run at the same time.
        let needed = bytes_in(self.dir).max(self.available.saturating_sub(available(self.dir)));
        let capacity = self.available / 8 * 7;
        // The container's limit applies to all jobs together.
        let of_all = self.dir.parent().filter(|_| limit() < u64::MAX).map_or(0, bytes_in);
        let mut both = [(needed, capacity), (of_all, limit() / 8 * 7)].into_iter();
        both.find(|(needed, capacity)| needed > capacity)
            .map_or(Ok(()), |(needed, capacity)| Err(Error::ScratchTooSmall { needed, capacity }))
    }

    /// Returns once the quota is exceeded.
    pub(crate) async fn exceeded(&self) -> Error {
        loop {
            match self.check() {
                Ok(()) => tokio::time::sleep(Duration::from_millis(20)).await,
                Err(error) => return error,
            }
        }
    }
}

/// The size of the files in a directory and its subdirectories.
fn bytes_in(dir: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() { bytes_in(&entry.path()) } else { metadata.len() })
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().filter_map(size).sum()
}

impl Scratch {
    pub(crate) fn new(dir: &Path, budget: Budget) -> Self {
        Self { dir: dir.to_owned(), budget, staging_bytes: available(dir) / 4, owner: None }
    }

    /// Returns a copy for work on another thread, which is cancelled when `owner` is dropped.
    pub(super) fn owned_by(&self, owner: &Arc<()>) -> Self {
        Self { owner: Some(Arc::downgrade(owner)), ..self.clone() }
    }

    /// Fails if the work was cancelled.
    pub(super) fn check_cancelled(&self) -> Result<()> {
        match self.owner.as_ref().is_some_and(|owner| owner.strong_count() == 0) {
            true => Err(self.failed(io::Error::other("the restore was cancelled"))),
            false => Ok(()),
        }
    }

    pub(super) fn failed(&self, error: io::Error) -> Error {
        Error::file(&self.dir)(error)
    }

    /// Creates a compressed file that is deleted on drop.
    pub(super) fn create(&self) -> Result<ScratchWriter> {
        let create = || {
            let mut encoder = zstd::Encoder::new(tempfile::tempfile_in(&self.dir)?, LEVEL)?;
            encoder.window_log(WINDOW_LOG)?;
            encoder.include_checksum(true)?;
            Ok(BufWriter::with_capacity(BUFFER, encoder))
        };
        Ok(ScratchWriter { output: create().map_err(Error::file(&self.dir))?, scratch: self.clone() })
    }
}

pub(super) struct ScratchWriter {
    output: BufWriter<zstd::Encoder<'static, File>>,
    scratch: Scratch,
}

impl ScratchWriter {
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.output.write_all(bytes).map_err(Error::file(&self.scratch.dir))
    }

    pub(super) fn finish(self) -> Result<ScratchFile> {
        let file = self.output.into_inner().map_err(io::Error::from).and_then(zstd::Encoder::finish);
        Ok(ScratchFile { file: file.map_err(Error::file(&self.scratch.dir))?, scratch: self.scratch })
    }
}

pub(super) struct ScratchFile {
    file: File,
    pub scratch: Scratch,
}

impl ScratchFile {
    /// Reads the file from the beginning. Readers share their position, so only the newest one may be used.
    pub(super) fn reader(&self) -> Result<impl BufRead + use<>> {
        let decoder = (&self.file).rewind().and_then(|()| zstd::Decoder::new(self.file.try_clone()?));
        Ok(BufReader::with_capacity(BUFFER, decoder.map_err(Error::file(&self.scratch.dir))?))
    }

    /// Like [`Self::reader`], but the file is deleted when the reader is dropped.
    pub(super) fn into_reader(self) -> Result<impl BufRead> {
        self.reader()
    }
}
