//! The released functions of `controller::publish`.

use kube::Client;

use crate::api::KvClusterStatus;
use crate::compat::resource::KvCluster;
use crate::controller::publish::patch_status;

/// Writes the status of a KvCluster.
///
/// # Errors
/// If the API server refuses it.
pub async fn write_status(
    client: &Client,
    object: &KvCluster,
    status: &KvClusterStatus,
) -> Result<(), kube::Error> {
    patch_status(client, &object.clone().into(), status).await
}
