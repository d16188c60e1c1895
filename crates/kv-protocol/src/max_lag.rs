//! How `spec.replication.acknowledge.maxLag` reaches the nodes, and what they report about it.

use serde::{Deserialize, Serialize};

/// The directive that carries `maxLag`, in milliseconds.
pub const MAX_LAG: &str = "kv-max-lag";

/// The directive that carries `spec.replication.acknowledge.timeout` while `maxLag` is set, in milliseconds.
pub const MAX_LAG_TIMEOUT: &str = "kv-max-lag-timeout";

/// A node's report on the bound. Releases that send none reject the directives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MaxLagReport {
    /// The limit that the node enforces whenever it is the master.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit_ms: Option<u64>,
    /// Whether the node is a master that refuses writes because the limit is exceeded.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refuses_writes: bool,
}
