//! Heartbeats: how a node shows that it works while its data thread cannot answer.
//!
//! A connection on which `KV HEARTBEAT` was sent leaves the data thread, and takes no other command from then on. Its own
//! thread answers each `KV HEARTBEAT [id epoch]` with a [`Heartbeat`] as JSON. With the arguments a node says that it is alive
//! itself; as with `KV PING`, the master of this epoch gets a lease by the answer. The first answer on a connection grants none.
//!
//! Nodes of older releases refuse the command. They count as silent while they are busy.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::{Epoch, NodeId};

/// The directive that has `spec.failover.busyAfter`, in milliseconds.
pub const BUSY_AFTER: &str = "kv-busy-after";

/// The answer to `KV HEARTBEAT`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Heartbeat {
    /// The node that answers.
    pub id: NodeId,
    /// Whether its data thread is idle, or has been computing for less than `busyAfter`. If not, the node counts as silent.
    pub alive: bool,
    /// Whether the node that asked has got a lease.
    pub granted: bool,
    /// The epoch and the master of its config; `None` if it has none.
    pub config: Option<(Epoch, NodeId)>,
    /// What its data thread has been computing for a while.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub busy: Option<Busy>,
}

/// The work that keeps a data thread from answering.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Busy {
    /// For how many milliseconds the thread has not answered.
    pub for_ms: u64,
    /// The name of the command that runs; `None` between commands, and for those that take constant time.
    pub command: Option<String>,
    /// The id and the address of the command's client; `None` if the command comes from the replication stream.
    pub client: Option<(u64, String)>,
}

impl fmt::Display for Busy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.command, &self.client) {
            (Some(command), Some((id, address))) => write!(f, "{command} of client {id} at {address}"),
            (Some(command), None) => write!(f, "{command} from the replication stream"),
            (None, _) => f.write_str("many requests, or work of its own"),
        }
    }
}
