//! A segment file, `NUMBER-ID.segment`, which consists of a versioned header followed by records.
//!
//! Each record is a CRC-32 followed by the payload. The checksum also covers the segment's random ID and the
//! locator, so data from the wrong location fails verification.

use std::fs::{File, OpenOptions};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use rustix::fs::{Advice, fadvise};

use crate::locator::{Locator, SEGMENTS};
use crate::store::OpenError;

/// The segment header. Its last byte is the format version.
pub(crate) const HEAD: [u8; 8] = *b"KVVALUE1";

#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) number: u32,
    pub(crate) id: u64,
    pub(crate) path: PathBuf,
    /// Unset until the first bytes are written.
    file: OnceLock<File>,
}

impl Segment {
    /// A segment that has no file yet.
    pub(crate) fn new(dir: &Path, number: u32) -> Self {
        let id = fastrand::u64(..);
        Self { number, id, path: dir.join(format!("{number:07}-{id:016x}.segment")), file: OnceLock::new() }
    }

    /// Opens a segment left by a previous process and returns it with its length. Returns `None` if the file
    /// name is not a segment name.
    pub(crate) fn open(path: PathBuf) -> Result<Option<(Self, u64)>, OpenError> {
        let Some((number, id)) = parse_name(&path) else { return Ok(None) };
        let failed = |source| OpenError::Io { path: path.clone(), source };
        let file = File::open(&path).map_err(failed)?;
        let len = file.metadata().map_err(failed)?.len();
        // A corrupt header is harmless, because each record has its own checksum.
        let mut head = [0; HEAD.len()];
        if file.read_exact_at(&mut head, 0).is_ok()
            && let (Some((version @ b'2'..=b'9', magic)), Some((_, ours))) =
                (head.split_last(), HEAD.split_last())
            && magic == ours
        {
            return Err(OpenError::Version { path, version: char::from(*version) });
        }
        Ok(Some((Self { number, id, path, file: without_read_ahead(file).into() }, len)))
    }

    /// Returns the file, creating it if necessary. Only called by the writer thread.
    pub(crate) fn create(&self) -> io::Result<&File> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&self.path)?;
        File::open(self.path.parent().unwrap_or(&self.path))?.sync_all()?;
        Ok(self.file.get_or_init(|| without_read_ahead(file)))
    }

    pub(crate) fn read(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        self.file.get().ok_or(io::ErrorKind::NotFound)?.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    /// Starts readahead for a record. Errors are ignored, because they only make the read slower.
    pub(crate) fn will_read(&self, locator: Locator) {
        if let Some(file) = self.file.get() {
            let _ = fadvise(file, locator.offset.into(), NonZeroU64::new(locator.extent()), Advice::WillNeed);
        }
    }

    pub(crate) fn checksum(&self, locator: Locator, record: &[u8]) -> [u8; 4] {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.id.to_le_bytes());
        hasher.update(&locator.to_bytes());
        hasher.update(record);
        hasher.finalize().to_le_bytes()
    }
}

fn parse_name(path: &Path) -> Option<(u32, u64)> {
    let (number, id) = path.file_name()?.to_str()?.strip_suffix(".segment")?.split_once('-')?;
    Some((number.parse().ok().filter(|number| *number < SEGMENTS)?, u64::from_str_radix(id, 16).ok()?))
}

/// Disables kernel readahead, because neighbouring records are rarely needed. Errors are ignored, because
/// they only make reads slower.
fn without_read_ahead(file: File) -> File {
    let _ = fadvise(&file, 0, None, Advice::Random);
    file
}
