//! Counters maintained by the data thread.

use std::time::{Duration, Instant};

use crate::keyspace::Lookups;

/// Counters since the process started.
#[derive(Clone, Debug)]
pub struct Stats {
    /// Accepted connections.
    pub connections: u64,
    /// The minute, in Unix time, of the last warning about a client that sends HTTP requests.
    pub http_minute: u64,
    /// Rejected connections.
    pub rejected_connections: u64,
    /// Clients disconnected because total client memory exceeded the limit.
    pub evicted_clients: u64,
    /// `EVAL` scripts evicted from the script cache.
    pub evicted_scripts: u64,
    /// Clients disconnected for exceeding the query buffer limit.
    pub query_limit_disconnections: u64,
    /// Clients disconnected for exceeding the output buffer limit.
    pub output_limit_disconnections: u64,
    /// Commands executed.
    pub commands: u64,
    /// Commands rejected before execution.
    pub rejected_commands: u64,
    /// Bytes received from clients and from the upstream.
    pub input_bytes: u64,
    /// Reply bytes sent to clients.
    pub output_bytes: u64,
    /// Number of reads from client sockets.
    pub reads: u64,
    /// Number of writes to client sockets.
    pub writes: u64,
    /// Number of client reads performed by I/O threads.
    pub threaded_reads: u64,
    /// Number of client writes handed to I/O threads.
    pub threaded_writes: u64,
    /// Event loop iterations.
    pub turns: u64,
    /// Time spent in the event loop, excluding time spent waiting for events.
    pub busy: Duration,
    /// Keyspace hits and misses of commands that return data from keys.
    pub lookups: Lookups,
    /// The highest value of [`crate::server::Server::used_memory`].
    pub peak_memory: u64,
    /// Replication stream bytes received from the upstream.
    pub replication_input_bytes: u64,
    /// Replication stream bytes sent to replicas.
    pub replication_bytes: u64,
    /// Number of changes to the dataset.
    pub dirty: u64,
    /// Value of `dirty` when the last snapshot was saved.
    pub dirty_at_save: u64,
    /// Expired keys.
    pub expired: u64,
    /// Expired hash fields.
    pub expired_fields: u64,
    /// Percentage of sampled keys with a TTL that had expired, weighted towards recent samples.
    pub stale_percent: f64,
    /// Number of active expiry cycles that were cut short by their time limit.
    pub expiry_cut_short: u64,
    /// Time spent on active expiry.
    pub expiry_time: Duration,
    /// Evicted keys.
    pub evicted: u64,
    /// Total time spent above `maxmemory`, excluding the current period.
    pub over_maxmemory: Duration,
    /// Full resyncs served to replicas.
    pub sync_full: u64,
    /// Snapshots started for replicas.
    pub replica_snapshots: u64,
    /// Partial resyncs served to replicas.
    pub sync_partial_ok: u64,
    /// Partial resync requests that were denied.
    pub sync_partial_err: u64,
    /// Full resyncs performed as a replica.
    pub full_syncs: u64,
    /// Partial resyncs performed as a replica.
    pub partial_syncs: u64,
    /// Stream bytes that this node discarded because the new master never received them.
    pub discarded_bytes: u64,
    /// Replicated commands that failed. Each failure closes the replication link.
    pub stream_refused: u64,
    /// Slots migrated to other shards.
    pub moved_slots: u64,
    /// Total size of the keys in the migrated slots.
    pub moved_bytes: u64,
    /// Skipped items: function libraries that this node could not load, and scripts in the upstream's stream.
    pub stream_left_out: u64,
    /// Why the last attempt to connect to the upstream failed.
    pub last_link_error: String,
    /// The last offset acknowledged to the upstream.
    pub acked_offset: u64,
    /// When the last acknowledgement was sent to the upstream.
    pub last_ack: Instant,
    /// Cluster state messages exchanged between unmanaged nodes, excluding Pub/Sub.
    pub letters: Traffic,
    /// Pub/Sub messages exchanged with other shards.
    pub publications: Traffic,
}

/// Message counts between this node and other nodes. Sizes cover the payload only.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// The number of sent messages.
    pub sent: u64,
    /// Total size of the sent messages.
    pub sent_bytes: u64,
    /// The number of received messages.
    pub received: u64,
    /// Total size of the received messages.
    pub received_bytes: u64,
}

impl Traffic {
    /// Counts a message sent to `nodes` nodes.
    pub(crate) fn count_sent(&mut self, bytes: usize, nodes: usize) {
        self.sent += nodes as u64;
        self.sent_bytes += bytes as u64 * nodes as u64;
    }

    pub(crate) fn count_received(&mut self, bytes: usize) {
        self.received += 1;
        self.received_bytes += bytes as u64;
    }
}

impl Stats {
    /// Counts one sent and one received message with the given sizes.
    pub(crate) fn count_letters(&mut self, sent: usize, received: usize) {
        self.letters.count_sent(sent, 1);
        self.letters.count_received(received);
    }

    /// `CONFIG RESETSTAT`: resets the purely informational counters.
    pub fn reset(&mut self) {
        *self = Self {
            dirty: self.dirty,
            peak_memory: self.peak_memory,
            dirty_at_save: self.dirty_at_save,
            last_link_error: std::mem::take(&mut self.last_link_error),
            ..Self::new(self.last_ack)
        };
    }

    /// All counters at zero.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            connections: 0,
            http_minute: 0,
            rejected_connections: 0,
            evicted_clients: 0,
            evicted_scripts: 0,
            query_limit_disconnections: 0,
            output_limit_disconnections: 0,
            commands: 0,
            rejected_commands: 0,
            input_bytes: 0,
            output_bytes: 0,
            reads: 0,
            writes: 0,
            threaded_reads: 0,
            threaded_writes: 0,
            turns: 0,
            busy: Duration::ZERO,
            lookups: Lookups::default(),
            peak_memory: 0,
            replication_input_bytes: 0,
            replication_bytes: 0,
            dirty: 0,
            dirty_at_save: 0,
            expired: 0,
            expired_fields: 0,
            stale_percent: 0.0,
            expiry_cut_short: 0,
            expiry_time: Duration::ZERO,
            evicted: 0,
            over_maxmemory: Duration::ZERO,
            sync_full: 0,
            replica_snapshots: 0,
            sync_partial_ok: 0,
            sync_partial_err: 0,
            full_syncs: 0,
            partial_syncs: 0,
            discarded_bytes: 0,
            stream_refused: 0,
            moved_slots: 0,
            moved_bytes: 0,
            stream_left_out: 0,
            last_link_error: String::new(),
            acked_offset: 0,
            last_ack: now,
            letters: Traffic::default(),
            publications: Traffic::default(),
        }
    }
}
