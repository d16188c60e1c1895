//! The entry points for messages from other nodes, and for configuration changes.

use std::collections::BTreeSet;

use kv_protocol::control::{Consent, NodeState};
use kv_protocol::health::{self, HealthReport, Symptom, Verdict};
use kv_protocol::shard::{Role, ShardConfig};
use kv_protocol::standing::Standing;
use kv_types::id::{Epoch, NodeId};
use kv_types::policy::Failover;

use crate::candidacy::OPERATOR_WAIT_MS;
use crate::revocation::{Backoff, Revocation};
use crate::stream::StreamMonitor;
use crate::voter::{Bound, Voter};
use crate::{Candidacy, Context, Lease, PeerHealth, Poll, Progress, Proposal, RevokeError};

/// A node's volatile state in the lease and election protocols. The persistent state is its [`Standing`].
#[derive(Clone, Debug, Default)]
pub struct Consensus {
    /// The lease that this node holds as the master.
    pub lease: Lease,
    /// What this node knows about the other voters.
    pub peers: PeerHealth,
    /// When this node proposes a new master.
    pub candidacy: Candidacy,
    voter: Voter,
    /// The epoch in which this node replicates directly from its master, regardless of the topology.
    direct_in: Option<Epoch>,
    /// The epoch in which this node last bypassed a failing relay, and until when.
    bypass: Option<(Epoch, u64)>,
    stream: StreamMonitor,
    backoff: Backoff,
}

/// How long a replica stays connected to the master before it tries a relay that has failed again.
const BYPASS_MS: u64 = 30_000;

