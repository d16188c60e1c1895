//! Quarantine directory for corrupt files. It holds the files from a single startup, and only if there is
//! enough free disk space.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::fs;

/// Name of the quarantine directory within the data directory.
const FOLDER: &str = "damaged";

/// Files are kept only if the free space is at least this multiple of their size, because a fresh copy of the
/// data and its rewrite also need space.
const ROOM: u64 = 4;

/// Quarantined files older than this are deleted at startup.
const KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);

/// Quarantines the given files and directories in order, skipping any that do not exist. Returns the
/// quarantine directory, or `None` if they were deleted for lack of space.
pub(crate) fn set_aside(dir: &Path, paths: &[PathBuf]) -> io::Result<Option<PathBuf>> {
    let folder = dir.join(FOLDER);
    unless_missing(std::fs::remove_dir_all(&folder))?;
    let disk = rustix::fs::statvfs(dir)?;
    move_to(folder, paths, disk.f_bavail.saturating_mul(disk.f_frsize))
}

fn move_to(folder: PathBuf, paths: &[PathBuf], free_bytes: u64) -> io::Result<Option<PathBuf>> {
    std::fs::create_dir(&folder)?;
    for path in paths {
        unless_missing(std::fs::rename(path, folder.join(path.file_name().unwrap_or_default())))?;
    }
    fs::sync_dir(&fs::parent_dir(&folder))?;
    if size(&folder).saturating_mul(ROOM) <= free_bytes {
        return Ok(Some(folder));
    }
    std::fs::remove_dir_all(&folder).map(|()| None)
}

/// Deletes expired quarantined files. On failure, the next startup tries again.
pub(crate) fn expire(dir: &Path) {
    let folder = dir.join(FOLDER);
    let age = std::fs::metadata(&folder).ok().and_then(|found| found.modified().ok()?.elapsed().ok());
    if age.is_some_and(|age| age >= KEPT_FOR) {
        let _ = std::fs::remove_dir_all(folder);
    }
}

fn size(folder: &Path) -> u64 {
    let of = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => size(&entry.path()),
        found => found.map_or(0, |found| found.len()),
    };
    std::fs::read_dir(folder).into_iter().flatten().flatten().map(of).sum()
}

fn unless_missing(outcome: io::Result<()>) -> io::Result<()> {
    outcome.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(dir: &Path, name: &str) -> Vec<PathBuf> {
        std::fs::create_dir(dir.join("log")).unwrap();
        std::fs::write(dir.join("log").join(name), [0; 100]).unwrap();
        vec![dir.join("missing"), dir.join("log")]
    }

    #[test]
    fn only_the_last_files_are_kept_and_only_for_a_while() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        set_aside(dir, &write(dir, "first")).unwrap();
        let folder = set_aside(dir, &write(dir, "second")).unwrap().unwrap();
        expire(dir);
        assert!(folder.join("log/second").exists() && !folder.join("log/first").exists());
        std::fs::File::open(&folder).unwrap().set_modified(std::time::SystemTime::now() - KEPT_FOR).unwrap();
        expire(dir);
        assert!(!folder.exists());
    }

    #[test]
    fn files_that_would_crowd_out_the_copy_are_deleted() {
        for (free_bytes, is_kept) in [(400, true), (399, false)] {
            let dir = tempfile::tempdir().unwrap();
            let (paths, folder) = (write(dir.path(), "a"), dir.path().join(FOLDER));
            assert_eq!(move_to(folder.clone(), &paths, free_bytes).unwrap().is_some(), is_kept);
            assert_eq!((folder.exists(), dir.path().join("log").exists()), (is_kept, false));
        }
    }
}
