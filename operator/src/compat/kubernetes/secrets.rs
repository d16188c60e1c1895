//! The released functions of `provider::kubernetes::secrets`.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use kube::Client;
use kv_core::source::Source;

use crate::compat::kubernetes::cluster::Cluster;
use crate::provider::kubernetes::secrets::{
    Passwords, SecretError, ensure_passwords, read_control_password, read_credentials, read_values,
};
use crate::provider::{Login, SecretValues};

/// Returns the control password, if its Secret exists.
///
/// # Errors
/// Fails if the Secret cannot be read or does not belong to the cluster.
pub async fn control_password(client: &Client, cluster: &Cluster) -> Result<Option<String>, SecretError> {
    read_control_password(client, &cluster.clone().into()).await
}

/// Creates missing Secrets and returns all passwords. A deleted Secret is restored from `known`. If the
/// password is unknown, a new one is generated, provided that none of the cluster's StatefulSets uses the
/// Secret.
///
/// # Errors
/// Fails if a Secret cannot be read or created.
#[deprecated(since = "0.2.0", note = "KubernetesProvider now manages its cluster's Secrets")]
pub async fn ensure(
    client: &Client,
    cluster: &Cluster,
    sets: &[Arc<StatefulSet>],
    known: Option<&Passwords>,
) -> Result<Passwords, SecretError> {
    ensure_passwords(client, &cluster.clone().into(), sets, known).await
}

/// Reads the Secrets referenced by a source. They use the same keys as the kubernetes.io/basic-auth and
/// kubernetes.io/tls Secret types.
///
/// # Errors
/// Fails if a Secret cannot be read, does not exist, or is missing a key.
pub async fn login(client: &Client, cluster: &Cluster, source: &Source) -> Result<Login, SecretError> {
    read_credentials(client, &cluster.clone().into(), source).await
}

/// Reads a Secret in the cluster's namespace, or returns `None` if it does not exist.
///
/// # Errors
/// Fails if the Secret cannot be read.
pub async fn values(
    client: &Client,
    cluster: &Cluster,
    name: &str,
) -> Result<Option<SecretValues>, SecretError> {
    read_values(client, &cluster.clone().into(), name).await
}
