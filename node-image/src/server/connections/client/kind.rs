//! What a client is, and what it waits for.

use std::time::Instant;

use crate::replication::{Feed, Mark};

/// The key of a client in [`Clients`](crate::server::Clients). It is valid while the client is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientKey(pub usize);

/// The identity that a client has proven.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum User {
    /// None yet; the client must log in first.
    Nobody,
    /// A person or a program. [`Client::account`](super::Client::account) says which commands it may run; control
    /// commands are never among them.
    Default,
    /// The operator, which may run control commands.
    Operator,
    /// Another node of the shard, which may replicate.
    Replica,
}

impl User {
    /// Whether this is the operator or a node.
    #[must_use]
    pub fn is_peer(self) -> bool {
        matches!(self, Self::Operator | Self::Replica)
    }

    /// The user name for ACL commands.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Nobody | Self::Default => "default",
            Self::Operator => kv_core::control::USER,
            Self::Replica => kv_core::control::REPLICATION_USER,
        }
    }
}

/// The purpose of a connection.
#[derive(Debug)]
pub enum Kind {
    /// Requests and replies.
    Normal,
    /// This node feeds a replica.
    Replica(Box<Feed>),
    /// This node follows a parent. The parent's requests are applied without replies.
    Parent,
    /// The master of another shard imports slots from here.
    Export,
    /// This node imports slots from the master of another shard. Its requests are applied without replies.
    Import,
}

/// The groups in which the memory of clients is counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Account {
    /// Clients that may be closed because of `maxmemory-clients`.
    #[default]
    Evictable,
    /// Clients that are never closed for that: the operator, nodes of the shard, and clients with `CLIENT NO-EVICT`.
    Spared,
    /// The parent, and masters of other shards that send or receive slots. A large value on its way must not cause
    /// clients to be closed.
    Source,
    /// Replicas. They have limits of their own, and do not count towards `maxmemory`.
    Replica,
}

/// Why a client's next requests do not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocked {
    /// Writes are held for a switchover. The request stays in the buffer, and runs again afterwards.
    Pause,
    /// The client waits for one of its command's keys.
    Keys,
    /// `WAIT`: until `replicas` nodes have acknowledged `offset`, or until the deadline.
    Wait {
        /// The offset.
        offset: u64,
        /// The number of replicas.
        replicas: usize,
        /// For `WAITAOF`: the data must be on the disks of the replicas. The flag says whether it must be on this
        /// node's disk, too.
        on_disk: Option<bool>,
        /// When the wait ends; `None` for never.
        deadline: Option<Instant>,
    },
    /// `MIGRATE`: until the target has the keys.
    Migrate,
    /// `CLUSTER SETSLOT`: until the replicas have heard of the change, or until the deadline.
    Card {
        /// The revision of this node's record that has the change.
        revision: u64,
        /// Whether the client has named a time, and gets an error after it.
        insists: bool,
        /// When the wait ends; `None` for never.
        deadline: Option<Instant>,
    },
    /// `SHUTDOWN`: until the process ends, or the shutdown is cancelled.
    Shutdown,
    /// `WAITOFFSET`: until this node has reached an offset, or until the deadline.
    Offset {
        /// The history and the offset.
        mark: Mark,
        /// When the wait ends; `None` for never.
        deadline: Option<Instant>,
    },
}

/// Which replies a client gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replies {
    /// All.
    Sent,
    /// No reply to the next command, but to all after it.
    SkipNext,
    /// No reply to the present command, but to all after it.
    Skipped,
    /// No replies until the client switches them on.
    Off,
}

impl Replies {
    /// Whether the present reply is dropped.
    #[must_use]
    pub fn are_muted(self) -> bool {
        matches!(self, Self::Skipped | Self::Off)
    }

    /// The state for the next command.
    #[must_use]
    pub fn of_next_command(self) -> Self {
        match self {
            Self::SkipNext => Self::Skipped,
            Self::Skipped => Self::Sent,
            Self::Sent | Self::Off => self,
        }
    }
}
