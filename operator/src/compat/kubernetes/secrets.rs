//! Functions of `provider::kubernetes::secrets` that are kept for backward compatibility.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::StatefulSet;
use kube::Client;
use kv_api::PROXY_PASSWORD_KEY;
use kv_engine::provider::{Login, SecretValues};
use kv_kubernetes::build::DesiredCluster;
use kv_kubernetes::compat::cluster::Cluster;
use kv_kubernetes::names;
use kv_kubernetes::secrets::{
    CONTROL_KEY, PASSWORD_KEY, Passwords, SecretError, ensure_one, read_control_password, read_credentials,
    read_values,
};
use kv_types::source::Source;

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
    let cluster: &DesiredCluster = &cluster.clone().into();
    let auth = if cluster.spec.password_secret().is_none() {
        let known = known.and_then(|known| known.auth.as_deref());
        Some(ensure_one(client, cluster, names::auth(&cluster.name), PASSWORD_KEY, sets, known).await?)
    } else {
        None
    };
    let proxy = if cluster.spec.proxy.is_some() {
        let known = known.and_then(|known| known.proxy.as_deref());
        Some(ensure_one(client, cluster, names::proxy(&cluster.name), PROXY_PASSWORD_KEY, sets, known).await?)
    } else {
        None
    };
    let known = known.map(|known| known.control.as_str());
    let control =
        ensure_one(client, cluster, names::control(&cluster.name), CONTROL_KEY, sets, known).await?;
    Ok(Passwords { control, auth, proxy })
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
