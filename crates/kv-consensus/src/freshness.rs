//! The age of a replica's data.
//!
//! A node polls the master for its report several times per second. Once the node reaches the offset in a report,
//! it has all the data that the master had at the time of that poll. This works across relays, adds nothing to the
//! stream and never compares the clocks of two hosts.

use std::collections::VecDeque;

use kv_protocol::control::{DataState, NodeReport, NodeState};
use kv_protocol::shard::ShardConfig;

/// Maximum number of retained reports whose offset has not been reached yet.
const MAX_REPORTS: usize = 64;

/// This node's data.
#[derive(Clone, Copy, Debug)]
pub struct OwnData<'a> {
    /// The replication ID.
    pub replid: &'a str,
    /// The replication offset.
    pub offset: u64,
    /// How trustworthy the data is in an election.
    pub state: DataState,
    /// Whether the node is receiving the replication stream.
    pub is_streaming: bool,
}

/// The offsets that the master has reported.
#[derive(Clone, Debug, Default)]
pub struct Freshness {
    /// Poll time of the latest report whose offset has been reached, or 0 if there is none.
    as_of: u64,
    /// Newer reports, as pairs of poll time and offset.
    ahead: VecDeque<(u64, u64)>,
    /// When this node started to receive the stream on top of restored data.
    catching_up: Option<u64>,
}

impl Freshness {
    /// The time up to which a node with the offset `reached` has all data.
    #[must_use]
    pub fn as_of(&self, reached: u64) -> u64 {
        let known = self.ahead.iter().rev().find(|(_, offset)| *offset <= reached);
        known.map_or(self.as_of, |(sent, _)| *sent)
    }

    /// A lower bound on the lag of a node with the offset `reached`. Unlike the age of its data, this does not grow
    /// while the master is unresponsive.
    #[must_use]
    pub fn lag_ms(&self, reached: u64) -> u64 {
        let as_of = self.as_of(reached);
        let oldest = self.ahead.iter().find(|(sent, _)| *sent > as_of);
        oldest.zip(self.ahead.back()).map_or(0, |((oldest, _), (newest, _))| newest.saturating_sub(*oldest))
    }

    /// Called when this node starts receiving the stream from a node of its shard. Returns the new state of its
    /// data. The node may have lost acknowledged writes in a restart, so restored data stays restored until it has
    /// everything that the master had at some point after `now`.
    pub fn on_stream(&mut self, state: DataState, now: u64) -> DataState {
        if state != DataState::Restored {
            return DataState::Live;
        }
        self.catching_up = Some(now);
        state
    }

    /// Handles a peer's report that was requested at `sent`. Returns the new state of this node's data.
    pub fn on_report(
        &mut self,
        config: &ShardConfig,
        own: OwnData<'_>,
        report: &NodeReport,
        sent: u64,
    ) -> DataState {
        let is_master = config.master == report.id && report.state == NodeState::Master;
        if is_master && report.replid == own.replid {
            self.record(sent, report.offset, own.offset);
        }
        self.catching_up.take_if(|_| own.state != DataState::Restored);
        let is_current = is_master && report.config.as_ref().is_some_and(|other| other.epoch == config.epoch);
        // Under continuous writes this node never has the very latest offset, so an earlier report is enough.
        let as_of = self.as_of(own.offset);
        match self.catching_up.take_if(|since| is_current && own.is_streaming && as_of >= *since) {
            Some(_) => DataState::Live,
            None => own.state,
        }
    }

    /// Records that the master had `offset` at the time `sent`.
    pub(crate) fn record(&mut self, sent: u64, offset: u64, reached: u64) {
        self.as_of = self.as_of(reached);
        if self.ahead.back() != Some(&(sent, offset)) {
            self.ahead.push_back((sent, offset));
        }
        self.ahead.retain(|(sent, _)| *sent > self.as_of);
        if self.ahead.len() > MAX_REPORTS {
            // Drop the report whose neighbors are closest, so that the rest cover the whole lag evenly.
            let neighbors = self.ahead.iter().zip(self.ahead.iter().skip(2));
            let gaps = neighbors.map(|((before, _), (after, _))| after.saturating_sub(*before));
            if let Some((_, index)) = gaps.zip(1..).min() {
                self.ahead.remove(index);
            }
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
        freshness.record(1000, 100, 100);
        freshness.record(1250, 180, 120);
        freshness.record(1500, 260, 140);
        assert_eq!([100, 179, 180, 259, 260].map(|at| freshness.as_of(at)), [1000, 1000, 1250, 1250, 1500]);
        freshness.record(1750, 300, 180);
        assert_eq!(freshness.as_of(180), 1250);
        for n in 0..1000 {
            freshness.record(2000 + n, 1000 + n, 180);
        }
        assert!(freshness.ahead.len() <= MAX_REPORTS);
        assert_eq!((freshness.as_of(180), freshness.as_of(1999)), (1250, 2999));
        assert!((2450..=2500).contains(&freshness.as_of(1500)), "a long lag is still measured");
        assert_eq!([180, 1999].map(|reached| freshness.lag_ms(reached)), [1499, 0]);
    }
}
