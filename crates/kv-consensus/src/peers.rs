//! Polls of the other nodes in the shard, and what they reveal about those nodes' health.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_protocol::control::NodeReport;
use kv_protocol::health::HealthReport;
use kv_protocol::opinion::Trouble;
use kv_protocol::standing::Standing;
use kv_protocol::stop::StopRecord;
use kv_types::id::{Epoch, NodeId};

use crate::Liveness;

/// The first delay of a [`PollBackoff`].
const FIRST_RETRY: Duration = Duration::from_millis(4);

/// The nodes to send polls and heartbeats to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PollTargets {
    /// The other voters.
    pub peers: BTreeSet<NodeId>,
    /// The epoch to send. It is 0 once this node has stepped down, so that its polls bind no other node.
    pub epoch: Epoch,
    /// The polling interval.
    pub interval: Duration,
    /// The reply timeout.
    pub timeout: Duration,
}

impl PollTargets {
    /// Returns `None` if the node has no configuration.
    #[must_use]
    pub fn of(standing: Standing<'_>) -> Option<Self> {
        let config = standing.config?;
        let voters = config.electorates().flat_map(|electorate| electorate.voters);
        Some(Self {
            peers: voters.filter(|id| *id != standing.id).collect(),
            epoch: if standing.is_fenced() { Epoch(0) } else { config.epoch },
            interval: Duration::from_millis(config.failover.ask_every_ms()),
            timeout: Duration::from_millis((config.failover.down_after_ms / 2).max(1)),
        })
    }
}

/// The result of polling a peer.
#[derive(Debug)]
pub struct Poll {
    /// The peer.
    pub id: NodeId,
    /// When the request was sent.
    pub sent: u64,
    /// The epoch in the request.
    pub epoch: Epoch,
    /// The peer's report, or the reason why there is none.
    pub report: Result<Box<NodeReport>, Trouble>,
    /// The stop record in the peer's report.
    pub stop: Option<StopRecord>,
    /// The health report in the peer's report.
    pub health: Option<HealthReport>,
}

/// Shortens the polling interval for a peer whose configuration is older than this node's. The peer is about to
/// receive the new configuration, and a new master accepts no writes until that is confirmed.
#[derive(Clone, Copy, Debug, Default)]
pub struct PollBackoff(Option<Duration>);

impl PollBackoff {
    /// The delay after a poll in `epoch` that returned `report`.
    pub fn delay(&mut self, report: Option<&NodeReport>, epoch: Epoch, interval: Duration) -> Duration {
        let is_behind =
            |report: &NodeReport| report.config.as_ref().is_none_or(|config| config.epoch < epoch);
        let retry = self.0.map_or(FIRST_RETRY, |last| last * 2).min(interval);
        self.0 = report.is_some_and(is_behind).then_some(retry);
        self.0.unwrap_or(interval)
    }
}

/// The outcome of the latest polls, and the resulting view of each member.
#[derive(Clone, Debug, Default)]
pub struct PeerHealth {
    reports: BTreeMap<NodeId, (NodeReport, u64)>,
    troubles: BTreeMap<NodeId, Trouble>,
    pub(crate) health: BTreeMap<NodeId, Option<HealthReport>>,
    pub(crate) members: BTreeMap<NodeId, Liveness>,
    /// When [`PeerHealth::observe`] was last called.
    pub(crate) observed: u64,
}

impl PeerHealth {
    /// A peer's latest report and the time it was requested.
    #[must_use]
    pub fn report_of(&self, id: NodeId) -> Option<&(NodeReport, u64)> {
        self.reports.get(&id)
    }

    /// Every peer's latest report and the time it was requested.
    pub fn reports(&self) -> impl Iterator<Item = &(NodeReport, u64)> {
        self.reports.values()
    }

    /// The health report in a peer's latest report.
    pub(crate) fn health_of(&self, id: NodeId) -> Option<&HealthReport> {
        self.health.get(&id)?.as_ref()
    }

    /// Whether this node has had no reply from the peer in its configured role for `downAfter`.
    pub(crate) fn is_down(&self, id: NodeId) -> bool {
        self.liveness(id).is_some_and(|member| member.down_since.is_some())
    }

    /// Why the last poll of a peer failed, or `None` if it succeeded.
    #[must_use]
    pub fn trouble(&self, id: NodeId) -> Option<Trouble> {
        self.troubles.get(&id).copied()
    }

    /// Forgets the nodes that are no longer polled.
    pub fn retain(&mut self, peers: &BTreeSet<NodeId>) {
        self.reports.retain(|id, _| peers.contains(id));
        self.troubles.retain(|id, _| peers.contains(id));
        self.health.retain(|id, _| peers.contains(id));
    }

    /// A peer that pings this node is running, even if its host refuses connections.
    pub(crate) fn on_ping(&mut self, from: NodeId) {
        if let Some(trouble) = self.troubles.get_mut(&from).filter(|known| **known == Trouble::Ended) {
            *trouble = Trouble::Rejected;
        }
    }

    /// Records whether a poll failed. A peer that is known to be running keeps that status until it replies.
    pub(crate) fn set_trouble(&mut self, id: NodeId, trouble: Option<Trouble>) {
        match trouble {
            Some(Trouble::Ended) if self.trouble(id) == Some(Trouble::Rejected) => {}
            Some(trouble) => _ = self.troubles.insert(id, trouble),
            None => _ = self.troubles.remove(&id),
        }
    }

    /// Stores a report. Returns when the peer's previous report was requested.
    pub(crate) fn store(&mut self, report: NodeReport, sent: u64) -> Option<u64> {
        self.reports.insert(report.id, (report, sent)).map(|(_, previous)| previous)
    }
}
