//! When a node starts an election, and the switchover requests that can cause one.

use kv_protocol::control::NodeState;
use kv_protocol::shard::{Role, ShardConfig};
use kv_types::id::Epoch;

use crate::Context;

/// Stagger between the election timeouts of consecutive nodes, in milliseconds.
const STAGGER_MS: u64 = 500;

/// How long a node waits for the operator before acting on its own, in milliseconds.
pub(crate) const OPERATOR_WAIT_MS: u64 = 1000;

/// How long a switchover request stays valid, in milliseconds. Same as in Redis.
const REQUEST_TTL_MS: u64 = 5000;

/// Why a switchover request is rejected. The messages are those of Redis and Sentinel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SwitchoverError {
    /// Only a replica can be promoted.
    #[error("ERR You should send CLUSTER FAILOVER to a replica")]
    NotReplica,
    /// The replica is not receiving the replication stream.
    #[error("ERR Master is down or failed, please use CLUSTER FAILOVER FORCE")]
    LinkDown,
    /// Another request is pending, or the master has just changed.
    #[error("INPROG Failover already in progress")]
    InProgress,
    /// The master has no replica that could take over.
    #[error("NOGOODSLAVE No suitable replica to promote")]
    NoReplica,
}

/// Whether a master needs to be replaced although it is running.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MasterHealth {
    #[default]
    Acceptable,
    /// The master is unhealthy, but an election would do nothing at this moment, for example because a probe has just
    /// succeeded. The wait for the operator continues, or an intermittent fault would restart it forever.
    Intermittent,
    Failing,
}

/// The timers that decide when this node proposes a new master. They let the operator act first, since it has more
/// information.
#[derive(Clone, Debug, Default)]
pub struct Candidacy {
    is_proposing: bool,
    /// Until when this node leaves all elections to the operator.
    deferred_until: u64,
    /// Earliest time at which this node may repeat an election.
    retry_at: u64,
    /// The newest configuration that this node has started an election to distribute.
    pursued: Option<Epoch>,
    /// The role that a user asked this node to give up, and when. A role change clears the request.
    request: Option<(Role, u64)>,
    /// When the master first reported that it is shutting down or has been asked to switch over.
    leaving_since: Option<u64>,
    /// Since when a majority has found the master unhealthy, or the election after a revocation has been due.
    unhealthy_since: Option<u64>,
    master_health: MasterHealth,
    /// When this node last accepted a configuration with a new master.
    master_changed: Option<u64>,
}

impl Candidacy {
    /// `CLUSTER FAILOVER`: requests a switchover to this replica.
    ///
    /// # Errors
    /// Fails if this node is not a replica, or if its replication link is down and `force` is not set.
    pub fn request_promotion(&mut self, cx: Context<'_>, force: bool) -> Result<(), SwitchoverError> {
        if cx.standing.state() != NodeState::Replica {
            return Err(SwitchoverError::NotReplica);
        }
        if cx.stream.is_none() && !force {
            return Err(SwitchoverError::LinkDown);
        }
        self.request = Some((Role::Replica, cx.now));
        Ok(())
    }

    /// `SENTINEL FAILOVER`: requests a new master. A replica nominates itself.
    ///
    /// # Errors
    /// Fails on a master unless it `has_replica`. Clients have to follow every switchover, so it also fails during
    /// another one, and sooner after the last one than a failed master would be replaced.
    pub fn request_switchover(&mut self, cx: Context<'_>, has_replica: bool) -> Result<(), SwitchoverError> {
        let down_after_ms = cx.standing.config.map_or(0, |config| config.failover.down_after_ms);
        if self.master_changed.is_some_and(|at| cx.since(at) < down_after_ms) || self.requested(cx).is_some()
        {
            return Err(SwitchoverError::InProgress);
        }
        if cx.standing.state() != NodeState::Master {
            return self.request_promotion(cx, true);
        }
        if !has_replica {
            return Err(SwitchoverError::NoReplica);
        }
        self.request = Some((Role::Master, cx.now));
        Ok(())
    }

    /// The role that this node was recently asked to give up, if it still has that role.
    #[must_use]
    pub fn requested(&self, cx: Context<'_>) -> Option<Role> {
        let (role, since) = self.request?;
        (cx.standing.role() == Some(role) && cx.since(since) < REQUEST_TTL_MS).then_some(role)
    }

    /// Records that this node has accepted a configuration with a new master.
    pub fn on_new_master(&mut self, now: u64) {
        self.master_changed = Some(now);
    }

    /// Records that the election that this node proposed has ended.
    pub fn on_election_end(&mut self) {
        self.is_proposing = false;
    }

    pub(crate) fn on_config(&mut self, cx: Context<'_>) {
        self.leaving_since = None;
        self.request.take_if(|(role, _)| cx.standing.role() != Some(*role));
    }

    /// Records whether the master wants to step down, according to a report that was requested at `sent`.
    pub(crate) fn on_master_report(&mut self, is_leaving: bool, sent: u64) {
        self.leaving_since = is_leaving.then(|| self.leaving_since.unwrap_or(sent));
    }

    pub(crate) fn on_master_health(&mut self, health: MasterHealth, now: u64) {
        self.master_health = health;
        self.unhealthy_since =
            (health != MasterHealth::Acceptable).then(|| self.unhealthy_since.unwrap_or(now));
    }

    /// Delays the next election, so that the operator can act first.
    pub(crate) fn defer(&mut self, now: u64) {
        self.deferred_until = now + OPERATOR_WAIT_MS;
    }

    /// Starts an election if one is due. Members with lower ordinals act earlier. `missed` is the epoch of a serving
    /// master's configuration that some node lacks.
    pub(crate) fn start(
        &mut self,
        cx: Context<'_>,
        config: &ShardConfig,
        is_outdated: bool,
        missed: Option<Epoch>,
        unserved_ms: u64,
    ) -> bool {
        let Some(rank) = config.members.iter().position(|member| member.id == cx.standing.id) else {
            return false;
        };
        let stagger = STAGGER_MS * rank as u64;
        let timeout = config.failover.down_after_ms + stagger + STAGGER_MS;
        let promotion = self.request.filter(|_| self.requested(cx) == Some(Role::Replica));
        let failing_since = self.unhealthy_since.filter(|_| self.master_health == MasterHealth::Failing);
        let needs_master = unserved_ms >= timeout
            || promotion.is_some_and(|(_, since)| cx.since(since) >= OPERATOR_WAIT_MS)
            || [self.leaving_since, failing_since]
                .into_iter()
                .flatten()
                .any(|since| cx.since(since) >= OPERATOR_WAIT_MS + stagger);
        // A master starts an election too if another master was elected while it was frozen or partitioned.
        let is_due = is_outdated || (needs_master && cx.standing.state() != NodeState::Master);
        // Writes may be waiting for the node that has missed a configuration, because its grants and acknowledgments do not count.
        let may_start = cx.now >= self.retry_at || missed > self.pursued;
        if !is_due || !may_start || self.is_proposing || cx.now < self.deferred_until {
            return false;
        }
        self.retry_at = cx.now + if missed.is_some() { OPERATOR_WAIT_MS + stagger } else { timeout };
        (self.is_proposing, self.pursued) = (true, self.pursued.max(missed));
        true
    }
}