/// The consequence of [`Consensus::on_progress`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkAction {
    /// The link has stalled. Close it, and connect again.
    Reconnect,
    /// [`Consensus::upstream`] has changed.
    Reattach,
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

    /// `KV REVOKE`: stops renewing the lease of the master of `epoch`. Returns the time to pass to
    /// [`HeartbeatState::revoke`](crate::HeartbeatState::revoke).
    ///
    /// # Errors
    /// Fails if this node is not a replica in that epoch, or is backing off.
    pub fn revoke(&mut self, cx: Context<'_>, epoch: Epoch) -> Result<u64, RevokeError> {
        let config =
            cx.standing.config.filter(|config| config.epoch == epoch && config.master != cx.standing.id);
        let config = config.ok_or(RevokeError::NotReplica)?;
        let revocation = match self.voter.active_revocation(cx) {
            Some(active) => active,
            None if self.revocation(cx) == health::Revocation::BackingOff => {
                return Err(RevokeError::BackingOff);
            }
            None => {
                self.backoff.on_failover(cx.now);
                Revocation::new(epoch, cx.now, self.peers.is_down(config.master))
            }
        };
        self.voter.revocation = Some(revocation);
        Ok(revocation.expiry(config.failover))
    }

    fn revocation(&self, cx: Context<'_>) -> health::Revocation {
        if self.voter.active_revocation(cx).is_some() {
            return health::Revocation::Active;
        }
        let symptom = cx.standing.config.and_then(|config| self.verdict(cx, config.master).symptom());
        self.backoff.state(cx, symptom.is_some_and(Symptom::is_outage))
    }

    /// This node's verdict on a peer. Pings and heartbeats detect a complete failure sooner than probes do.
    fn verdict(&self, cx: Context<'_>, id: NodeId) -> Verdict {
        let heard = cx.heartbeats.heard(id);
        match heard.score.verdict() {
            Verdict::Uncertain if self.peers.is_down(id) => Verdict::Unhealthy(Symptom::Unreachable),
            verdict => verdict,
        }
    }

    /// The health of the shard as seen by this node.
    #[must_use]
    pub fn health(&self, cx: Context<'_>) -> HealthReport {
        let peers = cx.standing.config.into_iter().flat_map(ShardConfig::voters).map(|voter| voter.id);
        HealthReport {
            verdicts: peers.filter(|id| *id != cx.standing.id).map(|id| (id, self.verdict(cx, id))).collect(),
            replication: self.stream.problem().filter(|_| cx.standing.state() == NodeState::Replica),
            revocation: self.revocation(cx),
        }
    }

    /// Called on a replica after [`Consensus::on_poll`] has stored a report of the node `id`.
    pub fn on_progress(&mut self, cx: Context<'_>, id: NodeId, own: Progress) -> Option<LinkAction> {
        let (config, (report, sent)) = cx.standing.config.zip(self.peers.report_of(id))?;
        self.stream.lag_ms = own.lag_ms;
        if let Some(revocation) = self.voter.revocation.as_mut().filter(|_| id == config.master) {
            revocation.is_drained |= !report.bound && own.offset >= report.offset;
        }
        if cx.standing.state() != NodeState::Replica {
            return None;
        }
        let must_reconnect = id == own.upstream && self.stream.on_upstream_report(cx, own, report, *sent);
        let before = self.upstream(cx.standing);
        self.bypass.take_if(|(epoch, until)| *epoch != config.epoch || cx.now >= *until);
        if self.needs_bypass(cx, config, own) {
            self.bypass = Some((config.epoch, cx.now + BYPASS_MS));
        }
        if self.upstream(cx.standing) != before {
            self.stream = StreamMonitor::default();
            return Some(LinkAction::Reattach);
        }
        must_reconnect.then_some(LinkAction::Reconnect)
    }

    /// Whether this node's relay does not deliver the master's writes, and the operator has not replaced it.
    fn needs_bypass(&self, cx: Context<'_>, config: &ShardConfig, own: Progress) -> bool {
        let relay = config.member(cx.standing.id).and_then(|member| member.parent);
        // Masters without health checks accept only their configured replicas.
        let Some(relay) =
            relay.filter(|id| *id != config.master && self.peers.health_of(config.master).is_some())
        else {
            return false;
        };
        let has_failed = self.peers.is_down(relay)
            || self.peers.health_of(relay).is_some_and(|it| it.replication.is_some());
        let is_behind = own.lag_ms >= config.failover.down_after_ms + OPERATOR_WAIT_MS;
        match self.bypass {
            Some(_) => has_failed,
            None => is_behind && (has_failed || self.stream.is_stalled()),
        }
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
            self.backoff.on_failover(cx.now);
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

    /// Whether this node knows enough to propose the replacement of a running master.
    fn is_master_unhealthy(&self, cx: Context<'_>, config: &ShardConfig) -> bool {
        let is_against = |id: &NodeId| {
            let verdict = match *id == cx.standing.id {
                true => Some(self.verdict(cx, config.master)),
                false => self.peers.health_of(*id).and_then(|it| it.verdicts.get(&config.master).copied()),
            };
            *id != config.master && verdict.is_some_and(Verdict::is_failing)
        };
        let electorate = config.electorate();
        match self.revocation(cx) {
            health::Revocation::Active => self.bound(cx).is_none(),
            health::Revocation::Allowed => {
                self.bound(cx).is_some()
                    && electorate.voters.iter().filter(|id| is_against(id)).count()
                        >= electorate.majority(false)
            }
            health::Revocation::BackingOff => false,
        }
    }

    /// Called periodically. Returns a proposal if this node should start an election: because
    /// a peer has a newer configuration (which the election will discover), the master is unresponsive or
    /// unhealthy, or the master wants to step down. Call [`Candidacy::on_election_end`] when that election is over.
    ///
    /// `newest` is the newest known configuration of the shard, accepted or not. Without it, no election starts.
    pub fn propose(&mut self, cx: Context<'_>, newest: Option<&ShardConfig>) -> Option<Proposal> {
        if cx.standing.state() == NodeState::Master {
            // After this node steps down, an election waits as long as it would for an unresponsive master.
            self.voter.bind(cx.now);
        }
        let (config, newest) = cx.standing.config.zip(newest)?;
        let mut configs = self.peers.reports().filter_map(|(report, _)| report.config.as_ref());
        let is_outdated = configs.any(|other| other.epoch > config.epoch);
        let serving =
            self.peers.report_of(config.master).filter(|(report, _)| report.state == NodeState::Master);
        let unserved_ms = cx.since(self.voter.heard_master(cx).max(serving.map_or(0, |(_, sent)| *sent)));
        self.candidacy.on_master_health(self.is_master_unhealthy(cx, config), cx.now);
        if !self.candidacy.start(cx, config, is_outdated, unserved_ms) {
            return None;
        }
        let voters: BTreeSet<_> = config.voters().chain(newest.voters()).map(|voter| voter.id).collect();
        let silence = |id: &NodeId| Some((*id, cx.since(self.peers.report_of(*id)?.1)));
        let silent_ms = voters.iter().filter_map(silence).collect();
        Some(Proposal { is_outdated, ..Proposal::new(config.clone(), voters, silent_ms, unserved_ms) })
    }
}
