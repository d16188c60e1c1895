//! Why a master is replaced: it was lost, or it should go.

use serde::{Deserialize, Serialize};

/// What became of a master that no longer serves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Loss {
    /// Its process has ended.
    #[error("the master {master} has exited")]
    Exited {
        /// The master.
        master: String,
    },
    /// It has not answered for too long. The text does not say for how long: each new text would cause another event, and
    /// another write of the status.
    #[error("the master {master} does not answer")]
    Silent {
        /// The master.
        master: String,
        /// For how long it has been silent.
        silent_ms: u64,
    },
    /// It was restarted, and may have lost the last writes.
    #[error("the master {master} was restarted")]
    Restarted {
        /// The master.
        master: String,
    },
    /// Its provider starts another process in its place.
    #[error("the master {master} is being started anew")]
    Replaced {
        /// The master.
        master: String,
    },
    /// A new node has its name, without its data.
    #[error("the master {master} has come back without its data")]
    Reborn {
        /// The master.
        master: String,
    },
    /// There is no such node any more.
    #[error("the master {master} is gone")]
    Absent {
        /// The master.
        master: String,
    },
    /// The witness voted for another master, which does not answer.
    #[error("{master} is not the master any more, and the one that was elected after it does not answer")]
    Superseded {
        /// The master of the newest config in sight.
        master: String,
    },
    /// It promised a newer epoch and refuses writes.
    #[error("the master {master} has stepped down")]
    Fenced {
        /// The master.
        master: String,
    },
}

impl Loss {
    /// Whether the master certainly acknowledges no more writes. Other nodes may still hear a silent master. A pod that is
    /// gone from the API server, or was replaced, may still run on a machine that is out of reach.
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

    /// The code for events and receipts.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Exited { .. } => "MasterExited",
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

/// Why a serving master should go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Departure {
    /// It is being deleted, or was told to stop.
    #[error("the master {master} is about to stop")]
    Stopping {
        /// The master.
        master: String,
    },
    /// The spec asks for fewer nodes.
    #[error("the master {master} is to be removed, since the shard has more nodes than it needs")]
    Surplus {
        /// The master.
        master: String,
    },
    /// Another node was asked to lead.
    #[error("{successor} was asked to lead in place of {master}")]
    Asked {
        /// The master.
        master: String,
        /// The node that was asked.
        successor: String,
    },
    /// It was asked to switch over to any replica.
    #[error("the master {master} was asked for a switchover")]
    Yielding {
        /// The master.
        master: String,
    },
    /// It was started from an older spec, and should be restarted.
    #[error("the master {master} is due for a restart")]
    Outdated {
        /// The master.
        master: String,
    },
    /// Its machine is being drained.
    #[error("the machine of the master {master} is being drained")]
    Draining {
        /// The master.
        master: String,
    },
    /// Masters should live elsewhere, and a node there has been in sync for long enough.
    #[error("the master {master} is not at the preferred place (spec.failover.preferred)")]
    Homing {
        /// The master.
        master: String,
    },
    /// Its machine has more masters than the machine of a replica that has been in sync for long.
    #[error("the machine of the master {master} has more masters than others")]
    Crowded {
        /// The master.
        master: String,
    },
    /// It cannot write to its disk, and refuses writes.
    #[error("the master {0}")]
    DiskFull(DiskError),
}

impl Departure {
    /// The code for receipts.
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
    /// The error that it reports.
    pub error: String,
}
