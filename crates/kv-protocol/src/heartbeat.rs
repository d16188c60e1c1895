//! Heartbeats, which show that a node is alive while its data thread is too busy to reply.
//!
//! After `KV HEARTBEAT`, a connection moves from the data thread to a dedicated thread and accepts no other
//! commands. That thread replies to each `KV HEARTBEAT [id epoch]` with a [`Heartbeat`] as JSON. By passing
//! the arguments, the sender states that it is alive too. As with `KV PING`, the reply grants a lease if the
//! sender is the master of that epoch. The first reply on a connection never grants one.
//!
//! A master whose own heartbeats do not reach a voter asks for a lease in its replies to that voter. The voter
//! grants it by appending `GRANT` to its next request on the same connection. That lease starts at the time of
//! the reply. A master that cannot open connections therefore keeps serving.
//!
//! Otherwise, the sender appends the offset of its last write as `OFFSET n`, if the receiver's replies have one. A
//! replica therefore knows what it lacks for as long as either of the two connections works.
//!
//! If the replies say that too many voters have revoked its lease to renew it, a master gives up the lease, and
//! appends `RELEASE n` for those voters instead. They can then vote without waiting for the lease to expire.
//!
//! Older releases reject the command, so their nodes appear unresponsive while busy.

use std::fmt;
use std::time::Duration;

use kv_types::id::{Epoch, NodeId};
use serde::{Deserialize, Serialize};

use crate::health::Strain;

/// The directive that carries `spec.failover.busyAfter`, in milliseconds.
pub const BUSY_AFTER: &str = "kv-busy-after";

/// The optional last arguments of a heartbeat. Each is a response to the previous reply on the same connection.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Addition {
    /// The sender grants the lease that the receiver requested.
    Grant,
    /// The offset of the sender's last write.
    Offset(u64),
    /// The sender has given up its lease, and has acknowledged no write beyond this offset.
    Release(u64),
}

impl Addition {
    /// The request's arguments.
    #[must_use]
    pub fn to_args(self) -> Vec<String> {
        match self {
            Self::Grant => vec!["GRANT".into()],
            Self::Offset(offset) => vec!["OFFSET".into(), offset.to_string()],
            Self::Release(offset) => vec!["RELEASE".into(), offset.to_string()],
        }
    }

    /// The inverse of [`Addition::to_args`]. Returns `None` for any other arguments.
    #[must_use]
    pub fn from_args(args: &[&str]) -> Option<Self> {
        match args {
            ["GRANT"] => Some(Self::Grant),
            ["OFFSET", offset] => offset.parse().ok().map(Self::Offset),
            ["RELEASE", offset] => offset.parse().ok().map(Self::Release),
            _ => None,
        }
    }
}

/// The reply to `KV HEARTBEAT`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Heartbeat {
    /// The replying node.
    pub id: NodeId,
    /// Whether the data thread is idle or has been busy for less than `busyAfter`. If false, the node is
    /// considered unresponsive.
    pub alive: bool,
    /// Whether the sender was granted a lease.
    pub granted: bool,
    /// Whether the replying node is the master, and asks the sender for a lease.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub requests_lease: bool,
    /// Whether the replying node has stopped renewing its master's lease.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub revoked: bool,
    /// The replication offset of the node's last write.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
    /// The epoch and master in the node's shard configuration; `None` if the node has no configuration.
    pub config: Option<(Epoch, NodeId)>,
    /// What the data thread is doing, if it has been busy for a while.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub busy: Option<Busy>,
    /// How long the data thread has recently kept requests waiting. `None` for older releases.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strain: Option<Strain>,
}

impl Heartbeat {
    /// The time until the next heartbeat. It is short while an election may be waiting for the lease's release.
    #[doc(hidden)]
    #[must_use]
    pub fn next_after(&self, interval: Duration) -> Duration {
        if self.revoked { interval.min(Duration::from_millis(50)) } else { interval }
    }
}

/// The work that keeps a data thread from answering.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Busy {
    /// How long the thread has been busy, in milliseconds.
    pub for_ms: u64,
    /// The name of the running command. `None` between commands and for constant-time commands.
    pub command: Option<String>,
    /// The id and the address of the command's client; `None` if the command comes from the replication stream.
    pub client: Option<(u64, String)>,
}

impl fmt::Display for Busy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.command, &self.client) {
            (Some(command), Some((id, address))) => write!(f, "{command} from client {id} at {address}"),
            (Some(command), None) => write!(f, "{command} from the replication stream"),
            (None, _) => f.write_str("a backlog of requests or internal tasks"),
        }
    }
}
