//! Blocking commands, which wait for a key (BLPOP), for replicas (WAIT) or for a replication offset
//! (WAITOFFSET). Requests that are not allowed to run yet are held by `gate/` instead.

pub(super) mod blocking;
mod offsets;
mod wait;

use super::ClientKey;

/// Blocked clients.
#[derive(Default)]
pub(crate) struct Waits {
    /// Clients blocked on keys.
    pub(crate) queues: blocking::Queues,
    /// Clients blocked in WAIT, WAITAOF or WAITOFFSET. May contain stale entries.
    clients: Vec<ClientKey>,
}
