//! The differences between a shard's config and the next one.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::quorum::Acknowledge;
use crate::slot::SlotSet;

/// One difference between a shard's config and the next one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// A node becomes a member.
    Adds {
        /// The node.
        node: String,
    },
    /// A blank node takes the place of a member of the same name.
    Replaces {
        /// The node.
        node: String,
    },
    /// A node is no longer a member.
    Removes {
        /// The node.
        node: String,
    },
    /// A member is fed by another parent.
    Moves {
        /// The node.
        node: String,
        /// Its new parent.
        parent: String,
    },
    /// A member promised an epoch in an election that came to nothing. It needs a newer config to work again.
    TakesBack {
        /// The node.
        node: String,
    },
    /// Only the epoch changes, because nodes have agreed to a new one.
    Stays,
    /// Writes are acknowledged in another way.
    Acknowledges {
        /// The new way.
        mode: Acknowledge,
    },
    /// The topology changes for the next master. The present master feeds all replicas already.
    Reshapes,
    /// The shard follows another source, or the same one with other settings.
    Follows {
        /// The source.
        source: String,
    },
    /// The shard no longer follows its source, and takes writes.
    CutsOver {
        /// The source.
        source: String,
    },
    /// The settings of failover change.
    FailsOver,
    /// The overlap of the old and the new quorum ends.
    Settles,
    /// Slots of another shard will be imported. If the import fails, the master deletes the keys that have arrived.
    Awaits {
        /// The slots.
        slots: SlotSet,
        /// Index of the other shard.
        from: u16,
    },
    /// Slots are given to another shard.
    Gives {
        /// The slots.
        slots: SlotSet,
        /// Index of the other shard.
        to: u16,
    },
    /// Slots are taken from another shard.
    Takes {
        /// The slots.
        slots: SlotSet,
        /// Index of the other shard.
        from: u16,
    },
    /// The other shard serves the slots that were given away, so the data here can be deleted.
    ForgetsGiven {
        /// The slots.
        slots: SlotSet,
    },
    /// The move is over, and its certificate is no longer needed.
    ForgetsTaken {
        /// The slots.
        slots: SlotSet,
    },
}

impl Change {
    /// Whether the change is part of a move of slots.
    pub(super) fn is_transfer(&self) -> bool {
        matches!(
            self,
            Self::Awaits { .. }
                | Self::Gives { .. }
                | Self::Takes { .. }
                | Self::ForgetsGiven { .. }
                | Self::ForgetsTaken { .. }
        )
    }

    /// Whether the change makes no difference that a user has asked for or would notice.
    pub(super) fn is_bookkeeping(&self) -> bool {
        self.is_transfer() || matches!(self, Self::Stays | Self::Settles | Self::TakesBack { .. })
    }

    pub(super) fn code(&self) -> &'static str {
        match self {
            Self::Adds { .. } => "ReplicaAdded",
            Self::Replaces { .. } => "ReplicaReplaced",
            Self::Removes { .. } => "ReplicaRemoved",
            Self::Moves { .. } => "ReplicaMoved",
            Self::TakesBack { .. } => "ReplicaTakenBack",
            Self::Stays => "EpochRenewed",
            Self::Acknowledges { .. } => "AcknowledgeChanged",
            Self::Reshapes => "TopologyChanged",
            Self::Follows { .. } => "SourceChanged",
            Self::CutsOver { .. } => "CutOver",
            Self::FailsOver => "FailoverChanged",
            Self::Settles => "MembersSettled",
            Self::Awaits { .. } => "SlotsAwaited",
            Self::Gives { .. } => "SlotsGiven",
            Self::Takes { .. } => "SlotsTaken",
            Self::ForgetsGiven { .. } => "SlotsLeft",
            Self::ForgetsTaken { .. } => "SlotsMoved",
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Adds { node } => write!(f, "adds {node} as a replica"),
            Self::Replaces { node } => {
                write!(f, "{node} has come back empty, and gets a full copy of the data")
            }
            Self::Removes { node } => write!(f, "removes the replica {node}"),
            Self::Moves { node, parent } => write!(f, "{node} replicates from {parent}"),
            Self::TakesBack { node } => {
                write!(f, "takes {node} back after an election that was not completed")
            }
            Self::Stays => {
                write!(f, "confirms the present master and replicas")
            }
            Self::Acknowledges { mode } => write!(f, "sets the acknowledgement of writes to {mode}"),
            Self::Reshapes => write!(f, "applies spec.replication.topology"),
            Self::Follows { source } => write!(f, "follows {source}"),
            Self::CutsOver { source } => {
                write!(f, "has all data of {source}, stops following it, and takes writes")
            }
            Self::FailsOver => write!(f, "applies spec.failover"),
            Self::Settles => write!(f, "completes the last change of replicas or acknowledgement"),
            Self::Awaits { slots, from } => write!(f, "awaits the slots {slots} of shard {from}"),
            Self::Gives { slots, to } => write!(f, "gives the slots {slots} to shard {to}"),
            Self::Takes { slots, from } => write!(f, "takes the slots {slots} of shard {from}"),
            Self::ForgetsGiven { slots } => {
                write!(f, "deletes the slots {slots}, which another shard serves")
            }
            Self::ForgetsTaken { slots } => write!(f, "ends the move of the slots {slots}"),
        }
    }
}
