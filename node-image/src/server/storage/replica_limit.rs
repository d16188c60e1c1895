//! Limits a shard without a memory limit by the hosts of its replicas, which cannot reject writes.

use kv_core::id::NodeId;

use crate::server::{Clients, Clock};

/// The field of `REPLCONF ACK` in which a replica reports how much data its host can hold.
pub(crate) const HOST_LIMIT: &str = "KV-HOST-LIMIT";

/// Replicas report every second. An unresponsive replica must not block writes until its connection times out.
const MAX_REPORT_AGE_MS: u64 = 3000;

/// The lowest limit that a replica has reported.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaLimit {
    pub(super) replica: NodeId,
    pub(super) bytes: u64,
}

impl ReplicaLimit {
    /// Returns the current limit for a node with `counted` bytes of data. The limit stops the data from growing, but never
    /// shrinks it, so that another process on a replica's host cannot make a cache evict its keys.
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
        let kept = previous.map_or(counted, |previous| previous.bytes.min(counted));
        Some(Self { replica, bytes: reported.get().max(kept) })
    }
}
