//! Access to a KvCluster, on Kubernetes or in a local directory, for sending requests to its operator as
//! annotations.

use kv_api::{KvCluster, ShardStatus};

use super::Failure;

pub(super) trait Annotated {
    /// Reads the KvCluster with its status.
    async fn read(&self) -> Result<KvCluster, Failure>;

    /// Sets an annotation, or removes it if `value` is `None`.
    async fn annotate(&self, name: &str, value: Option<&str>) -> Result<(), Failure>;
}

/// The value of an annotation.
pub(super) fn value<'a>(cluster: &'a KvCluster, name: &str) -> Option<&'a str> {
    cluster.metadata.annotations.as_ref()?.get(name).map(String::as_str)
}

/// The shards in the status.
pub(super) fn shards(cluster: &KvCluster) -> impl Iterator<Item = &ShardStatus> {
    cluster.status.iter().flat_map(|status| &status.shards)
}

/// Explains what the cluster is waiting for, based on its status conditions.
pub(super) fn why(cluster: &KvCluster) -> &str {
    let conditions = || cluster.status.iter().flat_map(|status| &status.conditions);
    let find =
        |type_: &str, status: &str| conditions().find(|one| one.type_ == type_ && one.status == status);
    find("Degraded", "True")
        .or_else(|| find("Ready", "False"))
        .map_or("is an operator running?", |one| &one.message)
}
