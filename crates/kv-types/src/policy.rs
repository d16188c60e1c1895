//! A cluster's policies for failover, write acknowledgment and master placement.

use std::fmt;

use serde::{Deserialize, Serialize};

/// When an unresponsive master is replaced, and how a partitioned master behaves (`spec.failover`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Failover {
    /// How long a master must be unresponsive to be considered down, in milliseconds.
    pub down_after_ms: u64,
    /// Lease duration in milliseconds. Must be less than `down_after_ms`.
    pub lease_ms: u64,
    /// What a master does when its lease expires.
    pub on_isolation: OnIsolation,
    /// Interval between pings within a shard, in milliseconds. Reduced automatically if the lease is short.
    #[serde(default = "default_ping_interval_ms")]
    pub ping_interval_ms: u64,
}

const fn default_ping_interval_ms() -> u64 {
    250
}

impl Failover {
    /// The effective ping interval in milliseconds. There are at least four pings per lease, so that one lost
    /// reply does not let it expire.
    #[must_use]
    pub fn ask_every_ms(&self) -> u64 {
        self.ping_interval_ms.min(self.lease_ms / 4).max(1)
    }
}

impl Default for Failover {
    fn default() -> Self {
        Self {
            down_after_ms: 2000,
            lease_ms: 1500,
            on_isolation: OnIsolation::RefuseWrites,
            ping_interval_ms: default_ping_interval_ms(),
        }
    }
}

/// What a master does when it cannot reach a majority of the voters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum OnIsolation {
    /// Reject writes, because another master may have been elected.
    #[default]
    RefuseWrites,
    /// Keep accepting writes. They are lost if another master has been elected.
    KeepWriting,
}

/// How many copies a write has before it is acknowledged (`spec.replication.acknowledge`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "mode", rename_all_fields = "camelCase")]
pub enum Acknowledge {
    /// Only the master's copy is required, so replies are sent immediately.
    #[default]
    Async,
    /// Replies wait until `replicas` replicas have the write. On timeout, the shard degrades to Async and
    /// reports this until the replicas catch up.
    SemiSync {
        /// Replicas that must have the write.
        replicas: u16,
        /// Maximum wait in milliseconds.
        timeout_ms: u64,
    },
    /// Replies wait until `copies` nodes have the write. On timeout, the client gets an error saying that the
    /// outcome is unknown.
    Quorum {
        /// Nodes that must have the write, including the master.
        copies: u16,
        /// Maximum wait in milliseconds.
        timeout_ms: u64,
    },
}

impl Acknowledge {
    /// Number of copies of an acknowledged write, including the master's. With 1, losing the master loses the
    /// write.
    #[must_use]
    pub const fn copies(self) -> u16 {
        match self {
            Self::Async => 1,
            Self::SemiSync { replicas, .. } => replicas.saturating_add(1),
            Self::Quorum { copies, .. } => copies,
        }
    }

    /// Maximum time that a reply waits, in milliseconds. `None` if replies do not wait.
    #[must_use]
    pub const fn timeout_ms(self) -> Option<u64> {
        match self {
            Self::Async => None,
            Self::SemiSync { timeout_ms, .. } | Self::Quorum { timeout_ms, .. } => Some(timeout_ms),
        }
    }

    /// Whether replies wait for other nodes.
    #[must_use]
    pub const fn holds_replies(self) -> bool {
        self.copies() > 1
    }
}

impl fmt::Display for Acknowledge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Async => write!(f, "Async"),
            Self::SemiSync { replicas, .. } => write!(f, "SemiSync (replicas {replicas})"),
            Self::Quorum { copies, .. } => write!(f, "Quorum (copies {copies})"),
        }
    }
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
