//! Persists the cluster-wide user table in two files: a full copy of the table and a log of subsequent
//! changes.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use kv_protocol::users::Table;
use serde::{Deserialize, Serialize};

use super::checksum;
use super::fs::NewFile;

/// Name of the file in the node's directory.
pub const USERS_FILE: &str = "users.json";

/// Name of the change log. Each entry is a single-user table in the same format as [`USERS_FILE`].
const LOG_FILE: &str = "users.log";

/// Precedes each log entry, so that a partially written entry cannot corrupt the others. This byte never
/// occurs in JSON.
const SEPARATOR: u8 = 0x1e;

/// File format version. A node rejects files with a newer version.
const VERSION: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Stored<T> {
    version: u32,
    table: T,
}

/// Reads the table. An unreadable file is renamed so that it is not overwritten, and the operator then
/// restores the table from the other nodes.
pub fn read(dir: &Path) -> Table {
    let mut table = read_whole(dir);
    let path = dir.join(LOG_FILE);
    match std::fs::read(&path) {
        Ok(log) => {
            let changes = log.split(|byte| *byte == SEPARATOR).filter_map(|change| parse(change).ok());
            changes.for_each(|change| table.merge(change));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            crate::warning!("Cannot read the latest user changes from {}: {error}", path.display())
        }
    }
    table
}

/// Whether any changes exist only in the log.
pub(crate) fn has_log(dir: &Path) -> bool {
    dir.join(LOG_FILE).exists()
}

/// Appends changes to the log without syncing.
pub(crate) fn append(dir: &Path, changes: &Table) -> io::Result<()> {
    let mut log = OpenOptions::new().append(true).create(true).mode(0o600).open(dir.join(LOG_FILE))?;
    log.write_all(&[&[SEPARATOR], sealed(changes)?.as_bytes()].concat())
}

fn sealed(table: &Table) -> io::Result<String> {
    Ok(checksum::seal(&serde_json::to_string(&Stored { version: VERSION, table })?))
}

fn read_whole(dir: &Path) -> Table {
    let path = dir.join(USERS_FILE);
    let found = match std::fs::read(&path) {
        Ok(bytes) => parse(&bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Table::default(),
        Err(error) => Err(error),
    };
    found.unwrap_or_else(|error| {
        let aside = path.with_extension("json.unreadable");
        let outcome = match std::fs::rename(&path, &aside) {
            Ok(()) => format!("was renamed to {}", aside.display()),
            Err(error) => format!("cannot be renamed to {} and may be overwritten: {error}", aside.display()),
        };
        crate::warning!("Cannot load ACL users from {}: {error}. The file {outcome}", path.display());
        Table::default()
    })
}

fn parse(bytes: &[u8]) -> io::Result<Table> {
    let invalid = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
    let text = checksum::open(bytes).ok_or_else(|| invalid("the checksum does not match the contents"))?;
    // Errors must not quote the contents, which include password hashes.
    let stored: Stored<serde_json::Value> =
        serde_json::from_slice(text).map_err(|_| invalid("the file is not an ACL user file"))?;
    if stored.version > VERSION {
        return Err(invalid("the file was written by a later release"));
    }
    serde_json::from_value(stored.table).map_err(|_| invalid("the file does not contain a valid user table"))
}

/// Writes the table and removes the log. No fsync is needed, because the other nodes also have a copy.
///
/// # Errors
/// Fails if the file cannot be written, in which case it is left unchanged.
pub fn write(dir: &Path, table: &Table) -> io::Result<()> {
    let path: PathBuf = dir.join(USERS_FILE);
    let mut file = NewFile::secret(&path)?;
    file.write(sealed(table)?.as_bytes())?;
    file.publish()?;
    // A leftover log is harmless, because nothing in it is newer than the table.
    let _ = std::fs::remove_file(dir.join(LOG_FILE));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_completes_the_file_though_a_change_was_written_in_part() {
        let (dir, mut table) = (tempfile::tempdir().unwrap(), Table::default());
        let (dir, log) = (dir.path(), dir.path().join(LOG_FILE));
        table.change("old", Some("on".into()), 1).unwrap();
        write(dir, &table).unwrap();
        for (name, rules) in [("new", Some("off")), ("old", None), ("new", Some("on"))] {
            table.change(name, rules.map(str::to_owned), 1).unwrap();
            append(dir, &table.only(name)).unwrap();
            assert_eq!(read(dir), table);
            let whole = std::fs::read(&log).unwrap();
            std::fs::write(&log, [&whole, &whole[..30]].concat()).unwrap();
        }
        write(dir, &table).unwrap();
        assert!(!has_log(dir) && read(dir) == table);
    }

    #[test]
    fn what_was_written_is_read_and_a_damaged_file_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path()), Table::default());
        let mut table = Table::default();
        table.change("app", Some("on +get".into()), 1).unwrap();
        write(dir.path(), &table).unwrap();
        assert_eq!(read(dir.path()), table);

        let path = dir.path().join(USERS_FILE);
        let text = std::fs::read_to_string(&path).unwrap();
        let later = checksum::seal(r#"{"version":2,"table":{"users":{}}}"#);
        for damaged in [&text[..text.len() - 1], &text.replace("+get", "+set"), &later, "{}", ""] {
            std::fs::write(&path, damaged).unwrap();
            assert_eq!(read(dir.path()), Table::default(), "{damaged}");
            assert!(!path.exists());
            assert_eq!(std::fs::read_to_string(path.with_extension("json.unreadable")).unwrap(), damaged);
        }
    }
}
