//! Functions of `provider::kubernetes::tls` that are kept for backward compatibility.

use kube::Client;

use crate::compat::kubernetes::cluster::Cluster;
use crate::provider::kubernetes::tls::{TlsError, load_state};
use crate::tls::State;

/// Reads a cluster's stored TLS state, or returns `None` if it has never used TLS.
///
/// # Errors
/// Fails if the Secret cannot be read or is corrupt.
pub async fn state(client: &Client, cluster: &Cluster) -> Result<Option<State>, TlsError> {
    load_state(client, &cluster.clone().into()).await
}
