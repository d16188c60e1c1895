//! The socket of a client, with or without TLS. The thread that serves the socket also encrypts, so a request costs no more system
//! calls than in plaintext.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;

use mio::net::TcpStream;
use tokio_rustls::rustls::ServerConnection;

/// A socket that never blocks, and behaves alike with and without TLS:
///
/// - After a read that does not fill the buffer, an event announces further data.
/// - When all bytes count as written, the system has all of them.
/// - After a partial or blocked write, the next one must begin with the bytes that were left.
#[derive(Debug)]
pub struct Socket {
    /// The connection itself, for events, options and addresses.
    pub tcp: TcpStream,
    session: Option<Box<Session>>,
}

#[derive(Debug)]
struct Session {
    tls: kv_tls::Session,
    /// Whether a byte was encrypted, and not reported as written. For the sake of this byte the caller waits for the socket, and
    /// writes again, until no encrypted data is left here.
    owes: bool,
}

impl Socket {
    /// A socket without TLS.
    #[must_use]
    pub fn plain(tcp: TcpStream) -> Self {
        Self { tcp, session: None }
    }

    /// A socket whose handshake is complete. Requests that came with the handshake can be read without an event.
    pub(super) fn secured(tcp: TcpStream, tls: ServerConnection) -> Self {
        Self { tcp, session: Some(Box::new(Session { tls: kv_tls::Session::new(tls), owes: false })) }
    }

    /// Whether the socket uses TLS.
    #[must_use]
    pub fn is_secured(&self) -> bool {
        self.session.is_some()
    }
}

impl Read for Socket {
    #[inline]
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        match &mut self.session {
            None => self.tcp.read(room),
            Some(session) => session.read(&self.tcp, room),
        }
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
                // The session has ended after these bytes. The shutdown causes the event for the read that says so.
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

/// Notes that a read has emptied the socket, which saves the read that would only find nothing.
struct Wire<'a> {
    tcp: &'a TcpStream,
    is_drained: bool,
    /// Without data it reads until the system has nothing more: the end of the connection may follow a part of a record.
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
