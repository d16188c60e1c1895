//! Derives the [`DesiredCluster`] from a KvCluster and its namespace.

use k8s_openapi::api::core::v1::LimitRange;
use kube::api::{Api, ListParams};
use kube::{Client, Resource, ResourceExt};
use kv_api::KvCluster;
use kv_engine::provider::ClientRoute;

use super::build::DesiredCluster;
use super::pod_ids::PodIds;

impl DesiredCluster {
    /// Returns the desired cluster for a KvCluster, or `None` if the object did not come from an API server.
    #[must_use]
    pub fn of(object: &KvCluster, default_image: &str) -> Option<Self> {
        Some(Self {
            name: object.meta().name.clone()?,
            namespace: object.namespace()?,
            uid: object.uid()?,
            image: object.spec.image.clone().unwrap_or_else(|| default_image.to_owned()),
            is_whole: is_whole(object),
            route: ClientRoute::Nodes,
            is_limited: false,
            pod_ids: PodIds::default(),
            has_tls: false,
            spec: object.spec.clone(),
        })
    }

    /// Records whether the namespace sets defaults for containers without requests and limits.
    #[must_use]
    pub fn limited(self, is_limited: bool) -> Self {
        Self { is_limited, ..self }
    }
}

/// Whether a LimitRange in the namespace sets defaults for containers without requests and limits. Assumed to
/// be true if the operator is not allowed to read LimitRanges.
///
/// # Errors
/// Fails if the API server does not respond.
pub async fn is_limited(client: &Client, namespace: &str) -> Result<bool, kube::Error> {
    let api: Api<LimitRange> = Api::namespaced(client.clone(), namespace);
    match api.list(&ListParams::default()).await {
        Ok(found) => {
            Ok(found.items.iter().filter_map(|range| range.spec.as_ref()).any(|spec| {
                spec.limits.iter().any(|limit| limit.type_ == "Container" || limit.type_ == "Pod")
            }))
        }
        Err(kube::Error::Api(status)) if status.code == 403 => Ok(true),
        Err(error) => Err(error),
    }
}

/// Whether the first shard serves all slots, according to the status. Falls back to the spec if the status
/// lists no shards.
fn is_whole(object: &KvCluster) -> Option<bool> {
    let shards = object.status.as_ref().map(|status| status.shards.as_slice()).unwrap_or_default();
    let mut serving = shards.iter().filter(|shard| !shard.slots.is_empty());
    match (serving.next(), serving.next()) {
        (Some(first), None) => Some(first.index == 0 && first.slots == ["0-16383"]),
        (Some(_), Some(_)) => Some(false),
        (None, _) => (shards.len() <= 1).then_some(object.spec.shards == 1),
    }
}
