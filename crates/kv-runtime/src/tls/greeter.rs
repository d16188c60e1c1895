//! Runs TLS handshakes on a separate thread (the *greeter*), because a signature can take a millisecond and
//! must not delay requests.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use tokio::io::Interest;
use tokio::runtime::Builder;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::server::Acceptor;

use super::context::Context;
use super::socket::Socket;
use crate::memory::budget;
use crate::verbose;

/// Handshake timeout.
const GREETING: Duration = Duration::from_secs(10);

/// The first byte of every TLS connection. No RESP request starts with it.
pub const HANDSHAKE: u8 = 0x16;

/// A new connection.
pub struct Guest {
    /// The connection, from which nothing has been read yet.
    pub stream: TcpStream,
    /// The address of the client.
    pub peer: SocketAddr,
    /// The certificates.
    pub context: Arc<Context>,
    /// Whether plaintext is also allowed, in which case the first byte determines the protocol.
    pub may_be_plain: bool,
    /// Called with the socket and the usernames in the client certificate, unless the handshake fails.
    pub welcome: Box<dyn FnOnce(Socket, Vec<String>) + Send>,
}

/// Handle to the handshake thread, which exits when the handle is dropped.
#[derive(Debug)]
pub struct Greeter {
    guests: UnboundedSender<Guest>,
    /// The number of connections that the thread has not taken yet.
    waiting: Arc<AtomicUsize>,
}

/// The number of unfinished handshakes that the free memory allows.
fn max_for_memory() -> usize {
    const PER_HANDSHAKE: u64 = 32 << 10;
    let free = budget::container_limit().and_then(|_| budget::free_for_buffers(Instant::now()));
    free.map_or(usize::MAX, |free| 64 + (free / PER_HANDSHAKE) as usize)
}

impl Greeter {
    /// Spawns the thread. Once `max` handshakes are in progress, a new handshake aborts the oldest.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(max: usize) -> io::Result<Self> {
        Self::start_observed(max, |_| {})
    }

    /// Like [`Greeter::start`]. The thread calls `set_busy` when it wakes up, and before it becomes idle or exits.
    #[doc(hidden)]
    pub fn start_observed(
        max: usize,
        set_busy: impl Fn(bool) + Clone + Send + Sync + 'static,
    ) -> io::Result<Self> {
        let (on_park, on_unpark) = (set_busy.clone(), set_busy.clone());
        let runtime = Builder::new_current_thread()
            .enable_all()
            .on_thread_park(move || on_park(false))
            .on_thread_unpark(move || on_unpark(true))
            .build()?;
        let (sender, mut guests) = unbounded_channel::<Guest>();
        let waiting = Arc::new(AtomicUsize::new(0));
        let untaken = Arc::clone(&waiting);
        let serve = async move {
            set_busy(true);
            let mut greeted = VecDeque::new();
            while let Some(guest) = guests.recv().await {
                untaken.fetch_sub(1, Relaxed);
                make_room(&mut greeted, max.min(max_for_memory()));
                let peer = guest.peer;
                let greeting = async move {
                    greet(guest).await.map_err(|error| verbose!("TLS handshake with {peer} failed: {error}"))
                };
                greeted.push_back(tokio::spawn(greeting).abort_handle());
                // Yield so that in a burst of connections, handshakes get a chance to finish before being
                // evicted.
                tokio::task::yield_now().await;
            }
            set_busy(false);
        };
        thread::Builder::new().name("kv-tls-greeter".into()).spawn(move || runtime.block_on(serve))?;
        Ok(Self { guests: sender, waiting })
    }

    /// Hands a new connection to the thread.
    pub fn greet(&self, guest: Guest) {
        self.waiting.fetch_add(1, Relaxed);
        let _ = self.guests.send(guest);
    }

    /// Whether further connections should stay in the listen backlog, where they use none of the container's memory.
    #[doc(hidden)]
    #[must_use]
    pub fn is_backlogged(&self) -> bool {
        self.waiting.load(Relaxed) >= max_for_memory()
    }
}

/// Whether the first bytes of a TLS connection come from the operator or a node; `None` if more bytes are needed.
#[must_use]
pub fn is_of_cluster(mut hello: &[u8]) -> Option<bool> {
    let mut acceptor = Acceptor::default();
    while !hello.is_empty() && acceptor.read_tls(&mut hello).is_ok() {}
    let Ok(accepted) = acceptor.accept() else { return Some(false) };
    Some(accepted?.client_hello().alpn().is_some_and(|mut named| named.any(|name| name == kv_tls::PROTOCOL)))
}

/// Aborts the oldest unfinished handshake if the limit has been reached.
fn make_room(greeted: &mut VecDeque<AbortHandle>, max: usize) {
    while greeted.pop_front_if(|greeting| greeting.is_finished()).is_some() {}
    if greeted.len() >= max {
        greeted.retain(|greeting| !greeting.is_finished());
    }
    if greeted.len() >= max
        && let Some(oldest) = greeted.pop_front()
    {
        oldest.abort();
    }
}

async fn greet(Guest { stream, context, may_be_plain, welcome, .. }: Guest) -> io::Result<()> {
    let stream = tokio::net::TcpStream::from_std(stream.into())?;
    // A TLS client sends data immediately, whereas a plaintext connection may sit idle in a pool long before
    // its first use.
    let mut first = [0];
    let _ = timeout(GREETING, stream.peek(&mut first)).await;
    if first != [HANDSHAKE] {
        if !may_be_plain {
            return Err(io::Error::other("the client is not using TLS"));
        }
        welcome(Socket::plain(TcpStream::from_std(stream.into_std()?)), Vec::new());
        return Ok(());
    }
    // If clients time out and retry during a burst, their abandoned handshakes would keep the queue from shrinking.
    if timeout(GREETING, stream.ready(Interest::READABLE)).await??.is_read_closed() {
        return Err(io::Error::other("the client has closed the connection"));
    }
    let acceptor = TlsAcceptor::from(context.server.clone().ok_or(io::ErrorKind::Unsupported)?);
    let (stream, session) =
        timeout(GREETING, acceptor.accept(stream)).await?.map_err(kv_tls::explained)?.into_inner();
    let shown = session.peer_certificates().and_then(<[_]>::first);
    let users = shown.map(|certificate| context.users(certificate)).unwrap_or_default();
    welcome(Socket::secured(TcpStream::from_std(stream.into_std()?), session), users);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_oldest_makes_room_for_whoever_comes() {
        let silent = || tokio::spawn(std::future::pending::<()>());
        let oldest = silent();
        let mut greeted = VecDeque::from([oldest.abort_handle()]);
        greeted.extend((1..10).map(|_| silent().abort_handle()));
        make_room(&mut greeted, 11);
        assert_eq!(greeted.len(), 10);
        make_room(&mut greeted, 10);
        assert!(oldest.await.unwrap_err().is_cancelled());
        assert_eq!(greeted.len(), 9);
        assert!(greeted.iter().all(|greeting| !greeting.is_finished()));
    }
}
