//! The state of a replica at the node that feeds it.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use kv_core::id::{Epoch, NodeId};

use super::SentFile;

use crate::persist::rdb::Dialect;

/// How far the synchronisation of a replica has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FeedState {
    /// The replica has described itself, but has not asked for the stream yet.
    Handshake,
    /// The replica asked for a part of the stream that this node does not have yet. It gets the answer when this node
    /// has caught up, or at the deadline.
    Ahead {
        /// The history that the replica holds.
        replid: String,
        /// The offset up to which the replica holds it.
        offset: u64,
        /// When the replica gets a full synchronisation instead.
        deadline: Instant,
    },
    /// The replica waits for the next snapshot to begin.
    WaitingForSnapshot {
        /// Since when it waits.
        since: Instant,
    },
    /// The replica's snapshot is being written to a file.
    Saving,
    /// The snapshot is being sent.
    Snapshot,
    /// The whole snapshot was sent, but the replica has not confirmed it yet. Until then nothing may follow the mark at
    /// its end, because Redis expects the mark at the end of the bytes that it has just read.
    Loading,
    /// The replica receives the stream.
    Online,
}

/// A replica that this node feeds.
#[derive(Debug)]
pub struct Feed {
    /// How far the synchronisation has come.
    pub state: FeedState,
    /// The position in the stream of the next byte to send.
    pub position: u64,
    /// The last offset that the replica acknowledged.
    pub acked: u64,
    /// The epoch of the replica's config at that time; 0 if the replica is not a node of this shard.
    pub acked_epoch: Epoch,
    /// The last offset that the replica acknowledged as synced to its disk.
    pub synced: u64,
    /// When the replica last acknowledged anything. While a snapshot is being sent, when it last made progress.
    pub acked_at: Instant,
    /// The port for clients, as announced by the replica.
    pub port: u16,
    /// The address for clients, if the replica announced one.
    pub address: String,
    /// The node id, if the replica is a node of this shard.
    pub node: Option<NodeId>,
    /// The replica accepts a snapshot that ends with a mark.
    pub eof_capable: bool,
    /// The dialect of snapshots that the replica reads. Only Valkey says its version (`REPLCONF version`).
    pub dialect: Dialect,
    /// The replica has said `REPLCONF capa psync2`, as servers do. Tools that fetch a snapshot do not.
    pub is_server: bool,
    /// The replica wants a snapshot, but no stream.
    pub snapshot_only: bool,
    /// The replica wants only the libraries of functions.
    pub libraries_only: bool,
    /// The replica wants the stream after an empty snapshot.
    pub stream_only: bool,
    /// The replica asked by SYNC, and sends no acknowledgements.
    pub silent: bool,
    /// The file with the replica's snapshot, and the range that is still to be read.
    pub file: Option<(Arc<SentFile>, Range<u64>)>,
}

impl Feed {
    /// The dialect of this replica's snapshot. A tool does not say who will read it, so it gets the dialect of files.
    #[must_use]
    pub fn snapshot_dialect(&self, of_files: Dialect) -> Dialect {
        if self.is_server || self.dialect == Dialect::Valkey { self.dialect } else { of_files }
    }

    /// A replica that has just begun its handshake.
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

    /// Whether the replica receives the stream.
    #[must_use]
    pub fn online(&self) -> bool {
        self.state == FeedState::Online
    }

    /// Whether the replica waits for a snapshot, or is receiving one.
    #[must_use]
    pub fn is_filled(&self) -> bool {
        use FeedState::{Loading, Saving, Snapshot, WaitingForSnapshot};
        matches!(self.state, WaitingForSnapshot { .. } | Saving | Snapshot | Loading)
    }

    /// Records an acknowledgement. A replica that has just loaded its snapshot gets the stream from now on.
    pub fn acknowledge(&mut self, offset: u64, now: Instant) {
        self.acked = offset;
        self.acked_at = now;
        if self.state == FeedState::Loading {
            self.state = FeedState::Online;
        }
    }

    /// Whether there is nothing to send yet except for signs of life.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        use FeedState::{Ahead, Saving, WaitingForSnapshot};
        matches!(self.state, Ahead { .. } | WaitingForSnapshot { .. } | Saving)
    }

    /// Whether the replica needs the part of the backlog from its position on.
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
            // As in Valkey, this name lasts as long as a snapshot is being made, even if it is sent meanwhile.
            FeedState::Snapshot if self.file.is_none() => "wait_bgsave",
            FeedState::Snapshot | FeedState::Loading => "send_bulk",
            FeedState::Online => "online",
        }
    }
}
