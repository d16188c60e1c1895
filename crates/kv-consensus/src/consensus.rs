//! The entry points for messages from other nodes, and for configuration changes.

use std::collections::{BTreeMap, BTreeSet};

use kv_protocol::control::{Consent, NodeState};
use kv_protocol::shard::{Role, ShardConfig};
use kv_protocol::standing::Standing;
use kv_types::id::{Epoch, NodeId};
use kv_types::policy::Failover;

use crate::revocation::Backoff;
use crate::stream::StreamMonitor;
use crate::voter::{Bound, Voter};
use crate::{Candidacy, Context, Freshness, Lease, PeerHealth, Poll, Proposal};

/// A node's volatile state in the lease and election protocols. The persistent state is its [`Standing`].
#[derive(Clone, Debug, Default)]
pub struct Consensus {
    /// The lease that this node holds as the master.
    pub lease: Lease,
    /// What this node knows about the other voters.
    pub peers: PeerHealth,
    /// When this node proposes a new master.
    pub candidacy: Candidacy,
    pub(crate) voter: Voter,
    /// The epoch in which this node replicates directly from its master, regardless of the topology.
    direct_in: Option<Epoch>,
    /// The epoch in which this node last bypassed a failing relay, and until when.
    pub(crate) bypass: Option<(Epoch, u64)>,
    pub(crate) stream: StreamMonitor,
    /// The offsets in the master's heartbeats.
    pub(crate) announced: Freshness,
    /// See [`HealthReport::is_up_to_date`](kv_protocol::health::HealthReport::is_up_to_date).
    pub(crate) is_up_to_date: bool,
    pub(crate) backoff: Backoff,
    /// Whether this node is running an attempt to complete a handover of slots.
    pub(crate) is_handing_over: bool,
}

/// The consequence of [`Consensus::on_poll`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PollEffect {
    /// There was no report from the expected node.
    NoReport,
    /// The report is now available from [`PeerHealth::report_of`].
    Stored,
    /// The report was stored, and [`Consensus::upstream`] may have changed.
    Reattach,
}

impl Consensus {
    /// The state after a process start. The previous process may have just granted a lease, so the node is bound
    /// for a lease period.
    #[must_use]
    pub fn new(now: u64) -> Self {
        let mut consensus = Self::default();
        consensus.voter.bind(now);
        consensus
    }

    /// Whether this node hears from its master, or is the master and holds the lease.
    #[must_use]
    pub fn bound(&self, cx: Context<'_>) -> Option<Bound> {
        self.voter.bound(cx, &self.lease)
    }

    /// `KV PREPARE`: decides whether the lease allows a vote for `epoch`. Returns the `renewal` argument for
    /// [`Standing::promise`], which checks the epoch.
    ///
    /// # Errors
    /// Fails if the proposer does not know that the master has stopped, and this node is still bound.
    pub fn vote(&self, cx: Context<'_>, epoch: Epoch, consent: Consent) -> Result<bool, Bound> {
        match self.bound(cx) {
            Some(bound) if consent == Consent::IfSilent && epoch > cx.standing.promised => Err(bound),
            _ => Ok(cx.standing.config.is_some_and(|config| consent.renews(config.epoch))),
        }
    }

    /// `KV PING`: a ping from the current master renews its lease. Returns false if that lease is revoked. The
    /// reply must then be an error, because the master would take a report for a grant.
    #[must_use]
    pub fn on_ping(&mut self, cx: Context<'_>, from: NodeId, epoch: Epoch) -> bool {
        self.peers.on_ping(from);
        let is_master = cx.standing.config.is_some_and(|config| config.master == from);
        if is_master && self.voter.active_revocation(cx).is_some() {
            return false;
        }
        self.voter.on_ping(cx, from, epoch);
        true
    }

    /// Called when an event loop iteration starts `late_ms` after it was due.
    pub fn on_stall(&mut self, cx: Context<'_>, late_ms: u64) {
        self.voter.on_stall(cx, late_ms);
    }

    /// Called after accepting a configuration. `was_master` and `before` are the node's state and failover settings
    /// until then.
    pub fn on_config(&mut self, cx: Context<'_>, was_master: bool, before: Option<Failover>) {
        if !was_master {
            self.voter.bind(cx.now);
        }
        if was_master && self.lease.is_lapsed() && cx.standing.role() != Some(Role::Master) {
            self.backoff.on_attempt(cx);
            self.backoff.on_new_master();
        }
        let revocation = self.voter.revocation.take();
        if revocation.zip(cx.standing.config).is_some_and(|(old, new)| old.master != new.master) {
            self.backoff.on_new_master();
        }
        if cx.standing.role() != Some(Role::Replica) {
            self.stream = StreamMonitor::default();
        }
        self.candidacy.on_config(cx);
        self.lease.on_config(cx, was_master, before);
    }

