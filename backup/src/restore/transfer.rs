//! Sends files to nodes.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::task::block_in_place;
use tokio::time::timeout;

use crate::port::Socket;

/// Interval between keepalive pings to a node.
pub(super) const PING: Duration = Duration::from_secs(1);

/// Timeout for an unresponsive node. After loading its file, a node sends an acknowledgement every second.
pub(super) const SILENCE: Duration = Duration::from_secs(300);

/// Number of bytes to copy at a time. Small enough to fit in the CPU cache.
const PIECE: usize = 256 * 1024;

/// Sends a range of a file's bytes. Fails if the file is shorter.
pub(super) async fn send_range(
    socket: &mut dyn Socket,
    file: &File,
    mut range: Range<u64>,
) -> io::Result<()> {
    while let Some(stream) = socket.plaintext().filter(|_| !range.is_empty()) {
        match timeout(SILENCE, send_without_copy(stream, file, &mut range)).await? {
            // Some file systems do not support `sendfile`.
            Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => break,
            outcome => outcome?,
        }
    }
    let mut piece = Vec::new();
    while !range.is_empty() {
        piece.resize(length(&range).min(PIECE), 0);
        // `tokio::fs` would make an extra copy of each piece.
        block_in_place(|| file.read_exact_at(&mut piece, range.start))?;
        timeout(SILENCE, socket.write_all(&piece)).await??;
        range.start += piece.len() as u64;
    }
    timeout(SILENCE, socket.flush()).await?
}

/// Sends at least one byte from the start of `range`, and removes the sent bytes from the range.
async fn send_without_copy(stream: &TcpStream, file: &File, range: &mut Range<u64>) -> io::Result<()> {
    let count = length(range);
    // The kernel may have to read the file from the disk.
    let send = || Ok(block_in_place(|| rustix::fs::sendfile(stream, file, Some(&mut range.start), count))?);
    match stream.async_io(Interest::WRITABLE, send).await? {
        0 => Err(ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

fn length(range: &Range<u64>) -> usize {
    usize::try_from(range.end - range.start).unwrap_or(usize::MAX)
}
