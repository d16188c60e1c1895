//! Records which AOF owns the directory of tiered values.
//!
//! A node deletes the segments that its AOF does not reference. That is safe only if the AOF is the one for
//! which they were written. Two small files link them:
//!
//! - `values/owner` contains the path of the AOF's manifest, or nothing if no AOF references the segments.
//! - `NAME.manifest.values`, next to the manifest, distinguishes the AOF from another one put in its place.

use std::io;
use std::path::{Path, PathBuf};

use super::{AofLocation, LoadError};
use crate::persist::fs;
use crate::warning;

/// The directory of tiered values, as seen from the configured AOF.
#[derive(Debug)]
pub(crate) struct ValuesDir {
    data_dir: PathBuf,
    manifest: PathBuf,
}

/// Segments exist that may belong to an AOF other than the one that the node loads.
#[derive(Debug, thiserror::Error)]
#[error(
    "{values} contains tiered values of the AOF {owner}, which this node has not loaded; restore that AOF \
     and start with its appenddirname and appendfilename, or move {values} away to start without its data",
    values = values.display(),
    owner = owner.display()
)]
pub(crate) struct ForeignValues {
    values: PathBuf,
    owner: PathBuf,
}

impl From<ForeignValues> for LoadError {
    fn from(error: ForeignValues) -> Self {
        Self::Io { path: error.owner.clone(), source: io::Error::new(io::ErrorKind::NotFound, error) }
    }
}

impl ValuesDir {
    pub(crate) fn of(location: &AofLocation) -> Self {
        Self { data_dir: fs::parent_dir(location.dir()), manifest: location.manifest_path() }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.data_dir.join("values")
    }

    pub(crate) fn segments(&self) -> impl Iterator<Item = PathBuf> + use<> {
        entries(self.path()).filter(|path| has_extension(path, "segment"))
    }

    /// Fails unless the segments belong to the configured AOF, or to none.
    pub(crate) fn check_owner(&self, appendonly: bool) -> Result<(), ForeignValues> {
        if self.segments().next().is_none() {
            return Ok(());
        }
        let owner = match std::fs::read_to_string(self.owner_file()) {
            Ok(owner) if owner.is_empty() || self.is_claimed() => None,
            Ok(owner) => Some(self.data_dir.join(owner)),
            // Earlier releases record no owner.
            Err(_) => self
                .other_manifest()
                .or_else(|| (appendonly && !self.manifest.exists()).then(|| self.manifest.clone())),
        };
        owner.map_or(Ok(()), |owner| Err(ForeignValues { values: self.path(), owner }))
    }

    /// Records that the configured AOF owns the segments. Its manifest must exist.
    pub(crate) fn claim(&self) {
        if !self.is_claimed() {
            let outcome = fs::write_atomically(&self.marker_file(), b"")
                .and_then(|()| fs::write_atomically(&self.owner_file(), self.relative_manifest()));
            self.warn_on_error(outcome);
        }
    }

    /// Records that no AOF references the segments.
    pub(crate) fn release(&self) {
        if !std::fs::metadata(self.owner_file()).is_ok_and(|file| file.len() == 0) {
            // Truncation also works on a full disk.
            self.warn_on_error(std::fs::File::create(self.owner_file()).and_then(|file| file.sync_all()));
        }
    }

    fn is_claimed(&self) -> bool {
        let is_named = std::fs::read(self.owner_file()).is_ok_and(|owner| owner == self.relative_manifest());
        is_named && self.manifest.exists() && self.marker_file().exists()
    }

    fn other_manifest(&self) -> Option<PathBuf> {
        let mut files = entries(self.data_dir.clone()).flat_map(entries);
        files
            .find(|path| has_extension(path, "manifest") && *path != self.manifest && !fs::is_temporary(path))
    }

    fn relative_manifest(&self) -> &[u8] {
        self.manifest.strip_prefix(&self.data_dir).unwrap_or(&self.manifest).as_os_str().as_encoded_bytes()
    }

    fn owner_file(&self) -> PathBuf {
        self.path().join("owner")
    }

    fn marker_file(&self) -> PathBuf {
        self.manifest.with_added_extension("values")
    }

    /// A node must be able to start and serve reads on a full or read-only disk.
    fn warn_on_error(&self, outcome: io::Result<()>) {
        if let Err(error) = outcome {
            warning!("Cannot record the owner of {}: {error}", self.path().display());
        }
    }
}

fn entries(dir: PathBuf) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}
