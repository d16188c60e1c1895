//! The age of a replica's data (`replica-max-staleness`).
//!
//! A managed node asks the master for its report several times per second. When the node reaches the offset in such a
//! report, it has all data that the master had when it was asked. So the age is known across relays, without additional
//! data in the stream, and without comparing the clocks of two machines. A replica without an operator uses the time
//! when its parent's stream last sent anything. The parent does so every `repl-ping-replica-period`.

use std::collections::VecDeque;

use kv_core::control::{NodeReport, NodeState};
use kv_core::shard::Role;

use crate::peers::clock_ms;
use crate::server::Server;

/// How many reports are remembered whose offset was not reached yet.
const MOST: usize = 64;

/// The reports of the master. Times are those of [`clock_ms`].
#[derive(Debug, Default)]
pub(in crate::server) struct Freshness {
    /// When the master was asked for the last report whose offset was reached; 0 for never.
    as_of: u64,
    /// Later reports: when the master was asked, and the offset that it reported.
    ahead: VecDeque<(u64, u64)>,
}

impl Freshness {
    /// Adds a report of the master. `reached` is the present offset of this node.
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

impl Server {
    /// Handles the report of another node.
    pub(in crate::server) fn note_freshness(&mut self, report: &NodeReport, asked: u64) {
        let Some(config) = self.routing.config() else { return };
        let leads = config.master == report.id && report.state == NodeState::Master;
        if leads && report.replid == self.log.history().replid {
            self.replication.freshness.note(asked, report.offset, self.log.offset());
        }
    }

    /// For how many milliseconds the master may have had data that this replica lacks. `None` for a master.
    #[must_use]
    pub fn data_age_ms(&self) -> Option<u64> {
        if self.routing.is_managed() {
            (self.routing.role() == Some(Role::Replica))
                .then(|| clock_ms().saturating_sub(self.replication.freshness.as_of(self.log.offset())))
        } else {
            let link = self.replication.link.as_ref()?;
            Some(link.streamed.map_or(u64::MAX, |streamed| self.millis_since(streamed)))
        }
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
