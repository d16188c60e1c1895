//! Paths and names of the files that make up an AOF.

use std::io;
use std::path::{Path, PathBuf};

use super::manifest::{ListedFile, Manifest};
use crate::fs;

/// The directory and name of an AOF.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AofLocation {
    dir: PathBuf,
    name: String,
}

impl AofLocation {
    /// For files named `name` (`appendfilename`) in the directory `dir`/`sub` (`dir`, `appenddirname`).
    #[must_use]
    pub fn new(dir: &Path, sub: &str, name: &str) -> Self {
        Self { dir: dir.join(sub), name: name.to_owned() }
    }

    /// The directory that contains the AOF's files.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The path of the single file that servers before Redis 7.0 use.
    #[must_use]
    pub fn single(&self) -> PathBuf {
        fs::parent_dir(&self.dir).join(&self.name)
    }

    /// The path of the manifest.
    #[must_use]
    pub fn manifest_path(&self) -> PathBuf {
        self.dir.join(format!("{}.manifest", self.name))
    }

    pub(super) fn path(&self, file: &ListedFile) -> PathBuf {
        self.dir.join(&file.name)
    }

    pub(super) fn base(&self, seq: u64) -> ListedFile {
        ListedFile { name: format!("{}.{seq}.base.rdb", self.name), seq, len: None }
    }

    pub(super) fn incr(&self, seq: u64) -> ListedFile {
        ListedFile { name: format!("{}.{seq}.incr.aof", self.name), seq, len: None }
    }

    /// Creates the directory if it does not exist.
    pub(super) fn make_dir(&self) -> io::Result<()> {
        std::fs::create_dir_all(&self.dir)?;
        fs::sync_dir(&fs::parent_dir(&self.dir))
    }

    pub(super) fn write_manifest(&self, manifest: &Manifest) -> io::Result<()> {
        fs::write_atomically(&self.manifest_path(), manifest.text().as_bytes())
    }

    /// Files that are named like parts of this AOF, but are not listed as data in the manifest.
    pub(super) fn strays(&self, manifest: &Manifest) -> io::Result<Vec<PathBuf>> {
        let mut strays = Vec::new();
        for entry in std::fs::read_dir(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let ours = self.is_part(&name) || self.is_unfinished(&name);
            if ours && !manifest.needs(&name) {
                strays.push(entry.path());
            }
        }
        Ok(strays)
    }

    /// Whether this is the name of a temporary file of this AOF. Other AOFs may share the directory.
    fn is_unfinished(&self, name: &str) -> bool {
        fs::target_of(name).is_some_and(|target| {
            self.is_part(target)
                || matches!(target.strip_prefix(&self.name), Some(".manifest" | ".manifest.values"))
        })
    }

    /// Renames non-empty AOF files that have no manifest, so that a new AOF does not overwrite them. They may
    /// be leftovers from an interrupted AOF creation, but they may also be the only copy of the data.
    pub(super) fn preserve_orphans(&self) -> io::Result<()> {
        for path in self.strays(&Manifest::default())? {
            if !fs::is_temporary(&path) && std::fs::metadata(&path)?.len() > 0 {
                preserve(&path)?;
            }
        }
        Ok(())
    }

    /// Deletes the files that the loaded manifest does not list. A later base together with a later incr file
    /// means that the manifest may be an outdated copy, so those files are only renamed.
    pub(super) fn remove_strays(&self, manifest: &Manifest) -> io::Result<()> {
        let strays = self.strays(manifest).unwrap_or_default();
        let later = |kind: &str, from: u64| -> Vec<&PathBuf> {
            strays.iter().filter(|path| self.sequence_number(path, kind) >= Some(from)).collect()
        };
        let (bases, incrs) =
            (later(".base.rdb", manifest.next_base_seq()), later(".incr.aof", manifest.next_incr_seq()));
        if !bases.is_empty() && !incrs.is_empty() {
            bases.iter().chain(&incrs).try_for_each(|path| preserve(path))?;
        }
        // Files that cannot be removed now are removed at the next start.
        strays.iter().for_each(|stray| drop(std::fs::remove_file(stray)));
        Ok(())
    }

    fn sequence_number(&self, path: &Path, suffix: &str) -> Option<u64> {
        path.file_name()?
            .to_str()?
            .strip_prefix(&self.name)?
            .strip_prefix('.')?
            .strip_suffix(suffix)?
            .parse()
            .ok()
    }

    /// Whether this is the name of a base or an incr file.
    pub(super) fn is_part(&self, name: &str) -> bool {
        let rest = name.strip_prefix(&self.name).and_then(|rest| rest.strip_prefix('.'));
        let Some((seq, kind)) = rest.and_then(|rest| rest.split_once('.')) else { return false };
        seq.bytes().all(|byte| byte.is_ascii_digit()) && matches!(kind, "base.rdb" | "base.aof" | "incr.aof")
    }
}

/// Gives an AOF part a name that is never overwritten or cleaned up.
fn preserve(path: &Path) -> io::Result<()> {
    let renamed = path.with_added_extension(format!("orphaned-{:08x}", fastrand::u32(..)));
    std::fs::rename(path, &renamed)?;
    kv_runtime::warning!(
        "{} is not listed in any manifest, so it was not loaded and has been renamed to {}",
        path.display(),
        renamed.display()
    );
    Ok(())
}
