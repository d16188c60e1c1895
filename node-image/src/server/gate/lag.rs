//! Connects [`kv_consensus::LagBound`] to the replication stream, for `spec.replication.acknowledge.maxLag`.

use std::time::{Duration, Instant};

use kv_consensus::{Admission, MaxLag, Offsets};
use kv_protocol::control::{DataState, NodeState};
use kv_protocol::max_lag::{self, MAX_LAG, MAX_LAG_TIMEOUT, MaxLagReport};
use kv_types::id::NodeId;

use crate::server::Server;
use crate::{notice, warning};

/// The text differs from that of `Quorum`, which a proxy would retry: this write has already had its timeout.
pub(super) const LAG_EXCEEDED: &str =
    "NOREPLICAS The replicas are further behind than spec.replication.acknowledge.maxLag allows";

impl Server {
    /// Applies the directives of the bound.
    pub(in crate::server) fn configure_max_lag(&mut self) {
        let [limit, timeout] =
            [MAX_LAG, MAX_LAG_TIMEOUT].map(|name| Duration::from_millis(self.config.settings.number(name)));
        let is_bounded = self.routing.is_managed() && !limit.is_zero();
        if self.gate.lag.configure(is_bounded.then_some(MaxLag { limit, timeout })) {
            self.retry_held();
        }
    }

    /// Records this tick's writes and acknowledgments, before the stream and the replies are sent.
    #[inline]
    pub(in crate::server) fn track_lag(&mut self) {
        if self.gate.lag.max().is_some() {
            self.update_lag();
        }
    }

    fn update_lag(&mut self) {
        let is_restored = self.routing.data() == DataState::Restored;
        if is_restored || self.replication.link().is_some() {
            return self.gate.lag.reset(is_restored);
        }
        let offsets = Offsets {
            written: self.log.data_offset(),
            replicated: self
                .routing
                .config()
                .map_or(0, |config| max_lag::replicated(config, |id| self.offset_of(id))),
            may_request: self.may_signal(),
        };
        // Do not use the tick's cached time, or the writes of a long command would be old before they are sent.
        let now = Instant::now();
        let was_refusing = self.gate.lag.admission(now) == Admission::Refuse;
        let update = self.gate.lag.update(offsets, now);
        if update.requests_ack {
            self.replicate_beat(&[b"REPLCONF", b"GETACK", b"*"]);
        }
        if update.retries_writes {
            self.retry_held();
        }
        match (was_refusing, self.gate.lag.admission(now) == Admission::Refuse) {
            (false, true) => warning!(
                "Too few replicas have the writes from {} ms ago, which exceeds maxLag: rejecting writes until they catch up",
                self.gate.lag.lag(now).as_millis()
            ),
            (true, false) => notice!("Enough replicas are within maxLag again: accepting writes"),
            _ => {}
        }
    }

    /// How much of this master's stream a replica has. A replica further down a cascade sends its acknowledgments
    /// to its upstream, so only its replies to pings show its progress.
    fn offset_of(&self, replica: NodeId) -> Option<u64> {
        let mut feeds = self.clients.feeds().map(|(_, feed)| feed);
        let acked = feeds.find(|feed| feed.online() && feed.node == Some(replica)).map(|feed| feed.acked);
        acked.or_else(|| {
            let (report, _) = self.shard.consensus.peers.report_of(replica)?;
            (report.data == DataState::Live && report.replid == self.log.history().replid)
                .then_some(report.offset)
        })
    }

    /// The state of the bound, for the node report, `INFO` and the metrics.
    pub(crate) fn max_lag_report(&self) -> MaxLagReport {
        MaxLagReport {
            limit_ms: self.gate.lag.max().and_then(|max| u64::try_from(max.limit.as_millis()).ok()),
            refuses_writes: self.routing.state() == NodeState::Master
                && self.gate.lag.admission(self.clock.instant) == Admission::Refuse,
        }
    }
}
