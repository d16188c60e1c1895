//! Provides the status and the metrics for the health endpoint.

use kv_protocol::control::{DataState, LinkState, NodeState};

use crate::health::{Metric, Status};
use crate::server::counters::hit_rates::estimated_hits;
use crate::server::counters::memory::Memory;
use crate::server::storage::eviction::has_evictable_keys;
use crate::server::{PauseReason, Server};

fn gauge(name: &'static str, help: &'static str, value: f64) -> Metric {
    Metric { name, kind: "gauge", help, labels: Vec::new(), value }
}

fn counter(name: &'static str, help: &'static str, value: u64) -> Metric {
    Metric { kind: "counter", ..gauge(name, help, value as f64) }
}

impl Server {
    /// Updates the status that the health endpoint shows.
    pub(in crate::server) fn publish(&self) {
        self.shared.publish(Status { not_ready: self.not_ready(), loading: false, metrics: self.metrics() });
        self.shared.publish_commands(self.tally.exported());
    }

    /// The reason why this node should not receive client traffic, or `None` if it is ready.
    fn not_ready(&self) -> Option<String> {
        if self.ending.rejects_connections() {
            return Some("shutting down: clients should connect elsewhere".to_owned());
        }
        if self.replication.link().is_none()
            && let Some(error) = self.storage.disk_error(&self.log, &self.tunables)
        {
            return Some(error);
        }
        let streaming = self.replication.link().is_none_or(|link| link.state() == LinkState::Streaming);
        match self.routing.state() {
            _ if !self.routing.is_managed() => (!streaming).then(|| {
                let why = &self.stats.last_link_error;
                let colon = if why.is_empty() { "" } else { ": " };
                format!("the link to the master is down{colon}{why}")
            }),
            NodeState::Master => None,
            NodeState::Replica if self.is_stale() => {
                Some("the data is older than replica-max-staleness allows".to_owned())
            }
            NodeState::Replica if streaming && self.routing.data() == DataState::Live => None,
            NodeState::Replica => Some("the link to the upstream is down".to_owned()),
            NodeState::Blank => Some("waiting for the initial config".to_owned()),
            NodeState::Joining => Some("restarted as a master: waiting for a newer config".to_owned()),
            NodeState::Fenced => Some("a new epoch was promised: waiting for its config".to_owned()),
        }
    }

    /// The node's current role, data and replication state.
    fn state_metrics(&self, memory: &Memory) -> Vec<Metric> {
        let parents = usize::from(self.replication.link().is_some_and(|link| link.client().is_some()));
        let master = self.replication.link().is_none() && self.routing.may_write();
        let durability = self.gate.durability.report(&self.routing);
        let age =
            self.replication.data_age_ms(&self.log, &self.routing, self.clock).filter(|age| *age < u64::MAX);
        let link_up = self.replication.link().is_none_or(|link| link.client().is_some());
        vec![
            gauge(
                "kv_up",
                "Whether the node is ready to serve in its role.",
                f64::from(u8::from(self.not_ready().is_none())),
            ),
            gauge("kv_master", "Whether the node is accepting writes.", f64::from(u8::from(master))),
            gauge(
                "kv_epoch",
                "Highest epoch that the node has promised in an election.",
                self.routing.promised().0 as f64,
            ),
            gauge("kv_keys", "Keys in all databases.", self.keyspace.total() as f64),
            gauge("kv_data_bytes", "Estimated bytes of keys and values.", self.keyspace.data_bytes() as f64),
            gauge(
                "kv_memory_used_bytes",
                "Memory counted towards maxmemory: data, client buffers and the backlog.",
                self.footprint().used() as f64,
            ),
            gauge("kv_memory_max_bytes", "maxmemory; 0 for no limit.", self.tunables.maxmemory as f64),
            gauge(
                "kv_memory_evicts",
                "Whether there are keys that maxmemory-policy may evict.",
                f64::from(u8::from(has_evictable_keys(&self.keyspace, &self.tunables))),
            ),
            gauge(
                "kv_disk_failing",
                "Whether the last write of the append-only file, a snapshot or the node's state failed.",
                f64::from(u8::from(self.storage.is_disk_failing(&self.log, &self.routing))),
            ),
            gauge("kv_memory_resident_bytes", "Resident set size of the process.", memory.resident as f64),
            gauge(
                "kv_memory_limit_bytes",
                "Effective memory limit: maxmemory, or less if the process would grow too large; 0 for no \
                 limit.",
                self.storage.memory_limit(&self.tunables).unwrap_or(0) as f64,
            ),
            counter(
                "kv_compaction_moved_blocks_total",
                "Memory blocks moved by defragmentation.",
                self.storage.compaction.moved,
            ),
            gauge("kv_connected_clients", "Connected clients.", self.clients.normal(parents) as f64),
            gauge("kv_max_clients", "maxclients.", self.tunables.maxclients as f64),
            gauge("kv_connected_replicas", "Connected replicas.", self.clients.replicas().len() as f64),
            gauge("kv_replication_offset_bytes", "Replication offset in bytes.", self.log.offset() as f64),
            gauge(
                "kv_replication_link_up",
                "Whether the link to the upstream is up; 1 on a master.",
                f64::from(u8::from(link_up)),
            ),
            gauge(
                "kv_durable_offset_bytes",
                "Offset replicated to as many nodes as spec.replication.acknowledge requires.",
                durability.map_or(self.log.offset(), |known| known.durable) as f64,
            ),
            gauge(
                "kv_degraded",
                "Whether writes are acknowledged without the replicas that SemiSync requires.",
                f64::from(u8::from(durability.is_some_and(|known| known.degraded))),
            ),
            gauge(
                "kv_max_lag_exceeded",
                "Whether this master rejects writes because too few replicas are within spec.replication.acknowledge.maxLag.",
                f64::from(u8::from(self.max_lag_report().refuses_writes)),
            ),
            gauge(
                "kv_data_age_seconds",
                "Upper bound on how far this replica lags behind the master; 0 on a master.",
                age.map_or(0.0, |age| age as f64 / 1000.0),
            ),
            gauge(
                "kv_writes_paused",
                "Whether writes are paused for a switchover.",
                f64::from(u8::from(self.pauses.has(PauseReason::Switchover))),
            ),
            gauge(
                "kv_uptime_seconds",
                "Time since the process started.",
                self.clock.millis_since(self.started.instant) as f64 / 1000.0,
            ),
        ]
    }