    /// Handles a peer's reply to `KV PING`, or its failure to reply.
    pub fn on_poll(&mut self, cx: Context<'_>, poll: Poll) -> PollEffect {
        self.peers.set_trouble(poll.id, poll.report.as_ref().err().copied());
        let (Ok(report), Some(config)) = (poll.report, cx.standing.config) else {
            return PollEffect::NoReport;
        };
        if report.id != poll.id || report.uid != config.uid || report.shard != config.shard {
            return PollEffect::NoReport;
        }
        let accepted = report.config.as_ref().map(|config| config.epoch);
        let is_same_epoch = poll.epoch == config.epoch && accepted == Some(config.epoch);
        if is_same_epoch && (report.promised == config.epoch || report.renewing) {
            self.lease.on_grant(poll.id, poll.sent);
        }
        let direct_before = self.direct_in;
        if poll.id == config.master {
            let is_leaving = (report.leaving || report.asked_to_yield) && report.state == NodeState::Master;
            self.candidacy.on_master_report(is_leaving, poll.sent);
            let has_stopped = report.leaving && poll.stop.is_some_and(|stop| stop.master == poll.id);
            self.direct_in = (has_stopped && is_same_epoch).then_some(config.epoch);
        }
        self.peers.health.insert(poll.id, poll.health);
        let previous = self.peers.store(*report, poll.sent);
        if poll.id != config.master
            && previous.is_some_and(|sent| cx.since(sent) >= config.failover.down_after_ms)
        {
            // The operator may have a stop record that neither node received while they were out of contact.
            self.candidacy.defer(cx.now);
        }
        self.lease.recount(cx);
        if self.direct_in != direct_before && cx.standing.state() == NodeState::Replica {
            PollEffect::Reattach
        } else {
            PollEffect::Stored
        }
    }

    /// The configuration of the peer `id`, if that peer is serving as the successor of this master.
    #[must_use]
    pub fn successor_config(&self, cx: Context<'_>, id: NodeId) -> Option<&ShardConfig> {
        let (report, _) = self.peers.report_of(id).filter(|_| cx.standing.state() == NodeState::Master)?;
        let is_serving = report.state == NodeState::Master && report.bound;
        report.config.as_ref().filter(|config| is_serving && config.epoch > cx.standing.promised)
    }

    /// The node that this replica should replicate from. Once a stopping master accepts no more writes, every
    /// replica that can reach it connects directly, because a replica in between may be what delays the handover.
    #[must_use]
    pub fn upstream(&self, standing: Standing<'_>) -> Option<NodeId> {
        let config = standing.config?;
        let parent = config.member(standing.id)?.parent?;
        let is_direct = [self.direct_in, self.bypass.map(|(epoch, _)| epoch)].contains(&Some(config.epoch));
        Some(if is_direct { config.master } else { parent })
    }

    /// Called periodically. Returns a proposal if this node should start an election: because
    /// a node has missed a configuration (which the election will send to it), the master is unresponsive or
    /// unhealthy, or the master wants to step down. Call [`Candidacy::on_election_end`] when that election is over.
    ///
    /// `newest` is the newest known configuration of the shard, accepted or not. Without it, no election starts.
    pub fn propose(&mut self, cx: Context<'_>, newest: Option<&ShardConfig>) -> Option<Proposal> {
        if cx.standing.state() == NodeState::Master {
            // After this node steps down, an election waits as long as it would for an unresponsive master.
            self.voter.bind(cx.now);
        }
        let (config, newest) = cx.standing.config.zip(newest)?;
        let missed = self.missed_epoch(cx, config);
        let mut configs = self.peers.reports().filter_map(|(report, _)| report.config.as_ref());
        let is_outdated = missed.is_some() || configs.any(|other| other.epoch > config.epoch);
        let serving =
            self.peers.report_of(config.master).filter(|(report, _)| report.state == NodeState::Master);
        let unserved_ms = cx.since(self.voter.heard_master(cx).max(serving.map_or(0, |(_, sent)| *sent)));
        self.candidacy.on_master_health(self.master_health(cx, config), cx.now);
        if !self.candidacy.start(cx, config, is_outdated, missed, unserved_ms) {
            return None;
        }
        let voters: BTreeSet<_> = config.voters().chain(newest.voters()).map(|voter| voter.id).collect();
        let silent_ms = self.silent_ms(cx, &voters);
        Some(Proposal { is_outdated, ..Proposal::new(config.clone(), voters, silent_ms, unserved_ms) })
    }

    /// The epoch of a serving master's configuration, if this node has missed it, or if this node is that master and
    /// needs a grant from a new member. A node without any configuration polls no peers, so it cannot catch up on its own.
    fn missed_epoch(&self, cx: Context<'_>, config: &ShardConfig) -> Option<Epoch> {
        let recent = self.peers.reports().filter(|(_, sent)| cx.since(*sent) < config.failover.lease_ms);
        let missed = recent.filter_map(|(report, _)| match &report.config {
            Some(other) => {
                (report.state == NodeState::Master && other.epoch > config.epoch).then_some(other.epoch)
            }
            None => self.lease.is_lapsed().then_some(config.epoch),
        });
        missed.max()
    }

    /// The age of the last report of each of these nodes that has sent one.
    pub(crate) fn silent_ms(&self, cx: Context<'_>, nodes: &BTreeSet<NodeId>) -> BTreeMap<NodeId, u64> {
        nodes.iter().filter_map(|id| Some((*id, cx.since(self.peers.report_of(*id)?.1)))).collect()
    }
}
