//! Socket reads, shared by the data thread and the I/O threads.

use std::io::{self, Read};

use mio::event::Event as Readiness;

/// Maximum bytes per read from a client, for fairness between clients.
pub(super) const READ_CHUNK: usize = 32 * 1024;

/// How many bytes to gather from several clients before executing their requests. More would not fit in the
/// CPU cache.
pub(super) const GATHERED: usize = 4 * READ_CHUNK;

/// The size of a cache line in bytes.
pub(super) const LINE: usize = 64;

/// Maximum bytes of unread requests that are discarded when a client is closed.
const MAX_DISCARDED: u64 = 256 * 1024;

pub(in crate::server) enum ReadResult {
    Data(usize),
    Nothing,
    Closed,
}

pub(super) fn read_once(stream: &mut impl Read, room: &mut [u8]) -> ReadResult {
    loop {
        match stream.read(room) {
            Ok(0) => return ReadResult::Closed,
            Ok(count) => return ReadResult::Data(count),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return ReadResult::Nothing,
            Err(_) => return ReadResult::Closed,
        }
    }
}

/// Discards unread requests before a socket is closed. They would make the kernel reset the connection, which drops the replies
/// in the send queue. Lettuce also does not retry after a reset.
pub(super) fn discard_input(socket: impl Read) {
    let _ = io::copy(&mut socket.take(MAX_DISCARDED), &mut io::sink());
}

/// Whether the peer closed its side, or the connection broke.
pub(in crate::server) fn hung_up(event: &Readiness) -> bool {
    event.is_read_closed() || event.is_error()
}
