//! A replica's refusal to renew the lease of an unhealthy master, and the backoff between such failovers.
//!
//! Unlike a promise, a revocation leaves replication running. The master stops acknowledging writes when it
//! gives up its lease or, if it cannot cooperate, when the lease expires. The replica receives the remaining writes
//! before it votes.

use kv_protocol::health;
use kv_protocol::shard::ShardConfig;
use kv_types::id::{Epoch, NodeId};
use kv_types::policy::Failover;

use crate::Context;

/// The first backoff, as a multiple of `downAfter`. It doubles with each failover, up to [`MAX_DOUBLINGS`] times.
const FIRST_BACKOFF: u64 = 5;
const MAX_DOUBLINGS: u32 = 9;

/// The minimum number of doublings if the successor was never healthy, which suggests load that follows the master.
const DOUBLINGS_WITHOUT_RELIEF: u32 = 6;

/// The backoff starts over once it has been over for this many milliseconds.
const RESET_MS: u64 = 30 * 60 * 1000;

/// The maximum time that a replica waits for the rest of a stream that keeps arriving, in milliseconds.
const MAX_DRAIN_MS: u64 = 2 * health::MAX_LAG_MS;

/// Why a node rejects `KV REVOKE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RevokeError {
    /// The node is the master, or has a different configuration.
    #[error("ERR this node is not a replica in that epoch")]
    NotReplica,
    /// The last failover was too recent.
    #[error("ERR this node is backing off after a recent failover")]
    BackingOff,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Revocation {
    pub epoch: Epoch,
    pub master: NodeId,
    since: u64,
    /// The master's offset at that time, if it is known.
    first_offset: Option<u64>,
    /// When the stream last delivered writes that the replica was waiting for.
    progressed: u64,
    /// Whether the replica has all writes that the master will have acknowledged.
    pub is_drained: bool,
    /// A time before the master gave up its lease. It is updated together with `is_drained`, which depends on it.
    pub released: Option<u64>,
    /// Another replica that has them, so that this one need not wait.
    drained_peer: Option<NodeId>,
    /// When another replica was last seen waiting for its stream. The election needs its vote too.
    peer_draining: u64,
}

impl Revocation {
    pub fn new(config: &ShardConfig, now: u64, first_offset: Option<u64>) -> Self {
        Self {
            epoch: config.epoch,
            master: config.master,
            since: now,
            first_offset,
            progressed: now,
            is_drained: false,
            released: None,
            drained_peer: None,
            peer_draining: 0,
        }
    }

    /// Handles the report of another replica that has revoked the same lease, requested at `sent`.
    pub fn on_peer(&mut self, id: NodeId, is_drained: bool, is_bound: bool, sent: u64) {
        self.drained_peer = is_drained.then_some(id).or(self.drained_peer.filter(|peer| *peer != id));
        if is_bound {
            self.peer_draining = self.peer_draining.max(sent.min(self.since + MAX_DRAIN_MS));
        }
    }

    /// Called periodically with this replica's offset. `latest` is the time and offset of the master's last heartbeat.
    pub fn tick(&mut self, cx: Context<'_>, failover: Failover, latest: Option<(u64, u64)>, offset: u64) {
        let release = cx.heartbeats.master_release().filter(|(after, _)| *after >= self.since);
        self.released = release.map(|(after, _)| after);
        if let Some((at, announced)) = latest {
            let is_idle = Some(announced) == self.first_offset;
            let is_final = at >= self.since + if is_idle { failover.lease_ms / 2 } else { failover.lease_ms };
            let announced = release.map_or(announced, |(_, last)| last.max(announced));
            // The master may turn out to write again, for example if another voter has revoked later.
            self.is_drained = offset >= announced && (self.is_drained || is_final || release.is_some());
        }
        if let Some(stream) = cx.stream.filter(|_| self.is_draining(cx.now, failover)) {
            self.progressed = stream.heard.min(self.since + MAX_DRAIN_MS);
        }
    }

    /// Whether the replica is waiting for the rest of the stream, and therefore does not vote.
    pub fn is_draining(&self, now: u64, failover: Failover) -> bool {
        !self.is_drained && self.drained_peer.is_none() && now < self.drain_deadline(failover)
    }

    fn drain_deadline(&self, failover: Failover) -> u64 {
        self.progressed.max(self.since + failover.lease_ms) + failover.down_after_ms
    }

    /// When the replica renews the lease again if no election has succeeded.
    pub fn expiry(&self, failover: Failover) -> u64 {
        self.drain_deadline(failover).max(self.peer_draining) + 2 * failover.down_after_ms
    }

    pub fn is_active(&self, cx: Context<'_>) -> bool {
        cx.standing
            .config
            .is_some_and(|config| config.epoch == self.epoch && cx.now < self.expiry(config.failover))
    }
}

/// Limits how often this node helps to replace a master that is still running.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backoff {
    /// When the last attempt began, and how often the backoff had doubled by then.
    last: Option<(u64, u32)>,
    /// Since when the master has been healthy.
    healthy_since: Option<u64>,
    /// Whether the last attempt elected a master that has not been healthy for a while yet.
    awaits_relief: bool,
}

impl Backoff {
    /// Called when a lease is revoked, whether or not an election follows.
    pub fn on_attempt(&mut self, cx: Context<'_>) {
        let recent = self.end(cx, self.doublings()).is_some_and(|end| cx.since(end) < RESET_MS);
        let doublings = if recent { MAX_DOUBLINGS.min(self.doublings() + 1) } else { 0 };
        *self = Self { last: Some((cx.now, doublings)), ..Self::default() };
    }

    /// Called when an attempt has resulted in a new master.
    pub fn on_new_master(&mut self) {
        (self.awaits_relief, self.healthy_since) = (true, None);
    }

    /// Called periodically with this node's view of the master.
    pub fn tick(&mut self, now: u64, failover: Failover, is_master_healthy: bool) {
        self.healthy_since = is_master_healthy.then(|| self.healthy_since.unwrap_or(now));
        self.awaits_relief &= self.healthy_since.is_none_or(|since| now < since + 2 * failover.down_after_ms);
    }

    /// The backoff is shortest if the master `is_down`, because a failover cannot make that worse. That also applies
    /// if it `has_outage` for new clients, unless that outage follows the role, as a connection storm does.
    pub fn is_over(&self, cx: Context<'_>, is_down: bool, has_outage: bool) -> bool {
        let doublings = match self.last {
            Some((_, doublings)) if !is_down && has_outage && self.awaits_relief => doublings,
            _ if is_down || has_outage => 0,
            _ => self.doublings(),
        };
        self.end(cx, doublings).is_none_or(|end| cx.now >= end)
    }

    fn doublings(&self) -> u32 {
        let min = if self.awaits_relief { DOUBLINGS_WITHOUT_RELIEF } else { 0 };
        self.last.map_or(0, |(_, doublings)| doublings.max(min))
    }

    fn end(&self, cx: Context<'_>, doublings: u32) -> Option<u64> {
        Some(self.last?.0 + ((FIRST_BACKOFF * cx.standing.config?.failover.down_after_ms) << doublings))
    }
}
