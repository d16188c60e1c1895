//! A blocking connection, with or without TLS, for clients and servers that handle the bytes of RESP themselves.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use kv_tls::Session;
use redis::{FromRedisValue, RedisError};

use super::tls::Tls;
use crate::cluster::Result;

/// Read and write timeout.
const WITHIN: Duration = Duration::from_secs(60);

pub(super) struct Link {
    socket: TcpStream,
    session: Option<Session>,
}

impl Link {
    pub(super) fn connect(address: SocketAddr, tls: Option<&Tls>) -> io::Result<Self> {
        Self::new(TcpStream::connect(address)?, tls.map(Tls::client).transpose()?)
    }

    pub(super) fn new(socket: TcpStream, session: Option<Session>) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(WITHIN))?;
        socket.set_write_timeout(Some(WITHIN))?;
        Ok(Self { socket, session })
    }

    pub(super) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(session) = &mut self.session else { return self.socket.write_all(bytes) };
        let taken = session.write(&mut self.socket, bytes)?;
        if taken < bytes.len() || session.has_unsent() { Err(io::ErrorKind::TimedOut.into()) } else { Ok(()) }
    }

    /// Sends a space-separated command and returns the reply.
    pub(super) fn query<T: FromRedisValue>(&mut self, request: &str) -> Result<T> {
        let mut bytes = Vec::new();
        encode_line(request, &mut bytes);
        self.send(&bytes)?;
        let reply = redis::Parser::new().parse_value(self)?.extract_error()?;
        Ok(redis::from_redis_value(reply).map_err(RedisError::from)?)
    }
}

impl Read for Link {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        match &mut self.session {
            Some(session) => session.read(&mut self.socket, room),
            None => self.socket.read(room),
        }
    }
}

impl AsFd for Link {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Appends a request.
pub(super) fn encode(words: &[&[u8]], out: &mut Vec<u8>) {
    // Writing to a `Vec` cannot fail.
    let _ = write!(out, "*{}\r\n", words.len());
    for word in words {
        let _ = write!(out, "${}\r\n", word.len());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

/// Appends a request whose words are separated by spaces.
pub(super) fn encode_line(request: &str, out: &mut Vec<u8>) {
    encode(&Vec::from_iter(request.split(' ').map(str::as_bytes)), out);
}
