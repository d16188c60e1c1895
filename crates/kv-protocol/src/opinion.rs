//! Each node's view ("opinion") of the health of the other nodes in its shard.
//!
//! Every node pings the others periodically (`spec.failover.pingInterval`) and reports the results. Any node
//! can therefore tell whether a node is down for one observer or for a majority. This corresponds to SDOWN
//! and ODOWN in Redis Sentinel, and to `fail?` and `fail` in Redis Cluster.

use std::fmt;

use kv_types::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::control::NodeReport;

/// One node's view of another node in its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opinion {
    /// The other node.
    pub id: NodeId,
    /// Whether the other node has been unresponsive for `spec.failover.downAfter`. A master that reports that
    /// it is not serving counts as unresponsive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub down: bool,
    /// Why the last ping failed. `None` if it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<Trouble>,
}

/// Why a node does not answer, as far as another node can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Trouble {
    /// Connections are refused because no process is listening.
    Ended,
    /// Connections are refused although the process still pings other nodes, so a firewall is rejecting them.
    Rejected,
    /// The node accepts connections but never replies. The process is frozen or its data thread is hung.
    Stuck,
    /// The host does not respond at all.
    Unreachable,
    /// The node replies with an error or an invalid report.
    Refuses,
}

impl Trouble {
    /// A short label for `INFO` output and tables.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Ended => "ended",
            Self::Rejected => "rejected",
            Self::Stuck => "stuck",
            Self::Unreachable => "unreachable",
            Self::Refuses => "refuses",
        }
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ended => "is refusing connections: its process has exited",
            Self::Rejected => "is running, but a firewall is rejecting connections to it",
            Self::Stuck => {
                "accepts connections but is not responding: its process is frozen, or its data thread is \
                 stuck"
            }
            Self::Unreachable => "cannot be reached",
            Self::Refuses => "is returning errors: check its log",
        })
    }
}

/// The reporting node's view of the node `id`, if it has one.
#[must_use]
pub fn of(report: &NodeReport, id: NodeId) -> Option<&Opinion> {
    report.peers.iter().find(|opinion| opinion.id == id)
}
