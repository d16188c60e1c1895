//! A plaintext or TLS socket that several tasks can use concurrently.

use std::io::{self, ErrorKind, Read, Write};
use std::sync::Mutex;

use kv_tls::Session;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;

use super::lock;

pub(super) struct Stream {
    pub tcp: TcpStream,
    /// `None` for plaintext.
    pub session: Option<Box<Mutex<Session>>>,
}

impl Stream {
    /// Reads the available data, or returns `WouldBlock` if there is none.
    pub fn try_read(&self, room: &mut [u8]) -> io::Result<usize> {
        match &self.session {
            Some(session) => lock(session).read(&mut NonBlocking(&self.tcp), room),
            None => NonBlocking(&self.tcp).read(room),
        }
    }

    /// Writes all of `bytes` to the socket.
    pub async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() || self.session.as_ref().is_some_and(|session| lock(session).has_unsent()) {
            let written = match &self.session {
                Some(session) => lock(session).write(&mut NonBlocking(&self.tcp), bytes),
                None => self.tcp.try_write(bytes),
            };
            match written {
                Ok(count @ 1..) => bytes = bytes.get(count..).unwrap_or_default(),
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                _ => self.tcp.writable().await?,
            }
        }
        Ok(())
    }
}

/// Non-blocking `Read` and `Write` adapter for a tokio socket.
struct NonBlocking<'a>(&'a TcpStream);

impl Read for NonBlocking<'_> {
    /// A short read means that the socket is drained, so this clears tokio's readiness to save a system call.
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let mut length = 0;
        let outcome = self.0.try_io(Interest::READABLE, || {
            length = (&*SockRef::from(self.0)).read(room)?;
            if (1..room.len()).contains(&length) { Err(ErrorKind::WouldBlock.into()) } else { Ok(()) }
        });
        if length > 0 { Ok(length) } else { outcome.map(|()| 0) }
    }
}

impl Write for NonBlocking<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
