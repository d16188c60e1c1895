//! Opens connections, and continues TLS handshakes that have timed out.

use std::sync::Mutex;
use std::time::Duration;

use kv_tls::Session;
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio::time::{Instant, timeout};
use tokio_rustls::{Connect, TlsConnector};

use super::stream::Stream;
use super::{Client, Error, Options};

/// How long after its start a handshake is still continued.
const HANDSHAKE_LIFETIME: Duration = Duration::from_secs(5);

/// An unfinished handshake and its start. Boxed so that the TLS session does not inflate thousands of idle clients.
type Handshake = (Instant, Box<Connect<TcpStream>>);

/// Connects to one server repeatedly. If the TLS handshake times out, the next attempt continues it. New handshakes would
/// add to the work of an overloaded server, which might then never finish one in time.
#[derive(Default)]
pub struct Connector {
    handshake: Option<Handshake>,
}

impl Connector {
    /// Connects without authenticating. A continued handshake keeps its address and TLS configuration.
    ///
    /// # Errors
    /// If connecting or the handshake fails or times out.
    pub async fn connect(&mut self, address: impl ToSocketAddrs, options: Options) -> Result<Client, Error> {
        let Options { tls, timeout: limit, most_bytes } = options;
        let unfinished = self.handshake.take().filter(|(began, _)| began.elapsed() < HANDSHAKE_LIFETIME);
        let Some((config, name)) = tls else {
            return Ok(Client::new(Stream { tcp: dial(address, limit).await?, session: None }, most_bytes));
        };
        if let Some(handshake) = unfinished {
            match self.finish(handshake, limit).await {
                // The server may have exited in the meantime, which only a new connection shows.
                Err(Error::Tls(_)) => {}
                outcome => return Ok(Client::new(outcome?, most_bytes)),
            }
        }
        let handshake = Box::new(TlsConnector::from(config).connect(name, dial(address, limit).await?));
        Ok(Client::new(self.finish((Instant::now(), handshake), limit).await?, most_bytes))
    }

    /// Waits for a handshake, and keeps it for the next attempt if that times out.
    async fn finish(&mut self, handshake: Handshake, limit: Duration) -> Result<Stream, Error> {
        let (_, handshake) = self.handshake.insert(handshake);
        let secured = timeout(limit, handshake).await.map_err(|_| Error::TlsTimeout(limit))?;
        self.handshake = None;
        let (tcp, session) = secured.map_err(Error::Tls)?.into_inner();
        Ok(Stream { tcp, session: Some(Box::new(Mutex::new(Session::new(session)))) })
    }
}

async fn dial(address: impl ToSocketAddrs, limit: Duration) -> Result<TcpStream, Error> {
    let tcp = timeout(limit, TcpStream::connect(address)).await.map_err(|_| Error::ConnectTimeout(limit))?;
    tcp.and_then(|tcp| tcp.set_nodelay(true).map(|()| tcp)).map_err(Error::Connect)
}
