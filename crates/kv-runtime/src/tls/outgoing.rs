//! TLS for outgoing connections. One thread per connection does the encryption and relays the plaintext over
//! a socket pair, which the rest of the node uses like any other socket.

use std::future::pending;
use std::io;
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, Interest, copy_buf};
use tokio::net::unix::OwnedReadHalf;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::certificates::Identity;

/// Buffer size for each direction of a connection.
const BUFFER: usize = 16 * 1024;

/// How long the other server has to read the remaining bytes after the node closes the connection.
const LAST_WORDS: Duration = Duration::from_secs(5);

/// Performs a TLS handshake with `host` over `stream`, and returns a socket that carries the plaintext.
///
/// # Errors
/// Fails if the certificates cannot be read, either side does not trust the other, or the server does not
/// respond within `time`. A timeout has the kind [`io::ErrorKind::TimedOut`].
pub fn connect(stream: TcpStream, host: &str, identity: &Identity, time: Duration) -> io::Result<TcpStream> {
    let failed = |error: io::Error| io::Error::new(error.kind(), format!("TLS with {host}: {error}"));
    let connector = TlsConnector::from(identity.client().map_err(io::Error::other).map_err(failed)?);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other).map_err(failed)?;
    stream.set_nonblocking(true)?;
    let (runtime, (near, far)) = (runtime()?, UnixStream::pair()?);
    far.set_nonblocking(true)?;
    let (sender, greeted) = mpsc::channel();
    let carry = async move {
        let stream = tokio::net::TcpStream::from_std(stream)?;
        let far = tokio::net::UnixStream::from_std(far)?;
        let late =
            |_| io::Error::new(io::ErrorKind::TimedOut, format!("the handshake timed out after {time:?}"));
        let secured = timeout(time, connector.connect(name, stream)).await.map_err(late)?;
        let stream = secured.map_err(kv_tls::explained)?;
        let _ = sender.send(());
        pass(stream, far).await;
        Ok::<_, io::Error>(())
    };
    let thread = thread::Builder::new().name("kv-tls".into()).spawn(move || runtime.block_on(carry))?;
    if greeted.recv().is_err() {
        // The thread exited before the handshake completed.
        let outcome =
            thread.join().unwrap_or_else(|_| Err(io::Error::other("the connection thread panicked")));
        return Err(failed(outcome.err().unwrap_or_else(|| io::Error::other("no connection"))));
    }
    Ok(TcpStream::from(OwnedFd::from(near)))
}

fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

/// Relays data in both directions until the node closes its end, which it does soon after the peer closes.
/// Errors are not propagated: the other side just sees the connection close.
async fn pass(secured: impl AsyncRead + AsyncWrite, plain: tokio::net::UnixStream) {
    let (from, mut to) = tokio::io::split(secured);
    let (mut near, mut node) = plain.into_split();
    let inward = async {
        let _ = copy_buf(&mut BufReader::with_capacity(BUFFER, from), &mut node).await;
        let _ = node.shutdown().await;
        pending::<()>().await;
    };
    tokio::select! {
        () = inward => {}
        () = outward(&mut near, &mut to) => {}
    }
}

/// Forwards the node's data. Once the node has closed its end, this gives up on a server that is not reading.
async fn outward(near: &mut OwnedReadHalf, to: &mut (impl AsyncWrite + Unpin)) {
    let mut buffer = vec![0; BUFFER];
    while let Ok(count @ 1..) = near.read(&mut buffer).await {
        let piece = buffer.get(..count).unwrap_or_default();
        let mut sent = pin!(async {
            to.write_all(piece).await?;
            to.flush().await
        });
        loop {
            match timeout(LAST_WORDS, &mut sent).await {
                Ok(Ok(())) => break,
                Ok(Err(_)) => return,
                Err(_) if has_closed(near).await => return,
                Err(_) => {}
            }
        }
    }
    let _ = timeout(LAST_WORDS, to.shutdown()).await;
}

async fn has_closed(near: &OwnedReadHalf) -> bool {
    let state = timeout(Duration::ZERO, near.ready(Interest::READABLE)).await;
    matches!(state, Ok(Ok(state)) if state.is_read_closed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_the_node_has_closed_ends_though_the_client_stays() {
        for waiting in [10, 100_000] {
            let (_client, secured) = tokio::io::duplex(1000);
            let (mut near, far) = tokio::net::UnixStream::pair().unwrap();
            let passed = tokio::spawn(pass(secured, far));
            near.write_all(&vec![b'x'; waiting]).await.unwrap();
            drop(near);
            timeout(Duration::from_secs(60), passed).await.expect("it ends").unwrap();
        }
    }
}
