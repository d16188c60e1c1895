//! Functions of `provider::local::admit` that are kept for backward compatibility.

use kv_api::compat::resource::KvCluster;
use kv_local::admit::{AdmitError, admit_manifest, load_cluster, parse_manifest, restore_manifest};
use kv_local::layout::Layout;
use kv_plan::spec::ClusterSpec;

/// Stores a KvCluster and any Secrets in the same manifest. Like an API server, it adds a UID, a creation
/// timestamp, and a generation that increases with each spec change.
///
/// # Errors
/// Fails if the KvCluster is invalid or the directory is not writable.
pub fn admit(layout: &Layout, text: &str, place: &str) -> Result<(KvCluster, ClusterSpec), AdmitError> {
    admit_manifest(layout, text, place, None).map(released)
}

/// Loads the stored KvCluster and its spec for the planner. Returns `None` for a new directory.
///
/// # Errors
/// Fails if the KvCluster is unreadable or invalid.
pub fn load(layout: &Layout) -> Result<Option<(KvCluster, ClusterSpec)>, AdmitError> {
    Ok(load_cluster(layout)?.map(released))
}

/// Parses and validates a KvCluster.
///
/// # Errors
/// Fails if the KvCluster is malformed or invalid.
pub fn parse(text: &str, place: &str) -> Result<(KvCluster, ClusterSpec), AdmitError> {
    parse_manifest(text, place).map(released)
}

/// Restores the KvCluster file if it is missing. Returns false if it exists.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn restore(layout: &Layout, cluster: &KvCluster) -> Result<bool, AdmitError> {
    restore_manifest(layout, &cluster.clone().into())
}

fn released((cluster, spec): (kv_api::KvCluster, kv_plan::spec::PlannerSpec)) -> (KvCluster, ClusterSpec) {
    let spec = kv_api::compat::entries::released_spec(&cluster, spec);
    (cluster.into(), spec)
}
