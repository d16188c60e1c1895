//! Records which AOF owns the directory of tiered values.
//!
//! A node deletes the segments that its AOF does not reference. That is safe only if the AOF is the one for
//! which they were written. Two small files link them:
//!
//! - `values/owner` identifies the AOF (see [`Owner`]). It is empty if no AOF references the segments.
//! - `NAME.manifest.values`, next to the manifest, contains the owner's ID.

use std::io;
use std::path::{Path, PathBuf};

use kv_runtime::warning;
use serde::{Deserialize, Serialize};

use crate::aof::{AofLocation, LoadError, Manifest};
use crate::fs;

/// The directory of tiered values, as seen from the configured AOF.
#[derive(Debug)]
pub struct ValuesDir {
    data_dir: PathBuf,
    manifest: PathBuf,
}

/// The contents of `values/owner`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Owner {
    /// The path of the AOF's manifest, relative to the data directory.
    manifest: PathBuf,
    /// A random ID that distinguishes the AOF from that of another node.
    id: String,
    /// The sequence number of the latest base, which distinguishes the AOF from an older copy of itself.
    base: u64,
}

/// Segments exist that may belong to an AOF other than the one that the node loads.
#[derive(Debug, thiserror::Error)]
#[error(
    "{values} contains tiered values of the AOF {owner}, which this node has not loaded; restore the \
     latest version of that AOF and start with its appenddirname and appendfilename, or move {values} \
     elsewhere to start without its data",
    values = values.display(),
    owner = owner.display()
)]
pub struct ForeignValues {
    values: PathBuf,
    owner: PathBuf,
    /// If false, the configured AOF can still prove that it owns the segments by referencing any of them.
    pub is_certain: bool,
}

impl From<ForeignValues> for LoadError {
    fn from(error: ForeignValues) -> Self {
        Self::Io { path: error.owner.clone(), source: io::Error::new(io::ErrorKind::NotFound, error) }
    }
}

impl ValuesDir {
    pub fn of(location: &AofLocation) -> Self {
        Self { data_dir: fs::parent_dir(location.dir()), manifest: location.manifest_path() }
    }

    pub fn path(&self) -> PathBuf {
        self.data_dir.join("values")
    }

    pub fn segments(&self) -> impl Iterator<Item = PathBuf> + use<> {
        entries(self.path()).filter(|path| has_extension(path, "segment"))
    }

    /// Fails unless the segments belong to the configured AOF, or to none.
    pub fn check_owner(&self, appendonly: bool) -> Result<(), ForeignValues> {
        if self.segments().next().is_none() || self.is_released() {
            return Ok(());
        }
        let foreign = |owner, is_certain| Err(ForeignValues { values: self.path(), owner, is_certain });
        let base = base_number(&self.manifest);
        let Some(owner) = self.owner() else {
            // Earlier releases record no owner.
            return match self.newest_other_manifest() {
                Some(other) => {
                    let is_newer = base_number(&other) > base;
                    foreign(other, is_newer)
                }
                None if appendonly && !self.manifest.exists() => foreign(self.manifest.clone(), true),
                None => Ok(()),
            };
        };
        let recorded = self.data_dir.join(&owner.manifest);
        let is_elsewhere = recorded != self.manifest
            && recorded.exists()
            && read_marker(&recorded).as_ref() == Some(&owner.id);
        if is_elsewhere || !self.manifest.exists() {
            return foreign(recorded, true);
        }
        match read_marker(&self.manifest) {
            // An unreadable manifest is reported when the AOF is loaded.
            Some(id) if id == owner.id && base.is_none_or(|base| base >= owner.base) => Ok(()),
            marker => foreign(recorded, marker.is_some()),
        }
    }

    /// Records that the configured AOF, with its current base, owns the segments.
    pub fn claim(&self) {
        self.warn_on_error(self.write_owner());
    }

    fn write_owner(&self) -> io::Result<()> {
        let Some(base) = base_number(&self.manifest) else { return Ok(()) };
        let recorded = self.owner();
        // An existing ID is kept, so the two files still agree after a crash between the writes.
        let id =
            recorded.as_ref().map_or_else(|| format!("{:016x}", fastrand::u64(..)), |owner| owner.id.clone());
        if read_marker(&self.manifest).as_ref() != Some(&id) {
            fs::write_atomically(&marker_file(&self.manifest), id.as_bytes())?;
        }
        let manifest = self.manifest.strip_prefix(&self.data_dir).unwrap_or(&self.manifest).to_owned();
        let owner = Owner { manifest, id, base };
        if recorded.as_ref() != Some(&owner) {
            fs::write_atomically(&self.owner_file(), &serde_json::to_vec(&owner)?)?;
        }
        Ok(())
    }

    /// Records that no AOF references the segments.
    pub fn release(&self) {
        if !self.is_released() {
            // Truncation also works on a full disk.
            self.warn_on_error(std::fs::File::create(self.owner_file()).and_then(|file| file.sync_all()));
        }
    }

    fn is_released(&self) -> bool {
        std::fs::metadata(self.owner_file()).is_ok_and(|file| file.len() == 0)
    }

    fn owner(&self) -> Option<Owner> {
        serde_json::from_slice(&std::fs::read(self.owner_file()).ok()?).ok()
    }

    fn newest_other_manifest(&self) -> Option<PathBuf> {
        entries(self.data_dir.clone())
            .flat_map(entries)
            .filter(|path| {
                has_extension(path, "manifest") && *path != self.manifest && !fs::is_temporary(path)
            })
            .max_by_key(|path| base_number(path))
    }

    fn owner_file(&self) -> PathBuf {
        self.path().join("owner")
    }

    /// A node must be able to start and serve reads on a full or read-only disk.
    fn warn_on_error(&self, outcome: io::Result<()>) {
        if let Err(error) = outcome {
            warning!("Cannot record the owner of {}: {error}", self.path().display());
        }
    }
}

fn marker_file(manifest: &Path) -> PathBuf {
    manifest.with_added_extension("values")
}

fn read_marker(manifest: &Path) -> Option<String> {
    std::fs::read_to_string(marker_file(manifest)).ok()
}

/// The sequence number of the base, or 0 if there is no base. `None` if the manifest cannot be read.
fn base_number(manifest: &Path) -> Option<u64> {
    Some(Manifest::parse(&std::fs::read(manifest).ok()?).ok()?.base.map_or(0, |base| base.seq))
}

fn entries(dir: PathBuf) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|found| found == extension)
}
