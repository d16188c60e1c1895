//! The record of the request that a KvOperation has submitted for a shard. The record and the request are written in one
//! update of the KvCluster, so an operator that restarts at any point knows whether the request was submitted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Annotations, of_shards};

/// Prefix of the annotation name, followed by the shard index.
const PREFIX: &str = "kvcluster.io/operation-";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Submitted {
    /// The UID of the KvOperation.
    pub uid: String,
    /// The name of the request's annotation.
    pub annotation: String,
    /// The value of the request's annotation.
    pub value: String,
    /// When the request was submitted, in Unix seconds.
    pub time: i64,
    /// Identifies the node as it was before a rebuild.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_id: Option<String>,
}

/// The name of the annotation for a shard.
pub fn annotation(shard: u16) -> String {
    format!("{PREFIX}{shard}")
}

/// The valid records, by shard.
pub fn submitted(annotations: &Annotations) -> BTreeMap<u16, Submitted> {
    let all = of_shards(annotations, PREFIX).into_iter();
    all.filter_map(|(shard, text)| Some((shard, serde_json::from_str(text).ok()?))).collect()
}
