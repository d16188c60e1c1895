//! Reasons for replacing a master by failover ([`Loss`]) or switchover ([`Departure`]).

use serde::{Deserialize, Serialize};

/// Why a master is no longer serving.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Loss {
    /// The master's process has exited.
    #[error("the master {master} has exited")]
    Exited {
        /// The master.
        master: String,
    },
    /// The master has been unresponsive for too long. The message omits the duration, because every new message
    /// would cause another event and status update.
    #[error("the master {master} is {}", if *.silent_ms == 0 { "failing its health checks" } else { "not responding" })]
    Silent {
        /// The master.
        master: String,
        /// How long the master has been unresponsive. 0 if it is being replaced because it fails its health checks.
        silent_ms: u64,
    },
    /// The master was restarted, and may have lost the last writes.
    #[error("the master {master} was restarted")]
    Restarted {
        /// The master.
        master: String,
    },
    /// The provider is starting a replacement process.
    #[error("the master {master} is being recreated")]
    Replaced {
        /// The master.
        master: String,
    },
    /// The master was replaced by a new node with the same name but none of its data.
    #[error("the master {master} has come back without its data")]
    Reborn {
        /// The master.
        master: String,
    },
    /// The master's node no longer exists.
    #[error("the master {master} is gone")]
    Absent {
        /// The master.
        master: String,
    },
    /// The witness voted for another master, which does not answer.
    #[error("{master} is no longer the master, and its elected successor is not responding")]
    Superseded {
        /// The master in the newest observed configuration.
        master: String,
    },
    /// The master promised a newer epoch and refuses writes.
    #[error("the master {master} has stepped down")]
    Fenced {
        /// The master.
        master: String,
    },
}

impl Loss {
    /// The replicas have stopped renewing the lease of an unhealthy master. This shares a variant, because the
    /// enum is released and exhaustive.
    pub(crate) fn unhealthy(master: String) -> Self {
        Self::Silent { master, silent_ms: 0 }
    }

    /// Whether the master is being replaced because it fails its health checks.
    #[doc(hidden)]
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        matches!(self, Self::Silent { silent_ms: 0, .. })
    }

    /// Whether the master definitely acknowledges no more writes. An unresponsive master may still be
    /// reachable by other nodes, and a deleted or replaced pod may still be running on a partitioned host.
    #[must_use]
    pub fn is_certain(&self) -> bool {
        match self {
            Self::Exited { .. } | Self::Fenced { .. } | Self::Restarted { .. } => true,
            Self::Superseded { .. }
            | Self::Silent { .. }
            | Self::Reborn { .. }
            | Self::Absent { .. }
            | Self::Replaced { .. } => false,
        }
    }

    /// The reason code for events and failover records.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Exited { .. } => "MasterExited",
            Self::Silent { .. } if self.is_unhealthy() => crate::MASTER_UNHEALTHY,
            Self::Silent { .. } => "MasterSilent",
            Self::Restarted { .. } => "MasterRestarted",
            Self::Replaced { .. } => "MasterReplaced",
            Self::Reborn { .. } => "MasterReborn",
            Self::Absent { .. } => "MasterAbsent",
            Self::Superseded { .. } => "MasterSuperseded",
            Self::Fenced { .. } => "MasterFenced",
        }
    }
}

/// Why a serving master should step down.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Departure {
    /// The master is being deleted, or was told to stop.
    #[error("the master {master} is about to stop")]
    Stopping {
        /// The master.
        master: String,
    },
    /// The spec asks for fewer nodes.
    #[error("the master {master} will be removed because the shard has more nodes than it needs")]
    Surplus {
        /// The master.
        master: String,
    },
    /// Another node was requested as master.
    #[error("{successor} was asked to take over from {master}")]
    Asked {
        /// The master.
        master: String,
        /// The node that was requested as master.
        successor: String,
    },
    /// The master was asked to switch over to any replica.
    #[error("the master {master} was asked to switch over")]
    Yielding {
        /// The master.
        master: String,
    },
    /// The master was started from an older spec, and should be restarted.
    #[error("the master {master} is due for a restart")]
    Outdated {
        /// The master.
        master: String,
    },
    /// The master's host is being drained, or is `NotReady`.
    #[error("the Kubernetes node running the master {master} is being drained or is not Ready")]
    Draining {
        /// The master.
        master: String,
    },
    /// The master is not in the preferred location, and a node there has been in sync for long enough.
    #[error("the master {master} is not in the preferred location (spec.failover.preferred)")]
    Homing {
        /// The master.
        master: String,
    },
    /// The master's host runs more masters than the host of a replica that has been in sync for a while.
    #[error("the Kubernetes node running the master {master} hosts more masters than others do")]
    Crowded {
        /// The master.
        master: String,
    },
    /// The master cannot write to its disk, and refuses writes.
    #[error("the master {0}")]
    DiskFull(DiskError),
}

impl Departure {
    /// The reason code for failover records.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Stopping { .. } => "MasterStopping",
            Self::Surplus { .. } => "MasterSurplus",
            Self::Asked { .. } => "SuccessorAsked",
            Self::Yielding { .. } => "MasterYielding",
            Self::Outdated { .. } => "MasterOutdated",
            Self::Draining { .. } => "MasterDraining",
            Self::Homing { .. } => "MasterAwayFromHome",
            Self::Crowded { .. } => "MachineCrowded",
            Self::DiskFull(_) => "MasterDiskFull",
        }
    }
}

/// A node that cannot write to its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{node} cannot write to its disk ({error})")]
pub struct DiskError {
    /// The node.
    pub node: String,
    /// The write error that the node reports.
    pub error: String,
}
