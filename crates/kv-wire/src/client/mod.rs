//! A pipelined connection that many tasks can use concurrently. Replies are matched to requests in order.
//!
//! The operator holds thousands of these connections, so they have no background task or permanent buffer.
//! Instead, whichever task is waiting for a reply also reads on behalf of the others.

mod connector;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::ToSocketAddrs;
use tokio::sync::{Mutex as Turns, oneshot};
use tokio::time::timeout;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::{Reply, Scanner, Token, request};
#[doc(hidden)]
pub use connector::Connector;
use stream::Stream;

/// Read buffer size. Short replies fit in a single read.
const CHUNK: usize = 4096;

/// The largest buffer that an idle connection keeps. Most replies are shorter.
const KEPT: usize = 512;

/// Connection options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The TLS configuration and expected server name, or `None` for plaintext.
    pub tls: Option<(Arc<ClientConfig>, ServerName<'static>)>,
    /// Timeout for connecting, applied separately to the TLS handshake.
    pub timeout: Duration,
    /// Maximum reply size. A longer reply closes the connection, so that an untrusted server cannot exhaust
    /// memory.
    pub most_bytes: usize,
}

/// Why a connection or request failed. The connection may still be usable after `Refused` and `ReplyTimeout`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No connection could be made.
    #[error(transparent)]
    Connect(io::Error),
    /// Connecting timed out, for example because the host is down.
    #[error("connection timed out after {0:?}")]
    ConnectTimeout(Duration),
    /// The TLS handshake failed.
    #[error("TLS: {0}")]
    Tls(io::Error),
    /// The TCP connection was accepted but the handshake timed out, for example because the process is hung.
    #[error("TLS handshake timed out after {0:?}")]
    TlsTimeout(Duration),
    /// The connection was closed, with the reason. The request may have been executed.
    #[error(transparent)]
    Ended(Arc<io::Error>),
    /// The reply did not arrive in time. The request may still run.
    #[error("no response within {0:?}")]
    ReplyTimeout(Duration),
    /// The server returned an error reply.
    #[error("{0}")]
    Refused(String),
}

/// A connection to a server. An unsolicited message closes it, so it cannot be used for subscriptions.
pub struct Client {
    stream: Stream,
    /// Held while writing a request, so that requests do not interleave.
    turns: Turns<()>,
    inbox: Mutex<Inbox>,
}

#[derive(Default)]
struct Inbox {
    /// The tasks waiting for replies, in request order.
    waiting: VecDeque<oneshot::Sender<Reply>>,
    /// A partially received reply.
    rest: Vec<u8>,
    scanner: Scanner,
    most_bytes: usize,
    /// Why the connection was closed, if it was.
    ended: Option<Arc<io::Error>>,
}

impl Client {
    /// Connects to a server without authenticating.
    ///
    /// # Errors
    /// If connecting or the handshake fails or times out.
    pub async fn connect(address: impl ToSocketAddrs, options: Options) -> Result<Self, Error> {
        Connector::default().connect(address, options).await
    }

    fn new(stream: Stream, most_bytes: usize) -> Self {
        Self { stream, turns: Turns::default(), inbox: Mutex::new(Inbox { most_bytes, ..Inbox::default() }) }
    }

    /// Whether the connection uses TLS.
    pub fn is_secured(&self) -> bool {
        self.stream.session.is_some()
    }

    /// Authenticates with AUTH.
    ///
    /// # Errors
    /// See [`Client::call`].
    pub async fn log_in(&self, user: &str, password: &[u8], limit: Duration) -> Result<(), Error> {
        self.call(&request(&[b"AUTH", user.as_bytes(), password]), limit).await.map(drop)
    }

