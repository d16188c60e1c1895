//! Persists the cluster-wide directives that clients have set.

use std::io;
use std::path::Path;

use kv_types::directive::SharedDirectives;

use super::checksum;
use super::fs::NewFile;

/// File name within the data directory.
const FILE: &str = "directives.json";

/// Reads the directives. Returns an empty set if the file does not exist.
pub(crate) fn read(dir: &Path) -> io::Result<SharedDirectives> {
    let bytes = match std::fs::read(dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(SharedDirectives::default()),
        outcome => outcome?,
    };
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, "the checksum does not match the contents");
    Ok(serde_json::from_slice(checksum::open(&bytes).ok_or_else(damaged)?)?)
}

/// Writes the directives. No fsync is needed, because the other nodes also have a copy.
pub(crate) fn write(dir: &Path, directives: &SharedDirectives) -> io::Result<()> {
    let mut file = NewFile::secret(&dir.join(FILE))?;
    file.write(checksum::seal(&serde_json::to_string(directives)?).as_bytes())?;
    file.publish()
}
