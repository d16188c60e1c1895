//! TLS on a socket that never blocks. The caller owns the socket, and waits for its events.

use std::io::{self, ErrorKind, IoSlice, Read, Write};

use rustls::Connection;

/// The encryption of one connection, of a client or of a server. Reads and writes carry an unfinished handshake on.
#[derive(Debug)]
pub struct Session(Connection);

impl Session {
    /// The most bytes that are encrypted ahead of what the system accepts.
    pub const PIECE: usize = 64 * 1024;

    /// Takes over a connection before or after its handshake.
    #[must_use]
    pub fn new(connection: impl Into<Connection>) -> Self {
        let mut connection = connection.into();
        connection.set_buffer_limit(None);
        Self(connection)
    }

    /// Whether the handshake is still under way.
    #[must_use]
    pub fn is_handshaking(&self) -> bool {
        self.0.is_handshaking()
    }

    /// Whether encrypted bytes wait for the system.
    #[must_use]
    pub fn has_unsent(&self) -> bool {
        self.0.wants_write()
    }

    /// Reads plain bytes; 0 at the end of the session. After a short read more may be there, without a further event.
    ///
    /// # Errors
    /// `WouldBlock` if nothing is left, `UnexpectedEof` if the connection has ended without a word of TLS, or a failure.
    pub fn read(&mut self, socket: &mut (impl Read + Write), room: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.0.reader().read(room) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                outcome => return outcome,
            }
            self.0.read_tls(socket)?;
            let was_handshaking = self.is_handshaking();
            let processed =
                self.0.process_new_packets().map_err(|error| io::Error::other(crate::explain(&error)));
            if was_handshaking || processed.is_err() {
                // The other end gets the next step of the handshake, or the reason of the failure.
                processed.and(self.flush(socket))?;
            }
        }
    }

    /// Encrypts and sends until the system takes no more, and returns how many of `bytes` were encrypted. The last of
    /// them may still be unsent: write again, also without bytes, when the socket takes more.
    ///
    /// # Errors
    /// If the connection has failed. Any of the bytes may have left.
    pub fn write(&mut self, socket: &mut impl Write, bytes: &[u8]) -> io::Result<usize> {
        let mut taken = 0;
        while self.flush(socket)? && taken < bytes.len() {
            let rest = bytes.get(taken..).unwrap_or_default();
            taken += self.0.writer().write(rest.get(..Self::PIECE).unwrap_or(rest))?;
        }
        Ok(taken)
    }

    /// Sends the encrypted bytes. Returns whether the system has taken all.
    ///
    /// # Errors
    /// If the connection has failed.
    pub fn flush(&mut self, socket: &mut impl Write) -> io::Result<bool> {
        while self.has_unsent() {
            match self.0.write_tls(&mut Sender(socket)) {
                Ok(1..) => {}
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Err(error) => match error.kind() {
                    ErrorKind::Interrupted => {}
                    ErrorKind::WouldBlock | ErrorKind::NotConnected => return Ok(false),
                    _ => return Err(error),
                },
            }
        }
        Ok(true)
    }

    /// Tells the other end that nothing more comes, if the system takes that at once.
    pub fn close(&mut self, socket: &mut impl Write) {
        self.0.send_close_notify();
        let _ = self.flush(socket);
    }
}

/// Writes a single record by `send`, which passes less of the kernel than `writev`.
struct Sender<'a, W>(&'a mut W);

impl<W: Write> Write for Sender<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn write_vectored(&mut self, records: &[IoSlice<'_>]) -> io::Result<usize> {
        if let [only] = records { self.0.write(only) } else { self.0.write_vectored(records) }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}
