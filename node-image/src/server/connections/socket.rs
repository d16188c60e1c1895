//! The socket of a client. It belongs either to the data thread or to an I/O thread.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, RawFd};

use super::io_threads::Lent;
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

    /// How many bytes an I/O thread has received, and may not have written yet.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.lent().map_or(0, Lent::in_flight)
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
