//! The errors of a control request.

use kv_protocol::opinion::Trouble;
use kv_types::id::Epoch;

/// Why a request to a node failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The address is unreachable.
    #[error("{node} is not responding at {address}: {why}")]
    Unreachable {
        /// The node's name.
        node: String,
        /// Host and port that were tried.
        address: String,
        /// The connection error.
        why: String,
    },
    /// A process accepts connections at the address but does not reply.
    #[error("{node} accepts connections at {address} but is not responding: {why}")]
    Stuck {
        /// The node's name.
        node: String,
        /// Host and port that were tried.
        address: String,
        /// Which reply timed out.
        why: String,
    },
    /// The connection was refused, so no process is listening.
    #[error("{node} is not listening at {address}: connection refused")]
    Refused {
        /// The node's name.
        node: String,
        /// Host and port that were tried.
        address: String,
    },
    /// The node promised a newer epoch, to another operator or in an earlier pass.
    #[error("{node} rejected a stale epoch; its latest is epoch {newer}")]
    StaleEpoch {
        /// The node's name.
        node: String,
        /// The newest epoch that the node knows.
        newer: Epoch,
    },
    /// The node recently heard from its master and will not vote to replace it.
    #[error("{node} is still in contact with the master and will not vote to replace it")]
    Sticky {
        /// The node's name.
        node: String,
    },
    /// Another node, or a node of another cluster or shard, listens at the address.
    #[error("{node} is not the node listening at {address}: {why}")]
    WrongCluster {
        /// The node's name.
        node: String,
        /// Host and port that were tried.
        address: String,
        /// The node's explanation.
        why: String,
    },
    /// The node replied with an error or an invalid report.
    #[error("{node} replied {why:?} to {command}")]
    Protocol {
        /// The node's name.
        node: String,
        /// The command.
        command: &'static str,
        /// The node's reply.
        why: String,
    },
}

impl ClientError {
    /// What the error implies about the node's health, or `None` if a healthy node rejected the request.
    #[must_use]
    pub const fn trouble(&self) -> Option<Trouble> {
        match self {
            Self::Unreachable { .. } => Some(Trouble::Unreachable),
            Self::Stuck { .. } => Some(Trouble::Stuck),
            Self::Refused { .. } => Some(Trouble::Ended),
            Self::WrongCluster { .. } | Self::Protocol { .. } => Some(Trouble::Refuses),
            Self::StaleEpoch { .. } | Self::Sticky { .. } => None,
        }
    }
}
