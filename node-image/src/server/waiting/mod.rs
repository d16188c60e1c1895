//! Commands that wait by design: for a key (BLPOP), for replicas (WAIT), or for the stream (WAITOFFSET). Requests that
//! may not run yet are held by `gate/`.

pub(super) mod blocking;
mod offsets;
mod wait;

use super::ClientKey;

/// The clients that wait.
#[derive(Default)]
pub(crate) struct Waits {
    /// Clients that wait for keys.
    queues: blocking::Queues,
    /// Clients that wait because of WAIT, WAITAOF or WAITOFFSET. Some may have stopped waiting.
    clients: Vec<ClientKey>,
}

impl Waits {
    #[inline]
    pub(crate) fn queues(&self) -> &blocking::Queues {
        &self.queues
    }
}
