//! Tracks the staleness of a replica's data (`replica-max-staleness`).
//!
//! A managed node polls the master for its report several times per second. Once the node reaches the offset
//! in a report, it has all the data that the master had at the time of that poll. This works across relays,
//! adds nothing to the stream and never compares the clocks of two hosts. An unmanaged replica instead uses
//! the last time it received stream data from its upstream, which pings every `repl-ping-replica-period`.

use std::collections::VecDeque;

use kv_core::control::{NodeReport, NodeState};
use kv_core::shard::Role;

use super::Replication;
use crate::peers::clock_ms;
use crate::server::write_log::Log;
use crate::server::{Clock, Routing, Server};

/// Maximum number of retained reports whose offset has not been reached yet.
const MOST: usize = 64;

/// Offsets reported by the master. Timestamps come from [`clock_ms`].
#[derive(Debug, Default)]
pub(in crate::server) struct Freshness {
    /// Poll time of the latest report whose offset has been reached, or 0 if there is none.
    as_of: u64,
    /// Newer reports, as pairs of poll time and offset.
    ahead: VecDeque<(u64, u64)>,
}

impl Freshness {
    /// Records a report from the master. `reached` is this node's current offset.
    fn note(&mut self, asked: u64, offset: u64, reached: u64) {
        self.as_of = self.as_of(reached);
        self.ahead.push_back((asked, offset));
        self.ahead.retain(|(asked, _)| *asked > self.as_of);
        if self.ahead.len() > MOST {
            self.ahead.pop_front();
        }
    }

    /// The time up to which a node with the offset `reached` has all data.
    pub(in crate::server) fn as_of(&self, reached: u64) -> u64 {
        let known = self.ahead.iter().rev().find(|(_, offset)| *offset <= reached);
        known.map_or(self.as_of, |(asked, _)| *asked)
    }
}

impl Replication {
    /// Handles a report from another node.
    pub(in crate::server) fn note_freshness(
        &mut self,
        log: &Log,
        routing: &Routing,
        report: &NodeReport,
        asked: u64,
    ) {
        let Some(config) = routing.config() else { return };
        let leads = config.master == report.id && report.state == NodeState::Master;
        if leads && report.replid == log.history().replid {
            self.freshness.note(asked, report.offset, log.offset());
        }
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
        self.tunables.max_staleness.is_some_and(|most| {
            self.replication.data_age_ms(&self.log, &self.routing, self.clock).is_some_and(|age| age > most)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_as_new_as_the_last_question_whose_offset_was_reached() {
        let mut freshness = Freshness::default();
        assert_eq!(freshness.as_of(100), 0);
        freshness.note(1000, 100, 100);
        freshness.note(1250, 180, 120);
        freshness.note(1500, 260, 140);
        assert_eq!([100, 179, 180, 259, 260].map(|at| freshness.as_of(at)), [1000, 1000, 1250, 1250, 1500]);
        freshness.note(1750, 300, 180);
        assert_eq!(freshness.as_of(180), 1250);
        for n in 0..1000 {
            freshness.note(2000 + n, 1000 + n, 180);
        }
        assert!(freshness.ahead.len() <= MOST);
        assert_eq!((freshness.as_of(999), freshness.as_of(1999)), (1250, 2999));
    }
}
