//! Whether, and with which certificates, the operator speaks TLS with the nodes of a cluster.

use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, PoisonError, RwLock};

use kv_tls::Mode;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::tls::State;

/// The TLS for new connections to the nodes of a cluster. Clones share it. The default is plaintext.
#[derive(Clone, Debug, Default)]
pub struct Dialer(Arc<RwLock<Option<Arc<ClientConfig>>>>);

impl Dialer {
    /// The dialer for a cluster with this stored state.
    #[must_use]
    pub fn of(state: Option<&State>) -> Self {
        let dialer = Self::default();
        dialer.follow(state);
        dialer
    }

    /// Connects as this state says from now on.
    pub fn follow(&self, state: Option<&State>) {
        let state = state.filter(|state| state.mode >= Some(Mode::Prefer));
        // The certificates of a state were checked when it was made or read.
        *self.0.write().unwrap_or_else(PoisonError::into_inner) =
            state.and_then(|state| state.bundle().client().ok());
    }

    /// The configuration for [`handshake`]; `None` for plaintext.
    #[must_use]
    pub fn config(&self) -> Option<Arc<ClientConfig>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Begins TLS on a connection to a node.
///
/// # Errors
/// If the connection fails, or the node does not show a certificate of the cluster.
pub async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    config: Arc<ClientConfig>,
    stream: S,
) -> io::Result<TlsStream<S>> {
    // On the heap: each of thousands of tasks would keep room for the session all the time.
    Box::pin(TlsConnector::from(config).connect(any_name(), stream)).await
}

/// Nodes are recognised by their certificate, so the name does not matter.
pub(super) fn any_name() -> ServerName<'static> {
    std::net::IpAddr::from(Ipv4Addr::UNSPECIFIED).into()
}
