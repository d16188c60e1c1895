//! Functions of `provider::kubernetes::view` that are kept for backward compatibility.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kv_kubernetes::stores::Stores;
use kv_kubernetes::view::inventory;

use crate::compat::sighting::Sighting;

/// Builds a cluster's observed state from the watches, plus the `hidden` pods that they miss.
#[must_use]
pub fn sighting(stores: &Stores, namespace: &str, cluster: &str, hidden: &[Arc<Pod>]) -> Sighting {
    inventory(stores, namespace, cluster, hidden).into()
}
