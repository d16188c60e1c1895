//! Functions of `provider::kubernetes::tls` that are kept for backward compatibility.

use kube::Client;
use kv_engine::certificates::State;
use kv_kubernetes::compat::cluster::Cluster;
use kv_kubernetes::tls::{TlsError, load_state};

/// Reads a cluster's stored TLS state, or returns `None` if it has never used TLS.
///
/// # Errors
/// Fails if the Secret cannot be read or is corrupt.
pub async fn state(client: &Client, cluster: &Cluster) -> Result<Option<State>, TlsError> {
    load_state(client, &cluster.clone().into()).await
}
