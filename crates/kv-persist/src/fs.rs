//! Atomic file writes: a file appears either complete or not at all.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// How many temporary files this process has created.
static CREATED: AtomicU64 = AtomicU64::new(0);

/// Syncs a directory's entries. Without this, a rename or a new file may not survive a power failure.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Returns the directory that contains `path`.
pub fn parent_dir(path: &Path) -> PathBuf {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir.to_path_buf(),
        _ => PathBuf::from("."),
    }
}

/// A temporary file that [`NewFile::commit`] renames into place. It is removed if dropped before then.
#[derive(Debug)]
pub struct NewFile {
    file: File,
    temp: PathBuf,
    target: PathBuf,
    committed: bool,
}

impl NewFile {
    /// Creates a temporary file next to `target`. Its name is unique, because another thread may still be removing an
    /// earlier file for the same target.
    pub fn create(target: &Path) -> io::Result<Self> {
        Self::with_mode(target, 0o666)
    }

    /// Like [`NewFile::create`], but only the node's user can read the file.
    pub fn secret(target: &Path) -> io::Result<Self> {
        Self::with_mode(target, 0o600)
    }

    fn with_mode(target: &Path, mode: u32) -> io::Result<Self> {
        let name = target
            .file_name()
            .ok_or_else(|| {
                io::Error::new(io::ErrorKind::InvalidInput, "the path does not include a file name")
            })?
            .to_string_lossy();
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let temp = parent_dir(target).join(format!("temp-{}-{number}-{name}", std::process::id()));
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(mode).open(&temp)?;
        Ok(Self { file, temp, target: target.to_path_buf(), committed: false })
    }

    /// Creates an unlinked file in the same directory as `target`. The file disappears when closed.
    pub fn nameless(target: &Path) -> io::Result<Self> {
        let mut file = Self::create(target)?;
        std::fs::remove_file(&file.temp)?;
        file.committed = true;
        Ok(file)
    }

    pub fn handle(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    /// Appends bytes.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)
    }

    /// Makes everything written so far durable.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    /// Renames the file into place without syncing. After a power failure, it may be missing or the old file
    /// may reappear.
    pub fn publish(mut self) -> io::Result<()> {
        std::fs::rename(&self.temp, &self.target)?;
        self.committed = true;
        Ok(())
    }

    /// Syncs the file, renames it into place and syncs the directory.
    pub fn commit(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        std::fs::rename(&self.temp, &self.target)?;
        self.committed = true;
        sync_dir(&parent_dir(&self.target))
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.committed {
            // The name begins with "temp", so a file that cannot be removed does no harm.
            let _ = std::fs::remove_file(&self.temp);
        }
    }
}

/// Removes temporary files left behind by earlier processes. `mine` receives the target's name and must
/// accept only targets that this process owns exclusively.
pub fn remove_abandoned(dir: &Path, mine: impl Fn(&str) -> bool) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if target_of(&entry.file_name().to_string_lossy()).is_some_and(&mine) {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Whether `path` is an uncommitted [`NewFile`].
pub fn is_temporary(path: &Path) -> bool {
    path.file_name().is_some_and(|name| target_of(&name.to_string_lossy()).is_some())
}

/// Extracts the target's name from a temporary file name. Returns `None` for any other name.
pub(crate) fn target_of(name: &str) -> Option<&str> {
    let mut parts = name.strip_prefix("temp-")?.splitn(3, '-');
    parts.next()?.parse::<u64>().ok()?;
    parts.next()?.parse::<u64>().ok()?;
    parts.next()
}

/// Replaces the content of a file atomically.
pub fn write_atomically(target: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = NewFile::create(target)?;
    file.write(content)?;
    file.commit()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_appears_whole_and_an_abandoned_one_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        write_atomically(&path, b"one").unwrap();
        let mut abandoned = NewFile::create(&path).unwrap();
        abandoned.write(b"tw").unwrap();
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
        drop(abandoned);
        assert_eq!(std::fs::read(&path).unwrap(), b"one");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn what_a_crash_left_is_removed_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["temp-12-0-dump.rdb", "temp-1.rdb", "temp-file-0-mine", "dump.rdb"] {
            std::fs::write(dir.path().join(name), "x").unwrap();
        }
        remove_abandoned(dir.path(), |_| true).unwrap();
        assert!(!dir.path().join("temp-12-0-dump.rdb").exists());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 3);
    }
}
