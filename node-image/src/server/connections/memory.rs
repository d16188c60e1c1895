//! Client memory accounting and `maxmemory-clients` enforcement.

use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use kv_cgroup::sockets;

use crate::config::Tunables;
use crate::keyspace::Urgency;
use crate::memory::budget;
use crate::server::clients::client::Account;
use crate::server::storage::Storage;
use crate::server::{Client, ClientKey, HANDSHAKE, Server};

/// The buffers of a client with short requests and replies are at most this large.
const SMALL: usize = 64 * 1024;

/// The most bytes of a short request or reply.
const SHORT: usize = 1024;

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
        self.watch_socket_queues();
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
            .keys_where(|client| client.account() == Account::Evictable && client.memory() > 2 * SMALL)
        {
            if let Some(client) =
                self.clients.get(key).filter(|_| !self.execution.interlude.awaits_script(key))
            {
                crate::notice!(
                    "Evicting client {}: replication needs its {} bytes",
                    client.peer,
                    client.memory()
                );
                self.evict_client(key);
            }
        }
        // The first call marks all spare buffers as unused.
        (0..2).for_each(|_| self.clients.trim_spares());
        self.log.release_buffers();
        while self.keyspace.lazyfree_pending() > 0 && began.elapsed() < LAZY_FREE_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
        if kv_heap::HEAP.allocated() + (SMALL as u64) < before {
            crate::memory::give_back();
        }
    }

    /// Evicts clients until their memory is within the limit.
    pub(in crate::server) fn evict_clients(&mut self) {
        let Some(limit) = self.storage.client_memory_limit(&self.tunables) else { return };
        let totals = self.clients.totals();
        if totals.bounded() as u64 > limit && totals.evictable > 0 {
            self.evict_largest_clients(limit, |_| 0);
        } else if self.storage.compaction.must_shed && self.clients.len() > budget::min_connections() {
            self.shed_connections();
        }
    }

    /// Evicts the largest clients, and the newest among equals, until the total is within `limit`. `queued` returns
    /// the further memory that a client uses in the kernel.
    pub(super) fn evict_largest_clients(&mut self, limit: u64, queued: impl Fn(&Client) -> usize) {
        let (now, managed) = (self.clock.instant, self.routing.is_managed());
        let evictable = self.clients.iter().filter(|(_, client)| client.counted.0 == Account::Evictable);
        let sized = evictable.map(|(key, client)| (key, client, queued(client)));
        let unprotected = sized.filter(|(_, client, queued)| {
            // A new client may be the operator or a node that has not authenticated yet.
            let is_new = managed && now.saturating_duration_since(client.since) < HANDSHAKE;
            let is_short =
                client.input.len() + client.pending() <= SHORT && *queued as u64 <= sockets::PACKET;
            !(is_new && is_short && client.counted.1 <= SMALL)
        });
        // A client with a short reply may have borrowed a large buffer, which must not count against it.
        let in_use = |client: &Client| match client.pending() <= SHORT {
            true => client.counted.1.saturating_sub(client.output.capacity().min(SMALL)),
            false => client.counted.1,
        };
        let mut largest: Vec<_> = unprotected
            .map(|(key, client, queued)| (in_use(client) + queued, client.id, queued, key))
            .collect();
        largest.sort_unstable_by(|a, b| b.cmp(a));
        let mut in_kernel: usize = largest.iter().map(|(_, _, queued, _)| queued).sum();
        let mut limit = usize::try_from(limit).unwrap_or(usize::MAX);
        for (bytes, _, queued, key) in largest {
            if self.clients.totals().bounded() + in_kernel <= limit {
                break;
            }
            // The client of a running script cannot be evicted until the script finishes. Do not evict others
            // in its place.
            if self.execution.interlude.awaits_script(key) {
                limit = limit.saturating_add(bytes);
                continue;
            }
            in_kernel -= queued;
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
            self.evict_client(key);
        }
    }

    /// Closes a client, and frees its socket queues if the container pays for them.
    pub(super) fn evict_client(&mut self, key: ClientKey) {
        if let Some(client) = self.clients.get(key).filter(|_| budget::socket_queues().is_some()) {
            sockets::discard_on_close(client.stream.as_raw_fd());
        }
        self.stats.evicted_clients += 1;
        self.close(key);
    }
}
