//! The differences between a shard's config and the next one.

use std::fmt;

use kv_protocol::quorum::Acknowledge;
use kv_types::slot::SlotSet;
use serde::{Deserialize, Serialize};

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
    /// A member gets a different upstream.
    Moves {
        /// The node.
        node: String,
        /// The node's new upstream.
        parent: String,
    },
    /// A member promised an epoch in an abandoned election, and needs a newer configuration to work again.
    TakesBack {
        /// The node.
        node: String,
    },
    /// Only the epoch changes, because nodes have agreed to a new one.
    Stays,
    /// The acknowledgement mode changes.
    Acknowledges {
        /// The new mode.
        mode: Acknowledge,
    },
    /// The topology changes with no effect until the next master, since all replicas already replicate from
    /// the current one.
    Reshapes,
    /// The shard's source or its settings change.
    Follows {
        /// The external source server.
        source: String,
    },
    /// The shard stops replicating from its source and starts accepting writes.
    CutsOver {
        /// The external source server.
        source: String,
    },
    /// The failover settings change.
    FailsOver,
    /// The overlap of the old and the new quorum ends.
    Settles,
    /// Slots of another shard will be imported. If the import fails, the master deletes the keys that have arrived.
    Awaits {
        /// The slots being migrated.
        slots: SlotSet,
        /// Index of the source shard.
        from: u16,
    },
    /// The shard hands over ownership of slots to another shard.
    Gives {
        /// The slots being migrated.
        slots: SlotSet,
        /// Index of the target shard.
        to: u16,
    },
    /// The shard takes ownership of slots from another shard.
    Takes {
        /// The slots being migrated.
        slots: SlotSet,
        /// Index of the source shard.
        from: u16,
    },
    /// The target shard now serves the migrated slots, so this shard can delete its copy of their data.
    ForgetsGiven {
        /// The migrated slots.
        slots: SlotSet,
    },
    /// The migration is complete, and its certificate is no longer needed.
    ForgetsTaken {
        /// The migrated slots.
        slots: SlotSet,
    },
}

impl Change {
    /// Whether the change is part of a slot migration.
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

    /// Whether the change is internal: neither requested by users nor visible to them.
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
            Self::Adds { node } => write!(f, "adding {node} as a replica"),
            Self::Replaces { node } => {
                write!(f, "{node} has come back empty and will do a full resync")
            }
            Self::Removes { node } => write!(f, "removing the replica {node}"),
            Self::Moves { node, parent } => write!(f, "{node} will replicate from {parent}"),
            Self::TakesBack { node } => {
                write!(f, "readmitting {node} after an abandoned election")
            }
            Self::Stays => {
                write!(f, "confirming the current master and replicas")
            }
            Self::Acknowledges { mode } => write!(f, "setting the write acknowledgement mode to {mode}"),
            Self::Reshapes => write!(f, "applying spec.replication.topology"),
            Self::Follows { source } => write!(f, "replicating from {source}"),
            Self::CutsOver { source } => {
                write!(f, "all data from {source} has arrived; stopping replication and accepting writes")
            }
            Self::FailsOver => write!(f, "applying spec.failover"),
            Self::Settles => {
                write!(f, "completing the last change to the replicas or the acknowledgement mode")
            }
            Self::Awaits { slots, from } => write!(f, "preparing to import slots {slots} from shard {from}"),
            Self::Gives { slots, to } => write!(f, "handing over slots {slots} to shard {to}"),
            Self::Takes { slots, from } => write!(f, "taking over slots {slots} from shard {from}"),
            Self::ForgetsGiven { slots } => {
                write!(f, "deleting the keys in slots {slots}, which another shard now serves")
            }
            Self::ForgetsTaken { slots } => write!(f, "completing the migration of slots {slots}"),
        }
    }
}
