//! The socket of a client. It belongs either to the data thread or to an I/O thread.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, RawFd};

use crate::tls::Socket;

/// A client's socket.
#[derive(Debug)]
pub enum Stream {
    /// The data thread reads and writes the socket.
    Own(Socket),
    /// An I/O thread reads and writes the socket.
    Lent(Lent),
}

impl Stream {
    /// The data thread's state for the socket, or `None` unless an I/O thread serves the socket.
    #[must_use]
    pub fn lent(&self) -> Option<&Lent> {
        match self {
            Self::Own(_) => None,
            Self::Lent(lent) => Some(lent),
        }
    }

    /// Shuts down the write side so that the peer sees EOF immediately. The socket itself is closed after
    /// this tick's requests. Does nothing if TLS still has to send its close notification, or if an I/O
    /// thread owns the socket.
    pub fn hang_up(&self) {
        if let Self::Own(socket) = self
            && !socket.is_secured()
        {
            // The peer may have closed the connection first.
            let _ = socket.tcp.shutdown(Shutdown::Write);
        }
    }

    /// How many bytes an I/O thread or the TLS session has received, and may not have written yet.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        match self {
            Self::Own(socket) => socket.unsent(),
            Self::Lent(lent) => lent.in_flight(),
        }
    }
}

/// On the data thread, a socket served by an I/O thread never has data to read.
impl Read for Stream {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Own(stream) => stream.read(room),
            Self::Lent(_) => Err(ErrorKind::WouldBlock.into()),
        }
    }
}

/// On the data thread, a socket served by an I/O thread never accepts data.
impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Own(stream) => stream.write(bytes),
            Self::Lent(_) => Err(ErrorKind::WouldBlock.into()),
        }
    }

    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Self::Own(stream) => stream.write_vectored(buffers),
            Self::Lent(_) => Err(ErrorKind::WouldBlock.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl AsRawFd for Stream {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            Self::Own(stream) => stream.tcp.as_raw_fd(),
            Self::Lent(lent) => lent.fd(),
        }
    }
}

/// Maximum bytes written to a client per tick, so that a fast reader cannot starve other clients.
pub(in crate::server) const WRITE_BUDGET: usize = 1024 * 1024;

/// Writes above this size are reported as soon as they complete. Smaller writes are reported along with the
/// next read.
pub(in crate::server) const UNREPORTED: usize = 16 * 1024;

/// The data thread's record of a socket that an I/O thread serves.
#[derive(Debug)]
pub struct Lent {
    pub(in crate::server) thread: usize,
    pub(in crate::server) fd: RawFd,
    /// Bytes that were given to the thread, and not reported as written yet.
    pub(in crate::server) in_flight: usize,
    /// Whether the I/O thread has been allowed to read from the socket and has not reported the result yet.
    pub(in crate::server) reads: bool,
    /// Whether the I/O thread must report when all pending output has been written.
    pub(in crate::server) awaited: bool,
    /// Whether the socket is being returned to the data thread.
    pub(in crate::server) returns: bool,
}

impl Lent {
    /// Bytes that may still be waiting to be written.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        if self.awaited { self.in_flight } else { 0 }
    }

    /// The file descriptor of the socket.
    #[must_use]
    pub fn fd(&self) -> RawFd {
        self.fd
    }

    /// Whether the I/O thread has reported all output as written.
    #[must_use]
    pub fn is_written(&self) -> bool {
        self.in_flight == 0
    }

    /// How many of `bytes` can be handed to the thread now. The data is copied, so the window shrinks under
    /// memory pressure.
    pub(in crate::server) fn accepts(&self, bytes: usize, now: std::time::Instant) -> usize {
        let headroom = if bytes > UNREPORTED { crate::memory::budget::headroom(now) } else { None };
        let window = headroom.map_or(WRITE_BUDGET, |free| (free / 128).clamp(UNREPORTED, WRITE_BUDGET));
        if self.returns { 0 } else { bytes.min(window.saturating_sub(self.in_flight)) }
    }

    /// Handles a report that `count` bytes were written. `awaited` says whether this report was requested.
    pub(in crate::server) fn wrote(&mut self, count: usize, awaited: bool) {
        self.in_flight = self.in_flight.saturating_sub(count);
        self.awaited &= !awaited;
    }

    /// Records that the I/O thread has read from the socket. The thread does not read again until instructed to.
    pub(in crate::server) fn has_read(&mut self) {
        self.reads = false;
    }
}
