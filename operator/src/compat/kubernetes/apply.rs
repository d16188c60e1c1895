//! Functions of `provider::kubernetes::apply` that are kept for backward compatibility.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kv_kubernetes::apply::{Admitted, ApplyError, Change, plan_changes, write_change};
use kv_kubernetes::compat::cluster::Cluster;
use kv_kubernetes::stores::Stores;
use kv_plan::Workload;

/// Returns the changes needed to reach the desired state, plus an error for each object that the cluster does
/// not own. `hidden` lists the cluster's pods that are missing from the watches.
#[must_use]
pub fn changes(
    cluster: &Cluster,
    workloads: &[Workload],
    stores: &Stores,
    hidden: &[Arc<Pod>],
    admitted: &Admitted,
) -> (Vec<Change>, Vec<ApplyError>) {
    plan_changes(&cluster.clone().into(), workloads, stores, hidden, admitted)
}

/// Applies one change. Returns false if there was nothing to write, which can happen when the watches lag.
///
/// # Errors
/// Fails if the API server rejects the change, or the cluster does not own the object.
pub async fn write(
    client: &Client,
    cluster: &Cluster,
    change: &Change,
    admitted: &Admitted,
) -> Result<bool, ApplyError> {
    write_change(client, &cluster.clone().into(), change, admitted).await
}
