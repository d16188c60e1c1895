//! TLS over a non-blocking socket. The caller owns the socket and polls it for readiness.

use std::io::{self, ErrorKind, IoSlice, Read, Write};

use rustls::Connection;

/// The client or server TLS state of one connection. Reads and writes also drive an unfinished handshake.
#[derive(Debug)]
pub struct Session(Connection);

impl Session {
    /// Maximum number of bytes encrypted ahead of what the socket has accepted.
    pub const PIECE: usize = 64 * 1024;

    /// Wraps a connection, either before or after its handshake.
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

    /// Whether encrypted bytes are waiting to be written to the socket.
    #[must_use]
    pub fn has_unsent(&self) -> bool {
        self.0.wants_write()
    }

    /// Reads plaintext, returning 0 at the end of the session. After a short read, more data may be available
    /// without another readiness event.
    ///
    /// # Errors
    /// `WouldBlock` if no data is available, `UnexpectedEof` if the connection closed without a TLS
    /// `close_notify`, or any other I/O or TLS error.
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
                // Send the next handshake message, or the alert for the failure.
                processed.and(self.flush(socket))?;
            }
        }
    }

    /// Encrypts and sends data until the socket would block, and returns how many bytes of `bytes` were
    /// encrypted. Some may still be unsent, so call this again when the socket becomes writable, even with no
    /// new data.
    ///
    /// # Errors
    /// If the connection has failed. Some or all of the bytes may have been sent.
    pub fn write(&mut self, socket: &mut impl Write, bytes: &[u8]) -> io::Result<usize> {
        let mut taken = 0;
        while self.flush(socket)? && taken < bytes.len() {
            let rest = bytes.get(taken..).unwrap_or_default();
            taken += self.0.writer().write(rest.get(..Self::PIECE).unwrap_or(rest))?;
        }
        Ok(taken)
    }

    /// Sends buffered ciphertext. Returns whether all of it was written.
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

    /// Sends `close_notify`, if that is possible without blocking.
    pub fn close(&mut self, socket: &mut impl Write) {
        self.0.send_close_notify();
        let _ = self.flush(socket);
    }
}

/// Writes a single record with `send`, which has less kernel overhead than `writev`.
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
