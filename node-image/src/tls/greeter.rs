//! The thread for handshakes. A signature can take a millisecond, for which no request should wait.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use mio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::AbortHandle;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::server::Acceptor;

use super::context::Context;
use super::socket::Socket;
use crate::verbose;

/// The time limit for a handshake.
const GREETING: Duration = Duration::from_secs(10);

/// The first byte of every TLS connection. No request of the Redis protocol begins with it.
pub const HANDSHAKE: u8 = 0x16;

/// A new connection.
pub struct Guest {
    /// The connection, of which nothing was read.
    pub stream: TcpStream,
    /// The address of the client.
    pub peer: SocketAddr,
    /// The certificates.
    pub context: Arc<Context>,
    /// Whether the first byte decides between TLS and plaintext.
    pub may_be_plain: bool,
    /// Gets the socket, and the users that the client's certificate names. It is not called if the handshake fails.
    pub welcome: Box<dyn FnOnce(Socket, Vec<String>) + Send>,
}

/// The way to the thread, which ends when this is dropped.
#[derive(Debug)]
pub struct Greeter(UnboundedSender<Guest>);

impl Greeter {
    /// Starts the thread. With `most` handshakes under way, a further one replaces the oldest.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn start(most: usize) -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (sender, mut guests) = unbounded_channel::<Guest>();
        let serve = async move {
            let mut greeted = VecDeque::new();
            while let Some(guest) = guests.recv().await {
                make_room(&mut greeted, most);
                let peer = guest.peer;
                let greeting = async move {
                    greet(guest).await.map_err(|error| verbose!("No TLS with {peer}: {error}"))
                };
                greeted.push_back(tokio::spawn(greeting).abort_handle());
                // In a burst of connections, handshakes that can end do so before they would have to make room.
                tokio::task::yield_now().await;
            }
        };
        thread::Builder::new().name("kv-tls-greeter".into()).spawn(move || runtime.block_on(serve))?;
        Ok(Self(sender))
    }

    /// Has the thread greet a new connection.
    pub fn greet(&self, guest: Guest) {
        let _ = self.0.send(guest);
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

/// Closes the oldest client that has not completed its handshake, if there are too many of them.
fn make_room(greeted: &mut VecDeque<AbortHandle>, most: usize) {
    while greeted.pop_front_if(|greeting| greeting.is_finished()).is_some() {}
    if greeted.len() >= most {
        greeted.retain(|greeting| !greeting.is_finished());
    }
    if greeted.len() >= most
        && let Some(oldest) = greeted.pop_front()
    {
        oldest.abort();
    }
}

async fn greet(Guest { stream, context, may_be_plain, welcome, .. }: Guest) -> io::Result<()> {
    let stream = tokio::net::TcpStream::from_std(stream.into())?;
    // A client with TLS speaks at once. A pool of plain connections may open them long before it uses them.
    let mut first = [0];
    let _ = timeout(GREETING, stream.peek(&mut first)).await;
    if first != [HANDSHAKE] {
        if !may_be_plain {
            return Err(io::Error::other("the client does not speak TLS"));
        }
        welcome(Socket::plain(TcpStream::from_std(stream.into_std()?)), Vec::new());
        return Ok(());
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
