//! Limits a shard without a memory limit by the hosts of its replicas, which cannot reject writes.

use kv_types::id::NodeId;

use crate::server::{Clients, Clock};

/// The field of `REPLCONF ACK` in which a replica reports how much data its host can hold.
pub(crate) const HOST_LIMIT: &str = "KV-HOST-LIMIT";

/// Replicas report every second. An unresponsive replica must not block writes until its connection times out.
const MAX_REPORT_AGE_MS: u64 = 3000;

/// The lowest limit that a replica has reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaLimit {
    pub(super) replica: NodeId,
    pub(super) reported: u64,
    /// The largest size that a cache has recently had within the limit.
    peak: u64,
    pub(super) is_logged: bool,
}

impl ReplicaLimit {
    /// Returns the current limit for a node with `cached` bytes of data under an eviction policy.
    pub(super) fn current(
        clients: &Clients,
        clock: Clock,
        previous: Option<Self>,
        cached: u64,
    ) -> Option<Self> {
        let responsive =
            clients.feeds().filter(|(_, feed)| clock.millis_since(feed.acked_at) <= MAX_REPORT_AGE_MS);
        let (reported, replica) =
            responsive.filter_map(|(client, feed)| client.host_limit.zip(feed.node)).min()?;
        Some(Self {
            replica,
            reported: reported.get(),
            peak: previous.map_or(cached, |it| it.next_peak(cached)),
            is_logged: previous.is_some_and(|it| it.is_logged),
        })
    }

    /// A cache's size dips after every large write, which must not lower the peak. A larger drop returns memory to the host,
    /// where other processes may take it.
    fn next_peak(self, cached: u64) -> u64 {
        if cached < self.peak - self.peak / 16 { cached } else { cached.clamp(self.peak, self.bytes()) }
    }

    /// The limit for clients' writes. A cache keeps its size, so that another process on a replica's host cannot make it
    /// evict its keys.
    pub(super) fn bytes(self) -> u64 {
        self.reported.max(self.peak)
    }

    /// The limit for writes from other sites. The replica's host has a tenth of its memory left at the reported size.
    pub(super) fn for_sites(self) -> u64 {
        self.bytes().max(self.reported.saturating_add(self.reported / 32))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_keeps_the_size_that_it_had_when_the_host_filled_up() {
        let replica = "0".repeat(40).parse().unwrap();
        let mut limit = ReplicaLimit { replica, reported: 960, peak: 0, is_logged: false };
        let mut step = |reported, cached| {
            limit = ReplicaLimit { reported, peak: limit.next_peak(cached), ..limit };
            (limit.bytes(), limit.for_sites())
        };
        assert_eq!(step(960, 600), (960, 990));
        assert_eq!(step(320, 800), (800, 800), "another process has taken the memory");
        assert_eq!([770, 900, 770].map(|cached| step(320, cached)), [(800, 800); 3]);
        assert_eq!(step(320, 700), (700, 700), "clients have deleted keys");
        assert_eq!(step(320, 10), (320, 330), "the data was flushed");
    }
}
