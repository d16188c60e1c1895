//! The released planner spec, which stores the key groups in `config`.

use std::collections::BTreeMap;

use crate::key_groups::{FIELD, KeyGroups};
use crate::policy::{Acknowledge, Failover, Preferred};
use crate::rebalance::Rebalance;
use crate::source::{Source, Sources};
use crate::topology::Topology;

/// The validated desired state of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSpec {
    /// Number of shards, 1 to 1024.
    pub shards: u16,
    /// Number of replicas per shard, 0 to 8.
    pub replicas_per_shard: u16,
    /// The replication topology.
    pub topology: Topology,
    /// How many copies an acknowledged write has.
    pub acknowledge: Acknowledge,
    /// When an unresponsive master is replaced, and how a partitioned master behaves.
    pub failover: Failover,
    /// The preferred location for masters, if any.
    pub preferred: Option<Preferred>,
    /// The external servers that the shards replicate from until the user removes this field. Matters only at
    /// bootstrap and at the cutover.
    pub source: Option<Sources>,
    /// Slot rebalancing settings.
    pub rebalance: Rebalance,
    /// Whether nodes have a volume. Without one, a restarted node has no data.
    pub durable: bool,
    /// Directives for every node, validated against [`crate::directive`]. The key groups are here, too, see
    /// [`KeyGroups::of`](crate::key_groups::KeyGroups::of).
    pub config: BTreeMap<String, String>,
}

impl ClusterSpec {
    /// The external server that a shard should replicate from.
    #[must_use]
    pub fn source_of(&self, shard: u16) -> Option<&Source> {
        self.source.as_ref()?.of(shard)
    }

    /// Number of nodes per shard, including the master.
    #[must_use]
    pub fn nodes_per_shard(&self) -> u16 {
        self.replicas_per_shard + 1
    }
}

impl KeyGroups {
    /// The key groups defined in `spec`.
    #[must_use]
    pub fn of(spec: &ClusterSpec) -> Self {
        spec.config.get(FIELD).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }
}
