//! Limits a shard without a memory limit by the hosts of its replicas, which cannot reject writes.

use kv_core::id::NodeId;

use crate::server::{Clients, Clock};

/// The field of `REPLCONF ACK` in which a replica reports how much data its host can hold.
pub(crate) const HOST_LIMIT: &str = "KV-HOST-LIMIT";

/// Replicas report every second. An unresponsive replica must not block writes until its connection times out.
const MAX_REPORT_AGE_MS: u64 = 3000;

/// The lowest limit that a replica has reported.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) struct ReplicaLimit {
    pub(super) replica: NodeId,
    pub(super) reported: u64,
    /// The largest size that the data has reached within the limit.
    peak: u64,
}

impl ReplicaLimit {
    /// Returns the current limit for a node with `counted` bytes of data.
    pub(super) fn current(
        clients: &Clients,
        clock: Clock,
        previous: Option<Self>,
        counted: u64,
    ) -> Option<Self> {
        let responsive =
            clients.feeds().filter(|(_, feed)| clock.millis_since(feed.acked_at) <= MAX_REPORT_AGE_MS);
        let (reported, replica) =
            responsive.filter_map(|(client, feed)| client.host_limit.zip(feed.node)).min()?;
        Some(Self {
            replica,
            reported: reported.get(),
            peak: previous.map_or(counted, |it| it.next_peak(counted)),
        })
    }

    /// The size dips after every large write to a cache, so the peak is forgotten only once most of the data is gone.
    fn next_peak(self, counted: u64) -> u64 {
        if counted < self.peak / 2 { counted } else { counted.clamp(self.peak, self.bytes()) }
    }

    /// The limit for clients' writes. It stops the data from growing but does not shrink it, so that another process on a
    /// replica's host cannot make a cache evict its keys.
    pub(super) fn bytes(self) -> u64 {
        self.reported.max(self.peak)
    }

    /// The limit for writes from other sites. The replica's host has a tenth of its memory left at the reported size.
    pub(in crate::server) fn for_sites(self) -> u64 {
        self.bytes().max(self.reported.saturating_add(self.reported / 32))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_stays_at_the_size_that_the_data_had_when_the_host_filled_up() {
        let mut limit = ReplicaLimit { replica: "0".repeat(40).parse().unwrap(), reported: 960, peak: 0 };
        let mut step = |reported, counted| {
            limit = ReplicaLimit { reported, peak: limit.next_peak(counted), ..limit };
            (limit.bytes(), limit.for_sites())
        };
        assert_eq!(step(960, 600), (960, 990));
        assert_eq!(step(320, 800), (800, 800), "another process has taken the memory");
        assert_eq!([700, 900, 700].map(|counted| step(320, counted)), [(800, 800); 3]);
        assert_eq!(step(320, 10), (320, 330), "the data was flushed");
    }
}
