//! Functions of `provider::kubernetes::hidden` that are kept for backward compatibility.

use k8s_openapi::api::core::v1::Pod;
use kv_kubernetes::compat::cluster::Cluster;
use kv_kubernetes::hidden::{is_node_pod, missing_labels};
use serde_json::Value;

/// Whether a pod runs a node of this cluster, whatever its labels are.
#[must_use]
pub fn is_node_of(cluster: &Cluster, pod: &Pod) -> bool {
    is_node_pod(&cluster.clone().into(), pod)
}

/// Returns the pod's selector labels if any of them are missing.
#[must_use]
pub fn lost_labels(cluster: &Cluster, pod: &Pod) -> Option<Value> {
    missing_labels(&cluster.clone().into(), pod)
}
