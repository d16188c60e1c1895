//! A small, frequently updated file that must never be lost. It contains two checksummed copies, which are
//! overwritten in place.
//!
//! Replacing a file takes several syncs, for the contents, the name and the directory. Overwriting one of two
//! copies takes a single sync and no additional disk space. Once the first copy is durable, the second is
//! overwritten too, without a sync.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::{checksum, fs};

/// Minimum space reserved for each copy, in bytes.
const ROOM: usize = 8 * 1024;

/// Terminator of a copy. Any bytes after it are left over from earlier, longer contents.
const END: u8 = 0;

/// An open file with two copies.
#[derive(Debug)]
pub(crate) struct TwinFile {
    path: PathBuf,
    /// `None` if the file must be recreated.
    file: Option<File>,
    /// Space reserved for each copy, in bytes.
    room: usize,
    /// Sequence number of the last write.
    version: u64,
    /// The copy (0 or 1) that the next write overwrites first: the one that may not be durable yet.
    next: usize,
}

impl TwinFile {
    /// Creates the file with the given text, replacing any existing file. Fails on an I/O error.
    pub(crate) fn create(path: &Path, text: &str) -> io::Result<Self> {
        let mut twin = Self { path: path.to_path_buf(), file: None, room: ROOM, version: 0, next: 0 };
        twin.remake(text)?;
        Ok(twin)
    }

    /// Opens a file and returns the most recently written text. A file that is not in the two-copy format is
    /// read as a single copy. Fails if the file cannot be read, or with [`io::ErrorKind::InvalidData`] if no
    /// copy is intact.
    pub(crate) fn open(path: &Path) -> io::Result<(Self, Vec<u8>)> {
        let bytes = std::fs::read(path)?;
        let room = bytes.len() / 2;
        let (first, second) = bytes.split_at_checked(room).unwrap_or_default();
        let copies = [first, second].map(read_copy);
        let newest = copies.into_iter().enumerate().filter_map(|(at, copy)| Some((copy?, at))).max();
        let Some(((version, text), at)) = newest else {
            let alone = (!bytes.contains(&END)).then(|| checksum::open(&bytes)).flatten();
            let text = alone.ok_or_else(|| {
                io::Error::new(io::ErrorKind::InvalidData, "the checksum does not match the contents")
            })?;
            let twin = Self { path: path.to_path_buf(), file: None, room: ROOM, version: 0, next: 0 };
            return Ok((twin, text.to_vec()));
        };
        let file = OpenOptions::new().write(true).open(path)?;
        // A process that was killed may have written this text without a sync.
        file.sync_data()?;
        let twin = Self { path: path.to_path_buf(), file: Some(file), room, version, next: 1 - at };
        Ok((twin, text.to_vec()))
    }

    /// Replaces the text and returns once it is durable. After an I/O error, the file contains either the old
    /// or the new text.
    pub(crate) fn write(&mut self, text: &str) -> io::Result<()> {
        let copy = copy_of(self.version + 1, text);
        // If the directory was deleted, the open file still accepts writes, but nobody could read them.
        let there = self.file.as_ref().filter(|file| file.metadata().is_ok_and(|found| found.nlink() > 0));
        let Some(file) = there.filter(|_| copy.len() <= self.room) else { return self.remake(text) };
        let place = |which: usize| (which * self.room) as u64;
        file.write_all_at(&copy, place(self.next))?;
        file.sync_data()?;
        let other = 1 - self.next;
        // The text is already durable, even if this write fails.
        let _ = file.write_all_at(&copy, place(other));
        (self.version, self.next) = (self.version + 1, other);
        Ok(())
    }

    fn remake(&mut self, text: &str) -> io::Result<()> {
        let copy = copy_of(self.version + 1, text);
        let room = ROOM.max(copy.len().next_power_of_two() * 2);
        let mut bytes = vec![END; room * 2];
        for half in bytes.chunks_exact_mut(room) {
            half.iter_mut().zip(&copy).for_each(|(byte, new)| *byte = *new);
        }
        fs::write_atomically(&self.path, &bytes)?;
        self.file = Some(OpenOptions::new().write(true).open(&self.path)?);
        (self.room, self.version, self.next) = (room, self.version + 1, 0);
        Ok(())
    }
}

