//! Memory accounting: what the node uses, and how much of it counts towards `maxmemory`.

use crate::keyspace::Keyspace;
use crate::server::Clients;
use crate::server::write_log::Log;

/// The components whose memory is accounted for.
pub(crate) struct Footprint<'a> {
    pub(super) keyspace: &'a Keyspace,
    pub(super) clients: &'a Clients,
    pub(super) log: &'a Log,
    /// Whether `kv-tiering` is on.
    pub(super) spills: bool,
}

impl Footprint<'_> {
    /// Bytes used by the data, client buffers, the backlog and the AOF buffer.
    pub(crate) fn used(&self) -> u64 {
        let clients = self.clients.totals().normal() + self.clients.totals().replicas;
        (self.keyspace.used_memory()
            + clients
            + self.log.history().backlog.memory()
            + self.log.file().buffered()) as u64
    }

    /// The part of [`Self::used`] that counts towards `maxmemory`.
    pub(in crate::server) fn counted(&self) -> u64 {
        let backlog = &self.log.history().backlog;
        let beside = self.clients.totals().normal() + backlog.memory() - backlog.surplus();
        (self.keyspace.used_memory() + beside) as u64 - self.uncounted_clients()
    }

    /// With tiering, client buffers can cause values to spill, but never cause eviction. Evicting a cold key
    /// frees so little memory that a burst of replies would evict every key.
    pub(super) fn uncounted_clients(&self) -> u64 {
        if self.spills { self.clients.totals().normal() as u64 } else { 0 }
    }

    /// Memory that does not count towards `maxmemory` (`mem_not_counted_for_evict` in Redis). It grows when
    /// replicas or the disk are slow. It also grows with each eviction, so counting it could evict every key.
    pub(crate) fn uncounted(&self) -> u64 {
        self.for_replicas() + self.uncounted_clients() + self.log.file().buffered() as u64
    }

    pub(super) fn for_replicas(&self) -> u64 {
        (self.clients.totals().replicas + self.log.history().backlog.surplus()) as u64
    }
}
