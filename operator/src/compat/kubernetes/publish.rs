//! Functions of `controller::publish` that are kept for backward compatibility.

use kube::Client;
use kv_api::KvClusterStatus;
use kv_api::compat::resource::KvCluster;
use kv_kubernetes::controller::publish::patch_status;

/// Writes the status of a KvCluster.
///
/// # Errors
/// Fails if the API server rejects the update.
pub async fn write_status(
    client: &Client,
    object: &KvCluster,
    status: &KvClusterStatus,
) -> Result<(), kube::Error> {
    patch_status(client, &object.clone().into(), status).await
}
