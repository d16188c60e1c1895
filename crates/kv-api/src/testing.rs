//! Fixtures for the unit tests of this crate and its dependents.

use crate::{KvCluster, read};

/// The cluster `shop` with this spec.
#[allow(clippy::unwrap_used, reason = "only tests call this")]
pub fn with_spec(spec: &str) -> KvCluster {
    let text = format!(
        "{{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {{name: shop}}, spec: {spec}}}"
    );
    read(&text).unwrap()
}

/// The cluster `shop` with one shard and these additional spec fields.
pub fn cluster(fields: &str) -> KvCluster {
    with_spec(&format!("{{shards: 1, {fields}}}"))
}
