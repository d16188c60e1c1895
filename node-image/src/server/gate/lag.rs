//! Connects [`kv_consensus::LagBound`] to the replication stream, for `spec.replication.acknowledge.maxLag`.

use std::time::{Duration, Instant};

use kv_consensus::{Admission, MaxLag, Offsets};
use kv_protocol::control::{DataState, NodeState};
use kv_protocol::max_lag::{MAX_LAG, MAX_LAG_TIMEOUT, MaxLagReport};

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
        // Only the shard's nodes can be elected. One that is further down a cascade never has more than its upstream.
        let nodes = self.clients.feeds().filter(|(_, feed)| feed.online() && feed.node.is_some());
        let offsets = Offsets {
            written: self.log.data_offset(),
            replicated: nodes.map(|(_, feed)| feed.acked).max().unwrap_or(0),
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
                "No replica has the writes from {} ms ago, which exceeds maxLag: rejecting writes until one catches up",
                self.gate.lag.lag(now).as_millis()
            ),
            (true, false) => notice!("A replica is within maxLag again: accepting writes"),
            _ => {}
        }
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
