//! A connection to a server that many tasks can use at once. Replies come in the order of the requests.
//!
//! An operator has thousands of these connections, so they have no tasks or buffers of their own: a task that waits for
//! its reply reads for the others as well.

mod stream;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kv_tls::Session;
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio::sync::{Mutex as Turns, oneshot};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::{Reply, Scanner, Token, request};
use stream::Stream;

/// How much is read at a time. Short replies fit into one piece.
const CHUNK: usize = 4096;

/// The largest buffer that an idle connection keeps. Most replies are shorter.
const KEPT: usize = 512;

/// How a connection is made.
#[derive(Clone, Debug)]
pub struct Options {
    /// Whom to trust, and the name that the server must have; `None` for plaintext.
    pub tls: Option<(Arc<ClientConfig>, ServerName<'static>)>,
    /// The time limit for connecting, and again for the TLS handshake.
    pub timeout: Duration,
    /// The longest reply. A longer one ends the connection, so a stranger at the address cannot fill the memory.
    pub most_bytes: usize,
}

/// Why a server did not do what it was asked. After `Refused` and `ReplyTimeout` the connection may still be usable.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No connection could be made.
    #[error(transparent)]
    Connect(io::Error),
    /// Nothing accepted the connection in time, as with a machine that is gone.
    #[error("no connection in {0:?}")]
    ConnectTimeout(Duration),
    /// The TLS handshake failed.
    #[error("TLS: {0}")]
    Tls(io::Error),
    /// The connection was accepted and the handshake not answered, as with a process that hangs.
    #[error("no TLS handshake in {0:?}")]
    TlsTimeout(Duration),
    /// The connection has ended, for this reason. The request may have run.
    #[error(transparent)]
    Ended(Arc<io::Error>),
    /// The reply did not arrive in time. The request may still run.
    #[error("no answer in {0:?}")]
    ReplyTimeout(Duration),
    /// The server answered with this error: a code, and an explanation.
    #[error("{0}")]
    Refused(String),
}

/// A connection to a server. A message that answers no request ends it, so it is not for subscriptions.
pub struct Client {
    stream: Stream,
    /// Held while a request is written, so that requests do not mix.
    turns: Turns<()>,
    inbox: Mutex<Inbox>,
}

#[derive(Default)]
struct Inbox {
    /// The tasks that wait for replies, in the order of their requests.
    waiting: VecDeque<oneshot::Sender<Reply>>,
    /// The reply that has arrived in part.
    rest: Vec<u8>,
    scanner: Scanner,
    most_bytes: usize,
    /// Why the connection has ended, if it has.
    ended: Option<Arc<io::Error>>,
}

impl Client {
    /// Connects to a server, and does not log in.
    ///
    /// # Errors
    /// If connecting or the handshake fails, or takes too long.
    pub async fn connect(address: impl ToSocketAddrs, options: Options) -> Result<Self, Error> {
        let Options { tls, timeout: limit, most_bytes } = options;
        let tcp =
            timeout(limit, TcpStream::connect(address)).await.map_err(|_| Error::ConnectTimeout(limit))?;
        let tcp = tcp.and_then(|tcp| tcp.set_nodelay(true).map(|()| tcp)).map_err(Error::Connect)?;
        let stream = match tls {
            None => Stream { tcp, session: None },
            Some((config, name)) => {
                // On the heap: each of thousands of tasks would keep room for the session all the time.
                let handshake = Box::pin(TlsConnector::from(config).connect(name, tcp));
                let secured = timeout(limit, handshake).await.map_err(|_| Error::TlsTimeout(limit))?;
                let (tcp, session) = secured.map_err(Error::Tls)?.into_inner();
                Stream { tcp, session: Some(Box::new(Mutex::new(Session::new(session)))) }
            }
        };
        Ok(Self {
            stream,
            turns: Turns::default(),
            inbox: Mutex::new(Inbox { most_bytes, ..Inbox::default() }),
        })
    }

    /// Whether the connection uses TLS.
    pub fn is_secured(&self) -> bool {
        self.stream.session.is_some()
    }

    /// Logs in.
    ///
    /// # Errors
    /// Those of [`Client::call`].
    pub async fn log_in(&self, user: &str, password: &[u8], limit: Duration) -> Result<(), Error> {
        self.call(&request(&[b"AUTH", user.as_bytes(), password]), limit).await.map(drop)
    }

    /// Sends one [`request`], and waits for its reply. If the time is over or the future is dropped, the reply is
    /// discarded, and the connection stays usable, unless the request was written only in part.
    ///
    /// # Errors
    /// If the server refuses, does not answer within `limit`, or the connection has ended.
    pub async fn call(&self, request: &[u8], limit: Duration) -> Result<Reply, Error> {
        let reply =
            timeout(limit, self.exchange(request)).await.map_err(|_| Error::ReplyTimeout(limit))??;
        match Token::take(&mut reply.0.as_slice()) {
            Ok(Token::Error(text)) => Err(Error::Refused(String::from_utf8_lossy(text).into_owned())),
            _ => Ok(reply),
        }
    }

    /// Waits until the connection has ended.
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
        // If the future is dropped in the middle of a request, the connection is useless and ends.
        let mut torn = Torn(Some(self));
        self.stream.write_all(request).await.map_err(|error| self.end(error))?;
        torn.0 = None;
        Ok(reply)
    }

    /// Reads everything that has arrived. `ready` says whether the connection can still be read.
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

/// Ends the connection when it is dropped.
struct Torn<'a>(Option<&'a Client>);

impl Drop for Torn<'_> {
    fn drop(&mut self) {
        if let Some(client) = self.0 {
            client.end(io::Error::other("a request was given up while it was written"));
        }
    }
}

impl Inbox {
    /// Ends the connection for all tasks that wait. Returns the first reason that was given.
    fn end(&mut self, why: io::Error) -> Arc<io::Error> {
        let why = self.ended.take().unwrap_or_else(|| Arc::new(why));
        *self = Self { ended: Some(Arc::clone(&why)), ..Self::default() };
        why
    }

    fn take(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.rest.extend_from_slice(bytes);
        let mut rest = self.rest.as_slice();
        while let Some(length) = self.scanner.scan_within(rest, self.most_bytes)? {
            let waiting =
                self.waiting.pop_front().ok_or_else(|| io::Error::other("a reply to no request"))?;
            // The task may have stopped waiting, and then nobody gets the reply.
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
    io::Error::new(ErrorKind::UnexpectedEof, "it has closed the connection")
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
