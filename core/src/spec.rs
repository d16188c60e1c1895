//! The part of a KvCluster's spec that decisions depend on, in plain Rust.

use std::collections::BTreeMap;

use crate::lease::Failover;
use crate::quorum::Acknowledge;
use crate::rebalance::Rebalance;
use crate::source::{Source, Sources};
use crate::topology::Topology;

/// The wanted cluster. It is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSpec {
    /// Number of shards, 1 to 1024.
    pub shards: u16,
    /// Replicas of each shard, 0 to 8.
    pub replicas_per_shard: u16,
    /// Which replicas the master feeds, and which other replicas do.
    pub topology: Topology,
    /// How many copies an acknowledged write has.
    pub acknowledge: Acknowledge,
    /// When a silent master is replaced, and what a master does that is cut off.
    pub failover: Failover,
    /// Where masters should live; `None` if that does not matter.
    pub preferred: Option<Preferred>,
    /// The servers that the shards follow until the user removes this field. It only matters when a shard is founded, and
    /// at the cut-over.
    pub source: Option<Sources>,
    /// How slots move between shards.
    pub rebalance: Rebalance,
    /// Whether nodes have a volume. Without one, a restarted node has no data.
    pub durable: bool,
    /// Directives for every node, validated against [`crate::directive`]. The key groups are here, too, see
    /// [`KeyGroups::of`](crate::key_groups::KeyGroups::of).
    pub config: BTreeMap<String, String>,
}

/// Where masters should live.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Preferred {
    /// The place.
    pub home: Home,
    /// For how long a node at this place must have been in sync before a master elsewhere switches over to it, in
    /// milliseconds; `None` if masters stay elsewhere.
    pub failback_ms: Option<u64>,
}

/// A place for masters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Home {
    /// The nodes in this zone.
    Zone(String),
    /// The node with this ordinal of each shard.
    Ordinal(u16),
}

impl ClusterSpec {
    /// The server that a shard should follow.
    #[must_use]
    pub fn source_of(&self, shard: u16) -> Option<&Source> {
        self.source.as_ref()?.of(shard)
    }

    /// Nodes of each shard: the master and its replicas.
    #[must_use]
    pub fn nodes_per_shard(&self) -> u16 {
        self.replicas_per_shard + 1
    }
}
