//! Writes log lines to standard output or a file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The log destination.
#[derive(Debug)]
pub enum Sink {
    /// Standard output.
    Output,
    /// A file opened for appending.
    File {
        /// The configured path.
        path: PathBuf,
        /// The open file, which may since have been renamed.
        file: File,
    },
}

impl Sink {
    /// Opens a file in append mode, so that it can be truncated in place, as logrotate's `copytruncate` does.
    /// An empty path means standard output.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        if path.as_os_str().is_empty() {
            return Ok(Self::Output);
        }
        let file = OpenOptions::new().create(true).append(true).open(path)?;
        Ok(Self::File { path: path.to_owned(), file })
    }

    /// Whether the path still refers to the open file, which logrotate may have renamed.
    fn is_in_place(&self) -> bool {
        let Self::File { path, file } = self else { return true };
        let identity = |meta: io::Result<fs::Metadata>| meta.ok().map(|meta| (meta.dev(), meta.ino()));
        identity(fs::metadata(path)) == identity(file.metadata())
    }

    /// Writes a line, reopening the path if the file was rotated. Falls back to the old file if that fails.
    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if !self.is_in_place()
            && let Self::File { path, .. } = self
            && let Ok(new) = Self::open(path)
        {
            *self = new;
        }
        match self {
            Self::Output => {
                let mut out = io::stdout();
                out.write_all(line)?;
                out.flush()
            }
            Self::File { file, .. } => file.write_all(line),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_moved_away_is_followed_by_a_new_one_and_an_emptied_one_goes_on() {
        let dir = tempfile::tempdir().unwrap();
        let (log, old) = (dir.path().join("log"), dir.path().join("log.1"));
        let mut sink = Sink::open(&log).unwrap();
        sink.write(b"one").unwrap();
        fs::rename(&log, &old).unwrap();
        sink.write(b"two").unwrap();
        assert_eq!((fs::read(&old).unwrap(), fs::read(&log).unwrap()), (b"one".into(), b"two".into()));
        File::options().write(true).open(&log).unwrap().set_len(0).unwrap();
        sink.write(b"three").unwrap();
        assert_eq!(fs::read(&log).unwrap(), b"three");
        fs::remove_dir_all(dir.path()).unwrap();
        sink.write(b"lost").unwrap(); // the directory is gone, so the file cannot be recreated
        fs::create_dir(dir.path()).unwrap();
        sink.write(b"four").unwrap();
        assert_eq!(fs::read(&log).unwrap(), b"four");
    }
}
