//! A client socket, with or without TLS. Encryption runs on the thread that serves the socket, so TLS adds no
//! system calls per request.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsRawFd;

use kv_cgroup::receive_buffer::{POOL, ReceiveBuffer};
use kv_cgroup::sockets;
use mio::net::TcpStream;
use tokio_rustls::rustls::ServerConnection;

/// A non-blocking socket that behaves the same with and without TLS:
///
/// - After a short read, further data triggers a readiness event.
/// - Once all bytes are reported as written, they have all been passed to the kernel.
/// - After a partial or blocked write, the next write must start with the remaining bytes.
#[derive(Debug)]
pub struct Socket {
    /// The underlying TCP stream, for events, options and addresses.
    pub tcp: TcpStream,
    session: Option<Box<Session>>,
    receive_buffer: ReceiveBuffer,
}

#[derive(Debug)]
struct Session {
    tls: kv_tls::Session,
    /// Whether one byte has been encrypted but not yet reported as written. Withholding it makes the caller
    /// keep writing until all buffered ciphertext is flushed.
    owes: bool,
}

impl Socket {
    /// A socket without TLS.
    #[must_use]
    pub fn plain(tcp: TcpStream) -> Self {
        Self { tcp, session: None, receive_buffer: ReceiveBuffer::default() }
    }

    /// Wraps a socket after its handshake. Requests that arrived with the handshake are readable without a
    /// readiness event.
    pub(super) fn secured(tcp: TcpStream, tls: ServerConnection) -> Self {
        let session = Some(Box::new(Session { tls: kv_tls::Session::new(tls), owes: false }));
        Self { tcp, session, receive_buffer: ReceiveBuffer::default() }
    }

    /// Limits the kernel's queues of an accepted socket, for a container that is charged for them.
    #[doc(hidden)]
    pub fn limit_queues(&mut self) {
        self.receive_buffer = ReceiveBuffer::new(self.tcp.as_raw_fd(), &POOL);
        sockets::limit_send_queue(self.tcp.as_raw_fd());
    }

    /// Whether the socket uses TLS.
    #[must_use]
    pub fn is_secured(&self) -> bool {
        self.session.is_some()
    }

    /// An upper bound on the bytes that are encrypted but not sent yet.
    #[doc(hidden)]
    #[must_use]
    pub fn unsent(&self) -> usize {
        if self.session.as_ref().is_some_and(|session| session.owes) { kv_tls::Session::PIECE } else { 0 }
    }
}

impl Read for Socket {
    #[inline]
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let count = match &mut self.session {
            None => self.tcp.read(room),
            Some(session) => session.read(&self.tcp, room),
        }?;
        self.receive_buffer.note_read(self.tcp.as_raw_fd(), count);
        Ok(count)
    }
}

impl Write for Socket {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.session {
            None => self.tcp.write(bytes),
            Some(session) => session.write(&self.tcp, bytes),
        }
    }

    /// With TLS, only the first non-empty buffer is written.
    #[inline]
    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        if buffers.len() > 1 && self.session.is_none() {
            return self.tcp.write_vectored(buffers);
        }
        self.write(buffers.iter().find(|buffer| !buffer.is_empty()).map_or(&[], |buffer| &**buffer))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if let Some(session) = &mut self.session {
            session.tls.close(&mut self.tcp);
        }
    }
}

impl Session {
    fn read(&mut self, tcp: &TcpStream, room: &mut [u8]) -> io::Result<usize> {
        let mut wire = Wire { tcp, is_drained: false, has_data: false };
        let mut filled = 0;
        while let Some(rest) = room.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            wire.has_data = filled > 0;
            match self.tls.read(&mut wire, rest) {
                Ok(count @ 1..) => filled += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                end if filled == 0 => return end,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                // The session ended after these bytes. The shutdown triggers another readiness event, so that
                // the next read reports the end.
                _ => {
                    let _ = tcp.shutdown(Shutdown::Read);
                    break;
                }
            }
        }
        Ok(filled)
    }

    fn write(&mut self, mut tcp: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
        if !self.tls.flush(&mut tcp)? {
            return Err(ErrorKind::WouldBlock.into());
        }
        if bytes.is_empty() {
            return Ok(0);
        }
        if std::mem::take(&mut self.owes) {
            return Ok(1);
        }
        let count = self.tls.write(&mut tcp, bytes.get(..kv_tls::Session::PIECE).unwrap_or(bytes))?;
        self.owes = self.tls.has_unsent();
        match count.saturating_sub(self.owes.into()) {
            0 => Err(ErrorKind::WouldBlock.into()),
            count => Ok(count),
        }
    }
}

/// Tracks whether a read drained the socket, to skip a further read that would only return `WouldBlock`.
struct Wire<'a> {
    tcp: &'a TcpStream,
    is_drained: bool,
    /// Whether any plaintext has been read. Until then, reads are never skipped, because EOF may follow a
    /// partial record.
    has_data: bool,
}

impl Read for Wire<'_> {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        if self.has_data && self.is_drained {
            return Err(ErrorKind::WouldBlock.into());
        }
        let count = self.tcp.read(room)?;
        self.is_drained = count < room.len();
        Ok(count)
    }
}

impl Write for Wire<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.tcp.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
