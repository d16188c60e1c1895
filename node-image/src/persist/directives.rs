//! The file with the directives that clients have set for the whole cluster.

use std::io;
use std::path::Path;

use kv_core::directive::SharedDirectives;

use super::checksum;
use super::fs::NewFile;

/// Name of the file in the node's directory.
const FILE: &str = "directives.json";

/// Reads the directives. There are none without a file.
pub(crate) fn read(dir: &Path) -> io::Result<SharedDirectives> {
    let bytes = match std::fs::read(dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(SharedDirectives::default()),
        outcome => outcome?,
    };
    let damaged =
        || io::Error::new(io::ErrorKind::InvalidData, "the checksum is not that of the text behind it");
    Ok(serde_json::from_slice(checksum::open(&bytes).ok_or_else(damaged)?)?)
}

/// Writes the directives, without waiting for the disk: the other nodes have them, too.
pub(crate) fn write(dir: &Path, directives: &SharedDirectives) -> io::Result<()> {
    let mut file = NewFile::secret(&dir.join(FILE))?;
    file.write(checksum::seal(&serde_json::to_string(directives)?).as_bytes())?;
    file.publish()
}
