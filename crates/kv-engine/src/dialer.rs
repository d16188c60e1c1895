//! TLS configuration for the operator's connections to a cluster's nodes.

use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, PoisonError, RwLock};

use kv_tls::Mode;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::certificates::State;

/// TLS configuration for new connections to a cluster's nodes, shared between clones. Defaults to plaintext.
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

    /// Applies this TLS state to future connections.
    pub fn follow(&self, state: Option<&State>) {
        let state = state.filter(|state| state.mode >= Some(Mode::Prefer));
        // The certificates were validated when the state was created or loaded.
        *self.0.write().unwrap_or_else(PoisonError::into_inner) =
            state.and_then(|state| state.bundle().client().ok());
    }

    /// The configuration for [`handshake`]; `None` for plaintext.
    #[must_use]
    pub fn config(&self) -> Option<Arc<ClientConfig>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Performs the TLS handshake on a connection to a node.
///
/// # Errors
/// If the connection fails, or the node does not present one of the cluster's certificates.
pub async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
    config: Arc<ClientConfig>,
    stream: S,
) -> io::Result<TlsStream<S>> {
    // Boxed, so that thousands of tasks do not each permanently reserve space for the TLS session.
    Box::pin(TlsConnector::from(config).connect(any_name(), stream)).await
}

/// Nodes are recognised by their certificate, so the name does not matter.
pub(super) fn any_name() -> ServerName<'static> {
    std::net::IpAddr::from(Ipv4Addr::UNSPECIFIED).into()
}