    /// What the node has done since it started.
    fn activity_metrics(&self) -> Vec<Metric> {
        let stats = &self.stats;
        vec![
            counter("kv_commands_total", "Commands executed.", stats.commands),
            counter(
                "kv_commands_rejected_total",
                "Commands rejected before execution.",
                stats.rejected_commands,
            ),
            counter("kv_errors_total", "Error replies, including redirections.", self.tally.total_errors()),
            Metric {
                kind: "counter",
                ..gauge(
                    "kv_busy_seconds_total",
                    "Time that the data thread has spent busy.",
                    stats.busy.as_secs_f64(),
                )
            },
            counter("kv_connections_total", "Connections accepted.", stats.connections),
            counter("kv_connections_rejected_total", "Connections rejected.", stats.rejected_connections),
            counter(
                "kv_input_bytes_total",
                "Bytes received from clients.",
                stats.input_bytes - stats.replication_input_bytes,
            ),
            counter("kv_output_bytes_total", "Bytes sent to clients.", stats.output_bytes),
            counter("kv_keyspace_hits_total", "Successful key lookups.", stats.lookups.hits),
            counter("kv_keyspace_misses_total", "Lookups of keys that did not exist.", stats.lookups.misses),
            counter("kv_evicted_keys_total", "Keys that were evicted.", stats.evicted),
            counter(
                "kv_replication_output_bytes_total",
                "Replication stream bytes sent to replicas.",
                stats.replication_bytes,
            ),
            counter("kv_expired_keys_total", "Keys that expired.", stats.expired),
            counter("kv_full_syncs_total", "Full resyncs performed as a replica.", stats.full_syncs),
            counter("kv_partial_syncs_total", "Partial resyncs performed as a replica.", stats.partial_syncs),
            counter(
                "kv_discarded_bytes_total",
                "Replication stream bytes discarded because the new master never received them.",
                stats.discarded_bytes,
            ),
            counter(
                "kv_stream_refused_total",
                "Replicated commands that could not be applied.",
                stats.stream_refused,
            ),
            counter("kv_moved_slots_total", "Slots migrated to other shards.", stats.moved_slots),
            counter(
                "kv_moved_bytes_total",
                "Size of the keys in slots migrated to other shards.",
                stats.moved_bytes,
            ),
            gauge(
                "kv_move_pause_seconds",
                "How long writes were paused during the last outgoing slot migration.",
                self.shard.moves.moved_report().map_or(0.0, |moved| moved.progress.pause_ms as f64 / 1000.0),
            ),
            counter("kv_full_syncs_served_total", "Full resyncs served to replicas.", stats.sync_full),
        ]
    }

    fn metrics(&self) -> Vec<Metric> {
        let memory = Memory::of(self);
        let mut metrics = self.state_metrics(&memory);
        metrics.extend(self.activity_metrics());
        if let Some((total, available)) = self.counters.file_system.space {
            metrics.extend([
                gauge("kv_volume_size_bytes", "Size of the file system that holds the AOF.", total as f64),
                gauge(
                    "kv_volume_available_bytes",
                    "Available space in the file system that holds the AOF.",
                    available as f64,
                ),
            ]);
        }
        metrics.extend(self.storage.tiering_metrics(&self.clients, &self.keyspace));
        metrics.extend(memory.by_kind(self).map(|(kind, bytes)| Metric {
            labels: vec![("kind", kind.to_owned())],
            ..gauge("kv_memory_bytes", "Resident memory by category.", bytes as f64)
        }));
        let estimates = estimated_hits(&self.keyspace, &self.stats, self.replication.link().is_none());
        metrics.extend(estimates.into_iter().map(|estimate| Metric {
            labels: vec![("maxmemory", estimate.size.to_owned())],
            ..counter(
                "kv_keyspace_estimated_hits_total",
                "Estimated successful key lookups with another maxmemory.",
                estimate.hits,
            )
        }));
        if let Some(certificate) = &self.tls.context().certificate {
            let (ends, plain) = (certificate.ends as f64, self.clients.plaintext().count() as f64);
            metrics.extend([
                gauge(
                    "kv_tls_certificate_expiry_timestamp_seconds",
                    "Expiry time of the certificate served to new connections.",
                    ends,
                ),
                gauge(
                    "kv_tls_certificate_lifetime_seconds",
                    "Total validity period of the certificate served to new connections.",
                    ends - certificate.begins as f64,
                ),
                gauge("kv_plaintext_connections", "Plaintext connections to a node that offers TLS.", plain),
            ]);
        }
        metrics
    }
}