fn copy_of(version: u64, text: &str) -> Vec<u8> {
    let mut copy = checksum::seal(&format!("{version}\n{text}")).into_bytes();
    copy.push(END);
    copy
}

/// The version and the text of a copy, if the copy is intact.
fn read_copy(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (sealed, _) = bytes.split_at_checked(memchr::memchr(END, bytes)?)?;
    let content = checksum::open(sealed).filter(|content| content.len() < sealed.len())?;
    let (number, text) = content.split_at_checked(memchr::memchr(b'\n', content)?)?;
    Some((std::str::from_utf8(number).ok()?.parse().ok()?, text.get(1..)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(path: &Path) -> Option<String> {
        TwinFile::open(path).ok().map(|(_, text)| String::from_utf8(text).unwrap())
    }

    #[test]
    fn the_last_text_is_read_back_in_place_and_after_it_grew() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let mut twin = TwinFile::create(&path, "first").unwrap();
        let inode = std::fs::metadata(&path).unwrap().ino();
        for text in ["a longer one", "b", ""] {
            twin.write(text).unwrap();
            assert_eq!(read(&path).as_deref(), Some(text));
        }
        assert_eq!(std::fs::metadata(&path).unwrap().ino(), inode, "it is the same file");
        let long = "x".repeat(3 * ROOM);
        twin.write(&long).unwrap();
        assert_eq!(read(&path), Some(long));
        let (mut again, _) = TwinFile::open(&path).unwrap();
        again.write("short").unwrap();
        assert_eq!(read(&path).as_deref(), Some("short"));
    }

    /// After a crash during a write, the file contains the old text or the new one.
    #[test]
    fn a_torn_write_leaves_the_old_text() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let mut twin = TwinFile::create(&path, "0").unwrap();
        for n in 1..40 {
            let (old, new) = ((n - 1).to_string(), n.to_string());
            let (first, before) = (twin.next, std::fs::read(&path).unwrap());
            twin.write(&new).unwrap();
            let copy = copy_of(twin.version, &new);
            for cut in 0..=copy.len() {
                let mut torn = before.clone();
                torn[first * twin.room..][..cut].copy_from_slice(&copy[..cut]);
                // The other copy is intact.
                std::fs::write(dir.path().join("torn"), &torn).unwrap();
                let found = read(&dir.path().join("torn"));
                assert!(found.as_ref() == Some(&old) || found.as_ref() == Some(&new), "{n} {cut}: {found:?}");
            }
        }
    }

    #[test]
    fn one_damaged_copy_is_no_loss_and_two_are_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        TwinFile::create(&path, "first").unwrap().write("second").unwrap();
        let good = std::fs::read(&path).unwrap();
        let length = copy_of(2, "second").len();
        for at in 0..length {
            let mut bytes = good.clone();
            bytes[at] ^= 1;
            std::fs::write(&path, &bytes).unwrap();
            assert_eq!(read(&path).as_deref(), Some("second"), "byte {at}");
            bytes[good.len() / 2 + length / 2] ^= 1;
            std::fs::write(&path, &bytes).unwrap();
            assert_eq!(read(&path), None, "byte {at} and one of the other copy");
        }
    }

    #[test]
    fn a_plain_file_is_taken_over_and_a_deleted_one_made_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        std::fs::write(&path, "plain").unwrap();
        let (mut twin, text) = TwinFile::open(&path).unwrap();
        assert_eq!(text, b"plain");
        twin.write("new").unwrap();
        std::fs::remove_file(&path).unwrap();
        twin.write("newer").unwrap();
        assert_eq!(read(&path).as_deref(), Some("newer"));
    }
}
