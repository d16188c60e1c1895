//! The opinions that the nodes of a shard have of each other.
//!
//! Each node asks the others again and again (`spec.failover.pingInterval`), and reports the results. So any node can tell
//! which nodes are down for one observer, and which for most of them. These are SDOWN and ODOWN of Redis Sentinel, and
//! `fail?` and `fail` of Redis Cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::control::NodeReport;
use crate::id::NodeId;

/// The opinion that a node has of another one of its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opinion {
    /// The other node.
    pub id: NodeId,
    /// Whether the other node has been silent for `spec.failover.downAfter`. A master that says that it does not serve
    /// counts as silent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub down: bool,
    /// Why the other node did not answer the last question; `None` if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<Trouble>,
}

/// Why a node does not answer, as far as another node can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Trouble {
    /// Its machine refuses connections: no process listens.
    Ended,
    /// Its machine refuses connections, but the process asks others. A firewall between them rejects connections.
    Rejected,
    /// It accepts connections and answers nothing. The process is frozen, or its data thread hangs.
    Stuck,
    /// Nothing comes back from its machine.
    Unreachable,
    /// It answers with an error, or with a text that is no report.
    Refuses,
}

impl Trouble {
    /// One word for `INFO` and tables.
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
            Self::Ended => "refuses connections: its process has ended",
            Self::Rejected => "runs, and connections to it are refused: a firewall rejects them",
            Self::Stuck => {
                "takes connections and answers nothing: its process is frozen, or its data thread is stuck"
            }
            Self::Unreachable => "cannot be reached",
            Self::Refuses => "answers with errors: its log says why",
        })
    }
}

/// The opinion that the reporting node has of another one; `None` if it has none.
#[must_use]
pub fn of(report: &NodeReport, id: NodeId) -> Option<&Opinion> {
    report.peers.iter().find(|opinion| opinion.id == id)
}
