//! Client memory accounting and `maxmemory-clients` enforcement.

use std::time::{Duration, Instant};

use crate::config::Tunables;
use crate::keyspace::Urgency;
use crate::server::clients::client::Account;
use crate::server::storage::Storage;
use crate::server::{Client, ClientKey, HANDSHAKE, Server};

/// On a managed node, new clients below this size are never evicted.
const NEW: usize = 64 * 1024;

impl Storage {
    /// `maxmemory-clients`, or less while the container is nearly full.
    #[inline]
    fn client_memory_limit(&self, tunables: &Tunables) -> Option<u64> {
        let set = Some(tunables.maxmemory_clients).filter(|limit| *limit > 0);
        set.into_iter().chain(self.compaction.room_for_clients).min()
    }
}

impl Server {
    /// Updates a client's memory accounting, and evicts clients if the total exceeds the limit.
    pub(super) fn settle_memory(&mut self, key: ClientKey) {
        self.clients.account(key);
        self.watch_memory();
        if self.storage.client_memory_limit(&self.tunables).is_some() {
            self.evict_clients();
        }
    }

    /// Like [`Self::reclaim_memory`]. A tiered node then also spills values until `bytes` are available.
    #[cold]
    pub(in crate::server) fn reclaim_memory_for(&mut self, bytes: usize) {
        self.reclaim_memory(bytes);
        self.with_tiering(|tiering, node| tiering.spill_until_available(node, bytes));
    }

    /// Frees memory for work that cannot be refused, such as a replicated write. The master had enough memory for the
    /// write, so this frees what the master may not have held, including the clients with large buffers, and up to
    /// `bytes` of the deleted data that a snapshot retains.
    #[cold]
    pub(in crate::server) fn reclaim_memory(&mut self, bytes: usize) {
        const LAZY_FREE_TIMEOUT: Duration = Duration::from_secs(1);
        let (before, began) = (kv_heap::HEAP.allocated(), Instant::now());
        self.storage.compaction.needs_reclaim = false;
        self.keyspace.release_retained(bytes, Urgency::Immediate);
        for key in self
            .clients
            .keys_where(|client| client.account() == Account::Evictable && client.memory() > 2 * NEW)
        {
            if let Some(client) =
                self.clients.get(key).filter(|_| !self.execution.interlude.awaits_script(key))
            {
                crate::notice!(
                    "Evicting client {}: replication needs its {} bytes",
                    client.peer,
                    client.memory()
                );
                self.stats.evicted_clients += 1;
                self.close(key);
            }
        }
        // The first call marks all spare buffers as unused.
        (0..2).for_each(|_| self.clients.trim_spares());
        self.log.release_buffers();
        while self.keyspace.lazyfree_pending() > 0 && began.elapsed() < LAZY_FREE_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
        if kv_heap::HEAP.allocated() + (NEW as u64) < before {
            crate::memory::give_back();
        }
    }

    /// Evicts the largest clients until the total is within the limit.
    pub(in crate::server) fn evict_clients(&mut self) {
        let Some(limit) = self.storage.client_memory_limit(&self.tunables) else { return };
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let totals = self.clients.totals();
        if totals.bounded() <= limit || totals.evictable == 0 {
            return;
        }
        let (now, managed) = (self.clock.instant, self.routing.is_managed());
        let evictable = self.clients.iter().filter(|(_, client)| {
            // A new client may be the operator or a node that has not authenticated yet.
            let is_new = managed && now.saturating_duration_since(client.since) < HANDSHAKE;
            client.counted.0 == Account::Evictable && (!is_new || client.counted.1 > NEW)
        });
        let mut largest: Vec<_> = evictable.map(|(key, client)| (client.counted.1, key)).collect();
        largest.sort_unstable_by(|a, b| b.cmp(a));
        let mut limit = limit;
        for (bytes, key) in largest {
            if self.clients.totals().bounded() <= limit {
                break;
            }
            // The client of a running script cannot be evicted until the script finishes. Do not evict others
            // in its place.
            if self.execution.interlude.awaits_script(key) {
                limit = limit.saturating_add(bytes);
                continue;
            }
            // `maxmemory-clients` disconnects clients, as in Redis. In a full container, refusing a request is enough.
            if self.tunables.maxmemory_clients == 0
                && self.clients.get_mut(key).is_some_and(Client::cancel_upload)
            {
                self.clients.account(key);
                continue;
            }
            if let Some(client) = self.clients.get(key) {
                crate::notice!("Evicting client: {} uses {bytes} bytes", client.peer);
            }
            self.stats.evicted_clients += 1;
            self.close(key);
        }
    }
}