    /// Sends one [`request`] and waits for its reply. On timeout or cancellation the reply is discarded, and
    /// the connection stays usable unless the request was only partly written.
    ///
    /// # Errors
    /// If the server returns an error or does not reply within `limit`, or the connection is closed.
    pub async fn call(&self, request: &[u8], limit: Duration) -> Result<Reply, Error> {
        let reply =
            timeout(limit, self.exchange(request)).await.map_err(|_| Error::ReplyTimeout(limit))??;
        match Token::take(&mut reply.0.as_slice()) {
            Ok(Token::Error(text)) => Err(Error::Refused(String::from_utf8_lossy(text).into_owned())),
            _ => Ok(reply),
        }
    }

    /// Waits until the connection is closed.
    pub async fn ended(&self) {
        while lock(&self.inbox).ended.is_none() {
            let ready = self.stream.tcp.readable().await;
            self.receive(ready);
        }
    }

    async fn exchange(&self, request: &[u8]) -> Result<Reply, Error> {
        let mut reply = self.send(request).await?;
        loop {
            tokio::select! {
                biased;
                reply = &mut reply => return reply.map_err(|_| self.end(closed())),
                ready = self.stream.tcp.readable() => self.receive(ready),
            }
        }
    }

    async fn send(&self, request: &[u8]) -> Result<oneshot::Receiver<Reply>, Error> {
        let _turn = self.turns.lock().await;
        let (sender, reply) = oneshot::channel();
        match &mut *lock(&self.inbox) {
            Inbox { ended: Some(why), .. } => return Err(Error::Ended(Arc::clone(why))),
            inbox => inbox.waiting.push_back(sender),
        }
        // Cancellation in the middle of a write leaves a partial request, so the connection must be closed.
        let mut torn = Torn(Some(self));
        self.stream.write_all(request).await.map_err(|error| self.end(error))?;
        torn.0 = None;
        Ok(reply)
    }

    /// Reads all available data. `ready` is the result of waiting for readability.
    fn receive(&self, mut ready: io::Result<()>) {
        let (mut inbox, mut chunk) = (lock(&self.inbox), [0; CHUNK]);
        while ready.is_ok() && inbox.ended.is_none() {
            ready = match self.stream.try_read(&mut chunk) {
                Ok(length @ 1..) => inbox.take(chunk.get(..length).unwrap_or_default()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() != ErrorKind::UnexpectedEof => Err(error),
                _ => Err(closed()),
            };
        }
        if let Err(error) = ready {
            inbox.end(error);
        }
    }

    fn end(&self, why: io::Error) -> Error {
        Error::Ended(lock(&self.inbox).end(why))
    }
}

/// A guard that closes the connection on drop.
struct Torn<'a>(Option<&'a Client>);

impl Drop for Torn<'_> {
    fn drop(&mut self) {
        if let Some(client) = self.0 {
            client.end(io::Error::other("a request was cancelled while it was being written"));
        }
    }
}

impl Inbox {
    /// Marks the connection as closed and fails all waiting tasks. Returns the first recorded reason.
    fn end(&mut self, why: io::Error) -> Arc<io::Error> {
        let why = self.ended.take().unwrap_or_else(|| Arc::new(why));
        *self = Self { ended: Some(Arc::clone(&why)), ..Self::default() };
        why
    }

    fn take(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.rest.extend_from_slice(bytes);
        let mut rest = self.rest.as_slice();
        while let Some(length) = self.scanner.scan_within(rest, self.most_bytes)? {
            let waiting = self
                .waiting
                .pop_front()
                .ok_or_else(|| io::Error::other("received a reply without a pending request"))?;
            // The reply is discarded if the task has stopped waiting.
            let _ = waiting.send(Reply(rest.split_off(..length).unwrap_or_default().to_vec()));
        }
        self.rest.drain(..self.rest.len() - rest.len());
        if self.rest.is_empty() && self.rest.capacity() > KEPT {
            self.rest = Vec::new();
        }
        Ok(())
    }
}

fn closed() -> io::Error {
    io::Error::new(ErrorKind::UnexpectedEof, "the server closed the connection")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
