//! The part of a KvCluster's spec that decisions depend on, in plain Rust.

use std::collections::BTreeMap;

#[allow(deprecated)]
pub use crate::compat::spec::ClusterSpec;
use crate::key_groups::KeyGroups;
use crate::lease::Failover;
use crate::quorum::Acknowledge;
use crate::rebalance::Rebalance;
use crate::sizing::volume::Replacements;
use crate::source::{Source, Sources};
use crate::stop::StopRecord;
use crate::topology::Topology;

/// The validated desired state of a cluster. Shared by the operator and nodes; not part of the public API.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct PlannerSpec {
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
    /// The volumes that are being replaced. The engine fills this in from what its provider observes.
    pub volumes: Replacements,
    /// The stop record of each shard that has one. The proposer fills this in from the nodes' reports.
    pub stops: BTreeMap<u16, StopRecord>,
    /// Keys that share a slot because of their prefix.
    pub key_groups: KeyGroups,
    /// Directives for every node, validated against [`crate::directive`].
    pub config: BTreeMap<String, String>,
}

/// Master placement preferences.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Preferred {
    /// The preferred location.
    pub home: Home,
    /// How long a node in the preferred location must have been in sync before the master fails back to it,
    /// in milliseconds. `None` disables failback.
    pub failback_ms: Option<u64>,
}

/// A preferred location for masters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Home {
    /// The nodes in this zone.
    Zone(String),
    /// The node with this ordinal in each shard.
    Ordinal(u16),
}

impl PlannerSpec {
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
