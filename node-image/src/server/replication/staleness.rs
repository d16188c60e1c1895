//! Tracks the staleness of a replica's data (`replica-max-staleness`).
//!
//! A managed node compares its offset with its master's reports; see [`kv_consensus::Freshness`]. An unmanaged replica
//! instead uses the last time it received stream data from its upstream, which pings every
//! `repl-ping-replica-period`.

use kv_consensus::OwnData;
use kv_protocol::control::{DataState, NodeReport};
use kv_protocol::shard::Role;

use super::Replication;
use crate::peers::clock_ms;
use crate::server::write_log::Log;
use crate::server::{Clock, Routing, Server};

impl Replication {
    /// Called when this node starts receiving the stream.
    pub(super) fn begin_catching_up(&mut self, routing: &mut Routing) {
        // Data that was restored from an external source is simply an earlier state of the source's data.
        let is_from_shard = routing.is_managed() && self.adoption.is_none();
        routing.set_data(if is_from_shard {
            self.freshness.on_stream(routing.data(), clock_ms())
        } else {
            DataState::Live
        });
    }

    /// Handles a report from another node, which was requested at `sent`.
    pub(in crate::server) fn note_freshness(
        &mut self,
        log: &Log,
        routing: &mut Routing,
        report: &NodeReport,
        sent: u64,
    ) {
        let Some(config) = routing.config() else { return };
        let is_streaming = self.link.as_ref().is_some_and(|link| link.client().is_some());
        let own = OwnData {
            replid: &log.history().replid,
            offset: log.offset(),
            state: routing.data(),
            is_streaming,
        };
        routing.set_data(self.freshness.on_report(config, own, report, sent));
    }

    /// See [`kv_consensus::Freshness::lag_ms`].
    pub(in crate::server) fn lag_ms(&self, offset: u64) -> u64 {
        self.freshness.lag_ms(offset)
    }

    /// Upper bound on how far this replica lags behind the master, in milliseconds. `None` on a master.
    #[must_use]
    pub(crate) fn data_age_ms(&self, log: &Log, routing: &Routing, clock: Clock) -> Option<u64> {
        if routing.is_managed() {
            (routing.role() == Some(Role::Replica))
                .then(|| clock_ms().saturating_sub(self.freshness.as_of(log.offset())))
        } else {
            let link = self.link.as_ref()?;
            Some(link.streamed.map_or(u64::MAX, |streamed| clock.millis_since(streamed)))
        }
    }
}

impl Server {
    /// Whether this replica's data is too old for reads.
    pub(crate) fn is_stale(&self) -> bool {
        self.tunables.max_staleness.is_some_and(|max| {
            self.replication.data_age_ms(&self.log, &self.routing, self.clock).is_some_and(|age| age > max)
        })
    }
}
