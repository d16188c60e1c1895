//! Functions of `provider::kubernetes::volumes` that are kept for backward compatibility.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kv_kubernetes::compat::cluster::Cluster;
use kv_kubernetes::volumes::smallest_size;

/// Returns the size of the smallest volume among the desired nodes, which is the minimum that the spec may
/// request.
#[must_use]
pub fn smallest(cluster: &Cluster, claims: &[Arc<PersistentVolumeClaim>]) -> Option<String> {
    smallest_size(&cluster.clone().into(), claims)
}
