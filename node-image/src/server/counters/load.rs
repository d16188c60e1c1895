//! The figures from which the operator sizes the cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use kv_protocol::sample::Sample;

use super::hit_rates::estimated_hits;
use crate::server::Server;

/// How long the space of the file system is cached, since a network file system needs a round trip to report it.
const FILE_SYSTEM_TTL: Duration = Duration::from_secs(5);

/// The space of the file system that holds the data directory.
#[derive(Debug, Default)]
pub(in crate::server) struct FileSystem {
    measured_at: Option<Instant>,
    /// Total and available bytes. `None` if the node keeps no AOF.
    pub(in crate::server) space: Option<(u64, u64)>,
}

impl FileSystem {
    /// Called periodically. `dir` returns the data directory if the node keeps an AOF.
    pub(super) fn measure<P: AsRef<Path>>(&mut self, dir: impl FnOnce() -> Option<P>, now: Instant) {
        if self.measured_at.is_some_and(|at| now < at + FILE_SYSTEM_TTL) {
            return;
        }
        self.measured_at = Some(now);
        self.space = dir().and_then(|dir| rustix::fs::statvfs(dir.as_ref()).ok()).map(|found| {
            (found.f_blocks.saturating_mul(found.f_frsize), found.f_bavail.saturating_mul(found.f_frsize))
        });
    }
}

/// Returns the reply to `KV LOAD`.
pub(crate) fn sample(server: &Server) -> Sample {
    let Server { clients, clock, counters, keyspace, stats, tunables, .. } = server;
    let estimates = estimated_hits(keyspace, stats, server.replication.link().is_none());
    let hits_at =
        |size| estimates.iter().find(|estimate| estimate.size == size).map(|estimate| estimate.hits);
    let gained_at = |size| hits_at(size).map_or(0, |hits| hits.saturating_sub(stats.lookups.hits));
    let expiring: usize = (0..keyspace.databases()).map(|db| keyspace.expiring_len(db)).sum();
    Sample {
        uptime_ms: clock.millis_since(server.started.instant),
        busy_us: u64::try_from(stats.busy.as_micros()).unwrap_or(u64::MAX),
        operations: stats.commands + stats.dirty,
        lookups: stats.lookups.hits + stats.lookups.misses,
        is_cache: tunables
            .eviction_policy
            .is_some_and(|policy| !policy.volatile || expiring * 20 > keyspace.total() * 19),
        gained_hits: gained_at("2x").max(gained_at("4x") / 2),
        lost_hits: hits_at("half").map(|hits| stats.lookups.hits.saturating_sub(hits)),
        hottest_slot: counters.demand.hottest(),
        has_plain_clients: clients.has_plain_clients(clock.instant),
        file_bytes: server.log.file().size() + server.storage.tiered_file_bytes(),
        base_bytes: keyspace.used_memory() as u64,
        file_system: counters.file_system.space,
    }
}
