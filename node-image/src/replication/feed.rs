//! The state that an upstream keeps for each connected replica, called a feed.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use kv_types::id::{Epoch, NodeId};

use super::SentFile;

use crate::persist::rdb::Dialect;

/// A replica's synchronisation phase.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FeedState {
    /// The replica has identified itself but has not requested the stream yet.
    Handshake,
    /// The replica requested an offset that this node has not reached yet. The reply is deferred until this
    /// node catches up or the deadline passes.
    Ahead {
        /// The replica's replication ID.
        replid: String,
        /// The replica's offset.
        offset: u64,
        /// When to fall back to a full resync.
        deadline: Instant,
    },
    /// The replica is waiting for the next snapshot to start.
    WaitingForSnapshot {
        /// When the wait started.
        since: Instant,
    },
    /// The replica's snapshot is being written to a file.
    Saving,
    /// The snapshot is being sent.
    Snapshot,
    /// The snapshot has been sent but not yet acknowledged. Until it is, nothing may be sent after the EOF
    /// marker, because Redis only looks for the marker at the end of each read.
    Loading,
    /// The replica is receiving the stream.
    Online,
}

/// A replica connected to this node.
#[derive(Debug)]
pub struct Feed {
    /// The synchronisation phase.
    pub state: FeedState,
    /// Stream position of the next byte to send.
    pub position: u64,
    /// The last offset that the replica acknowledged.
    pub acked: u64,
    /// The replica's configuration epoch at its last acknowledgement, or 0 if it is not a member of this
    /// shard.
    pub acked_epoch: Epoch,
    /// The last offset that the replica acknowledged as synced to its disk.
    pub synced: u64,
    /// When the replica last acknowledged anything. While a snapshot is being sent, when it last made progress.
    pub acked_at: Instant,
    /// The client port announced by the replica.
    pub port: u16,
    /// The client address announced by the replica, if any.
    pub address: String,
    /// The node id, if the replica is a node of this shard.
    pub node: Option<NodeId>,
    /// The replica accepts snapshots terminated by an EOF marker.
    pub eof_capable: bool,
    /// The RDB dialect that the replica can read. Only Valkey announces its version (`REPLCONF version`).
    pub dialect: Dialect,
    /// The replica sent `REPLCONF capa psync2`. Servers do this, whereas tools that fetch a snapshot do not.
    pub is_server: bool,
    /// The replica wants a snapshot, but no stream.
    pub snapshot_only: bool,
    /// The replica wants only the function libraries.
    pub libraries_only: bool,
    /// The replica wants the stream after an empty snapshot.
    pub stream_only: bool,
    /// The replica connected with SYNC and sends no acknowledgements.
    pub silent: bool,
    /// The replica's snapshot file and the byte range that remains to be read.
    pub file: Option<(Arc<SentFile>, Range<u64>)>,
}

impl Feed {
    /// The RDB dialect to send to this replica. A tool does not indicate which server will load the snapshot,
    /// so it gets the dialect used for files.
    #[must_use]
    pub fn snapshot_dialect(&self, of_files: Dialect) -> Dialect {
        if self.is_server || self.dialect == Dialect::Valkey { self.dialect } else { of_files }
    }

    /// Creates the state for a replica that has just started its handshake.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            state: FeedState::Handshake,
            position: 0,
            acked: 0,
            acked_epoch: Epoch(0),
            synced: 0,
            acked_at: now,
            port: 0,
            address: String::new(),
            node: None,
            eof_capable: false,
            dialect: Dialect::Redis,
            is_server: false,
            snapshot_only: false,
            libraries_only: false,
            stream_only: false,
            silent: false,
            file: None,
        }
    }

    /// Whether the replica is receiving the stream.
    #[must_use]
    pub fn online(&self) -> bool {
        self.state == FeedState::Online
    }

    /// Whether the replica is waiting for or receiving a snapshot.
    #[must_use]
    pub fn is_filled(&self) -> bool {
        use FeedState::{Loading, Saving, Snapshot, WaitingForSnapshot};
        matches!(self.state, WaitingForSnapshot { .. } | Saving | Snapshot | Loading)
    }

    /// Records an acknowledgement. A replica that has just loaded its snapshot goes online.
    pub fn acknowledge(&mut self, offset: u64, now: Instant) {
        self.acked = offset;
        self.acked_at = now;
        if self.state == FeedState::Loading {
            self.state = FeedState::Online;
        }
    }

    /// Whether there is nothing to send yet other than keepalives.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        use FeedState::{Ahead, Saving, WaitingForSnapshot};
        matches!(self.state, Ahead { .. } | WaitingForSnapshot { .. } | Saving)
    }

    /// Whether the backlog must be retained from this replica's position onwards.
    #[must_use]
    pub fn needs_backlog(&self) -> bool {
        use FeedState::{Loading, Online, Saving, Snapshot};
        matches!(self.state, Online | Saving | Snapshot | Loading)
    }

    /// The name of the state in `INFO replication`.
    #[must_use]
    pub fn state_name(&self) -> &'static str {
        match self.state {
            FeedState::Handshake
            | FeedState::Ahead { .. }
            | FeedState::WaitingForSnapshot { .. }
            | FeedState::Saving => "wait_bgsave",
            // As in Valkey, report this state while the snapshot is being generated, even if it is already
            // being streamed.
            FeedState::Snapshot if self.file.is_none() => "wait_bgsave",
            FeedState::Snapshot | FeedState::Loading => "send_bulk",
            FeedState::Online => "online",
        }
    }
}
