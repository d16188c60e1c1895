//! The entry points for health checks: this node's verdicts, its revocation of a lease, and the repair of its stream.

use kv_protocol::control::NodeState;
use kv_protocol::health::{self, HealthReport, MAX_LAG_MS, Symptom, Verdict};
use kv_protocol::shard::ShardConfig;
use kv_types::id::{Epoch, NodeId};

use crate::candidacy::{MasterHealth, OPERATOR_WAIT_MS};
use crate::revocation::Revocation;
use crate::stream::StreamMonitor;
use crate::{Consensus, Context, Freshness, Progress, RevokeError};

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

impl Consensus {
    /// `KV REVOKE`: stops renewing the lease of the master of `epoch`. See [`Consensus::revoked`].
    ///
    /// # Errors
    /// Fails if this node is not a replica in that epoch, or is backing off.
    pub fn revoke(&mut self, cx: Context<'_>, epoch: Epoch) -> Result<(), RevokeError> {
        let config =
            cx.standing.config.filter(|config| config.epoch == epoch && config.master != cx.standing.id);
        let config = config.ok_or(RevokeError::NotReplica)?;
        match self.revocation(cx) {
            health::Revocation::BackingOff => return Err(RevokeError::BackingOff),
            health::Revocation::Active => {}
            health::Revocation::Allowed => {
                self.backoff.on_attempt(cx);
                let offset = announced_offset(cx, config).map(|(_, offset)| offset);
                self.voter.revocation = Some(Revocation::new(config, cx.now, offset));
            }
        }
        Ok(())
    }

    /// The epoch whose lease is revoked, and until when. Pass this to
    /// [`HeartbeatState::set_revoked`](crate::HeartbeatState::set_revoked) after [`Consensus::revoke`] and
    /// [`Consensus::tick_health`].
    #[must_use]
    pub fn revoked(&self, cx: Context<'_>) -> Option<(Epoch, u64)> {
        let revocation = self.voter.active_revocation(cx)?;
        Some((revocation.epoch, revocation.expiry(cx.standing.config?.failover)))
    }

    /// Called periodically with this node's replication ID and offset.
    pub fn tick_health(&mut self, cx: Context<'_>, replid: &str, offset: u64) {
        let Some(config) = cx.standing.config else { return };
        let is_healthy = config.master == cx.standing.id || !self.verdict(cx, config.master).is_notable();
        self.backoff.tick(cx.now, config.failover, is_healthy);

        // Offsets can be compared only within one history.
        let is_comparable =
            self.peers.report_of(config.master).is_some_and(|(master, _)| master.replid == replid);
        let latest = announced_offset(cx, config).filter(|_| is_comparable);
        if !is_comparable {
            self.announced = Freshness::default();
        }
        if let Some((at, announced)) = latest {
            self.announced.record(at, announced, offset);
        }
        let as_of = self.announced.as_of(offset);
        self.is_up_to_date = as_of > 0 && cx.since(as_of) < MAX_LAG_MS;
        if let Some(revocation) = self.voter.revocation.as_mut().filter(|revocation| revocation.is_active(cx))
        {
            revocation.tick(cx, config.failover, latest, offset);
        }
    }

    fn revocation(&self, cx: Context<'_>) -> health::Revocation {
        let master = cx.standing.config.map(|config| config.master);
        let symptom = master.and_then(|master| self.verdict(cx, master).symptom());
        let is_down = master.is_some_and(|master| self.peers.is_down(master))
            || symptom == Some(Symptom::RejectsWrites);
        if self.voter.active_revocation(cx).is_some() {
            health::Revocation::Active
        } else if self.backoff.is_over(cx, is_down, symptom.is_some_and(Symptom::is_outage)) {
            health::Revocation::Allowed
        } else {
            health::Revocation::BackingOff
        }
    }

    /// This node's verdict on a peer. Pings and heartbeats detect a complete failure sooner than probes do.
    fn verdict(&self, cx: Context<'_>, id: NodeId) -> Verdict {
        let score = cx.heartbeats.heard(id).score;
        let is_starved = |config: &ShardConfig| {
            let since = cx.now.saturating_sub(config.failover.down_after_ms);
            score.is_starved(since) && self.peers.report_of(id).is_some_and(|(_, answered)| *answered < since)
        };
        match score.verdict() {
            Verdict::Uncertain | Verdict::Suspect if self.peers.is_down(id) => {
                Verdict::Unhealthy(Symptom::Unreachable)
            }
            // Heartbeats excuse a busy node from answering pings, but only if its load is the cause.
            Verdict::Suspect if cx.standing.config.is_some_and(is_starved) => {
                Verdict::Unhealthy(Symptom::Starved)
            }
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
            is_master_unusable: cx
                .standing
                .config
                .is_some_and(|config| cx.heartbeats.heard(config.master).score.is_unusable()),
            is_up_to_date: self.is_up_to_date,
            is_drained: self.voter.active_revocation(cx).is_some_and(|revocation| revocation.is_drained),
            revocation: self.revocation(cx),
            released_ms: cx.heartbeats.released(cx.now),
            was_strained: cx.heartbeats.was_strained(cx.now),
        }
    }

    /// Called on a replica after [`Consensus::on_poll`] has stored a report of the node `id`.
    pub fn on_progress(&mut self, cx: Context<'_>, id: NodeId, own: Progress) -> Option<LinkAction> {
        let (config, (report, sent)) = cx.standing.config.zip(self.peers.report_of(id))?;
        self.stream.lag_ms = own.lag_ms;
        if let Some(revocation) = self.voter.revocation.as_mut().filter(|revocation| revocation.is_active(cx))
        {
            let is_same_epoch = report.config.as_ref().is_some_and(|other| other.epoch == config.epoch);
            match self.peers.health_of(id) {
                _ if id == config.master => {
                    revocation.is_drained |= !report.bound && own.offset >= report.offset
                }
                Some(peer) if is_same_epoch && peer.revocation == health::Revocation::Active => {
                    revocation.on_peer(id, peer.is_drained, report.bound, *sent);
                }
                _ => {}
            }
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

    /// Whether this node knows enough to propose the replacement of a running master.
    pub(crate) fn master_health(&self, cx: Context<'_>, config: &ShardConfig) -> MasterHealth {
        let verdict_of = |id: &NodeId| match *id == cx.standing.id {
            true => Some(self.verdict(cx, config.master)),
            false => self.peers.health_of(*id).and_then(|it| it.verdicts.get(&config.master).copied()),
        };
        let electorate = config.electorate();
        let has_majority = |is_against: fn(&Verdict) -> bool| {
            let observers = electorate.voters.iter().filter(|id| **id != config.master);
            observers.filter_map(verdict_of).filter(is_against).count() >= electorate.majority(false)
        };
        let has_fault = |verdict: &Verdict| verdict.symptom().is_some_and(|it| it != Symptom::Overloaded);
        let is_bound = self.bound(cx).is_some();
        match self.revocation(cx) {
            health::Revocation::Active if !is_bound => MasterHealth::Failing,
            health::Revocation::Allowed if is_bound && has_majority(|it| it.is_failing()) => {
                MasterHealth::Failing
            }
            health::Revocation::Allowed if has_majority(has_fault) => MasterHealth::Intermittent,
            _ => MasterHealth::Acceptable,
        }
    }
}

/// The time and offset of the master's last heartbeat in the current epoch.
fn announced_offset(cx: Context<'_>, config: &ShardConfig) -> Option<(u64, u64)> {
    let (at, epoch, offset) = cx.heartbeats.heard(config.master).offset?;
    (epoch == config.epoch).then_some((at, offset))
}
