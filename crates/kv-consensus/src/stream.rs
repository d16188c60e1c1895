//! Monitors a replica's stream by its progress, as an open connection proves nothing.
//!
//! The replica compares what arrives on the stream with what its upstream reports on another connection.

use kv_protocol::control::{LinkState, NodeReport};
use kv_protocol::health::{ACK_OVERDUE_MS, MAX_LAG_MS, ReplicationProblem};
use kv_types::id::NodeId;

use crate::Context;

/// The number of consecutive reports without progress that a stall requires. A single one can be the result of a
/// long command on either node.
const STALLED_REPORTS: u32 = 3;

/// This node's replication progress.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// The upstream.
    pub upstream: NodeId,
    /// The state of the link to the upstream.
    pub link: LinkState,
    /// The replication offset.
    pub offset: u64,
    /// See [`Freshness::lag_ms`](crate::Freshness::lag_ms).
    pub lag_ms: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StreamMonitor {
    /// When the upstream's previous report was requested.
    previous: u64,
    /// When the first of the consecutive reports without progress was requested, and their number.
    stuck: Option<(u64, u32)>,
    /// The upstream's offset when the stream last stalled. The stall is reported until this node has reached it.
    stalled_at: Option<u64>,
    pub lag_ms: u64,
}

impl StreamMonitor {
    pub fn problem(&self) -> Option<ReplicationProblem> {
        if self.lag_ms >= MAX_LAG_MS {
            return Some(ReplicationProblem::Lagging);
        }
        self.is_stalled().then_some(ReplicationProblem::Stalled)
    }

    pub fn is_stalled(&self) -> bool {
        self.stalled_at.is_some()
    }

    /// Handles a report of the upstream that was requested at `sent`. Returns whether to reconnect.
    pub fn on_upstream_report(
        &mut self,
        cx: Context<'_>,
        own: Progress,
        report: &NodeReport,
        sent: u64,
    ) -> bool {
        let previous = std::mem::replace(&mut self.previous, sent);
        let feed = report.replicas.iter().find(|feed| feed.id == Some(cx.standing.id));
        let is_heard = feed.is_some_and(|feed| feed.ack_age_ms < ACK_OVERDUE_MS);
        let makes_progress = match own.link {
            // The transfer of a snapshot has its own timeout, and is expensive to repeat.
            LinkState::Syncing => true,
            LinkState::Connecting => is_heard,
            LinkState::Streaming => {
                is_heard && (own.offset >= report.offset || cx.stream.is_some_and(|it| it.heard >= previous))
            }
        };
        if makes_progress {
            self.stuck = None;
            self.stalled_at.take_if(|offset| match own.link {
                LinkState::Syncing => true,
                LinkState::Connecting => false,
                LinkState::Streaming => own.offset >= report.offset.min(*offset),
            });
            return false;
        }
        let (since, count) = self.stuck.get_or_insert((sent, 0));
        *count += 1;
        let down_after_ms = cx.standing.config.map_or(u64::MAX, |config| config.failover.down_after_ms);
        if *count < STALLED_REPORTS || sent.saturating_sub(*since) < down_after_ms {
            return false;
        }
        self.stuck = None;
        if own.link == LinkState::Streaming {
            self.stalled_at = Some(report.offset);
        }
        true
    }
}
