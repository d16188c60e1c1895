//! Copies the keys in a snapshot or in a reply to `DUMP`.

use std::io::{BufRead, BufReader, Write};

use kv_data::rdb::payload::as_snapshot;
use kv_data::rdb::{AuxFields, RdbError, RdbErrorKind};
use kv_data::transfer::{Chunk, read_supported_chunks};
use kv_source::{Connection, Kind};
use tempfile::SpooledTempFile;

use crate::error::{Error, Result};
use crate::output::Output;
use crate::session::Session;

/// A larger payload is spooled to a file, because its version is at its end.
const IN_MEMORY: usize = 1 << 20;

/// Passes the chunks of a snapshot to `visit`, and notes the keys of unsupported modules. The inner error is the
/// snapshot's.
pub(crate) fn read_snapshot(
    session: &Session,
    input: impl BufRead,
    mut visit: impl FnMut(Chunk<'_>) -> Result<()>,
) -> Result<std::result::Result<AuxFields, RdbError>> {
    // An unreadable encoding of a supported type is an error.
    let may_skip = |db, key: &[u8], name: &str| {
        let is_unsupported = Kind::of(name, true).is_none() || session.placement.of(key).is_none();
        is_unsupported.then(|| session.findings.note_unsupported(session, db, key, name)).is_some()
    };
    let mut failure = None;
    let outcome = read_supported_chunks(input, &session.context.settings.scratch, may_skip, |chunk| {
        failure = visit(chunk).err();
        if failure.is_some() { Err(RdbErrorKind::Truncated) } else { Ok(()) }
    });
    failure.map_or(Ok(outcome), Err)
}

/// Reads a reply to `DUMP`, and replaces the key in the copy.
pub(crate) fn copy(
    session: &Session,
    connection: &mut Connection,
    output: &mut Output<'_>,
    (db, key, expire_at): (u64, &[u8], u64),
) -> Result<()> {
    let Some(length) = connection.bulk()? else { return output.command(db, key, &[b"UNLINK", key]) };
    let (mut payload, mut spooled) =
        (SpooledTempFile::new_in(IN_MEMORY, &session.context.settings.scratch), Ok(()));
    connection.contents(length, |part| {
        if spooled.is_ok() {
            spooled = payload.write_all(part);
        }
    })?;
    let snapshot = spooled.and_then(|()| as_snapshot(key, expire_at, payload)).map_err(Error::Scratch)?;
    let write = |chunk: Chunk<'_>| output.write(db, key, |out| out.extend_from_slice(chunk.commands));
    match read_snapshot(session, BufReader::new(snapshot), write)? {
        Ok(_) => Ok(()),
        Err(error) => Err(Error::Unreadable { key: key.to_vec(), cause: error.kind.to_string() }),
    }
}
