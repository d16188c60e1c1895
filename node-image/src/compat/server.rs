//! Accessors of [`Server`] whose logic has moved to its components.

use std::time::Instant;

use kv_protocol::control;

use crate::server::Server;

impl Server {
    /// The milliseconds between `instant` and the time of this tick.
    #[must_use]
    pub fn millis_since(&self, instant: Instant) -> u64 {
        self.clock.millis_since(instant)
    }

    /// How many replicas have acknowledged `offset`.
    #[must_use]
    pub fn acknowledged(&self, offset: u64) -> usize {
        self.clients.acknowledged(offset)
    }

    /// Durability status for the node report. `None` if replies do not wait for other nodes.
    #[must_use]
    pub fn durability_report(&self) -> Option<control::Durability> {
        self.gate.durability.report(&self.routing)
    }

    /// Upper bound on how far this replica lags behind the master, in milliseconds. `None` on a master.
    #[must_use]
    pub fn data_age_ms(&self) -> Option<u64> {
        self.replication.data_age_ms(&self.log, &self.routing, self.clock)
    }
}
