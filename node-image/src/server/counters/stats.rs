//! Counters of the data thread.

use std::time::{Duration, Instant};

use crate::keyspace::Lookups;

/// Counters since the process started.
#[derive(Clone, Debug)]
pub struct Stats {
    /// Accepted connections.
    pub connections: u64,
    /// The minute, in Unix time, of the last warning about a client that sends HTTP requests.
    pub http_minute: u64,
    /// Refused connections.
    pub rejected_connections: u64,
    /// Clients that were closed because all clients together took too much memory.
    pub evicted_clients: u64,
    /// Scripts of `EVAL` that were forgotten to make way for others.
    pub evicted_scripts: u64,
    /// Clients that were closed because a request was too large.
    pub query_limit_disconnections: u64,
    /// Clients that were closed because they did not read their replies.
    pub output_limit_disconnections: u64,
    /// Commands that have run.
    pub commands: u64,
    /// Commands that were refused before they ran.
    pub rejected_commands: u64,
    /// Bytes received from clients and from the parent.
    pub input_bytes: u64,
    /// Bytes of replies.
    pub output_bytes: u64,
    /// How often data was read from a client.
    pub reads: u64,
    /// How often data was written to a client.
    pub writes: u64,
    /// How often an I/O thread has read from a client.
    pub threaded_reads: u64,
    /// How often an I/O thread got data to write to a client.
    pub threaded_writes: u64,
    /// Turns of the event loop.
    pub turns: u64,
    /// The time that these took, without waiting for events.
    pub busy: Duration,
    /// The look-ups of commands whose reply shows what keys hold.
    pub lookups: Lookups,
    /// The highest value of [`crate::server::Server::used_memory`].
    pub peak_memory: u64,
    /// Bytes of the replication stream received from the parent.
    pub replication_input_bytes: u64,
    /// Bytes of the replication stream sent to replicas.
    pub replication_bytes: u64,
    /// Changes of data.
    pub dirty: u64,
    /// Changes of data when the last snapshot was saved.
    pub dirty_at_save: u64,
    /// Expired keys.
    pub expired: u64,
    /// Expired fields of hashes.
    pub expired_fields: u64,
    /// The percentage of expired keys among the keys with an expiry that were checked. The latest checks count most.
    pub stale_percent: f64,
    /// How often the time was over before the search for expired keys had found enough.
    pub expiry_cut_short: u64,
    /// The time spent on the search for expired keys.
    pub expiry_time: Duration,
    /// Evicted keys.
    pub evicted: u64,
    /// The time for which more than `maxmemory` was used, not counting the present period.
    pub over_maxmemory: Duration,
    /// Full synchronisations that this node has given to replicas.
    pub sync_full: u64,
    /// Snapshots that were begun for replicas.
    pub replica_snapshots: u64,
    /// Partial synchronisations that this node has given to replicas.
    pub sync_partial_ok: u64,
    /// Requests for a partial synchronisation that could not be fulfilled.
    pub sync_partial_err: u64,
    /// Full synchronisations of this node with a parent.
    pub full_syncs: u64,
    /// Partial synchronisations of this node with a parent.
    pub partial_syncs: u64,
    /// Bytes of the stream that this node has discarded, because a new master never had them.
    pub discarded_bytes: u64,
    /// Commands of the parent's stream that failed. Each of them ended the connection.
    pub stream_refused: u64,
    /// Slots that were given to other shards.
    pub moved_slots: u64,
    /// The size of the keys in these slots.
    pub moved_bytes: u64,
    /// Libraries of functions that could not be used here, and scripts in the parent's stream.
    pub stream_left_out: u64,
    /// Why the last attempt to connect to the parent failed.
    pub last_link_error: String,
    /// The last offset that was acknowledged to the parent.
    pub acked_offset: u64,
    /// When the last acknowledgement was sent to the parent.
    pub last_ack: Instant,
    /// What nodes without an operator have told each other about the cluster, without the messages for subscribers.
    pub letters: Traffic,
    /// The messages for subscribers that went to and came from other shards.
    pub publications: Traffic,
}

/// Messages between this node and others. The bytes are those of their contents.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// The number of sent messages.
    pub sent: u64,
    /// Their size.
    pub sent_bytes: u64,
    /// The number of received messages.
    pub received: u64,
    /// Their size.
    pub received_bytes: u64,
}

impl Traffic {
    /// Counts a message that goes to so many nodes.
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
    /// Counts a question and its answer, by their sizes.
    pub(crate) fn count_letters(&mut self, sent: usize, received: usize) {
        self.letters.count_sent(sent, 1);
        self.letters.count_received(received);
    }

    /// `CONFIG RESETSTAT`: resets the counters that are meant for people.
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
