//! A replica's refusal to renew the lease of an unhealthy master, and the backoff between such failovers.
//!
//! Unlike a promise, a revocation leaves replication running. The master stops acknowledging writes when its
//! lease expires, and the replica receives the remaining ones before it votes. The master need not cooperate.

use kv_protocol::health;
use kv_types::id::Epoch;
use kv_types::policy::Failover;

use crate::Context;

/// The first backoff, as a multiple of `downAfter`. It doubles with each failover, up to [`MAX_DOUBLINGS`] times.
const FIRST_BACKOFF: u64 = 5;
const MAX_DOUBLINGS: u32 = 6;

/// The backoff starts over after this many milliseconds without a failover.
const RESET_MS: u64 = 30 * 60 * 1000;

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
    epoch: Epoch,
    pub since: u64,
    /// Whether there is no reason to wait for more of the master's stream.
    pub is_drained: bool,
}

impl Revocation {
    pub fn new(epoch: Epoch, now: u64, is_drained: bool) -> Self {
        Self { epoch, since: now, is_drained }
    }

    /// When the replica stops waiting for the rest of the stream.
    pub fn drain_deadline(&self, failover: Failover) -> u64 {
        self.since + failover.lease_ms + failover.down_after_ms
    }

    /// When the replica renews the lease again if no election has succeeded.
    pub fn expiry(&self, failover: Failover) -> u64 {
        self.drain_deadline(failover) + 2 * failover.down_after_ms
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
    /// When the last failover began, and how many preceded it without a long pause.
    last: Option<(u64, u32)>,
}

impl Backoff {
    pub fn on_failover(&mut self, now: u64) {
        let recent = self.last.filter(|(at, _)| now.saturating_sub(*at) < RESET_MS);
        self.last = Some((now, recent.map_or(0, |(_, count)| MAX_DOUBLINGS.min(count + 1))));
    }

    /// The backoff does not grow if the master `has_outage`, because a failover cannot make that worse.
    pub fn state(&self, cx: Context<'_>, has_outage: bool) -> health::Revocation {
        let first_ms = cx.standing.config.map_or(0, |config| FIRST_BACKOFF * config.failover.down_after_ms);
        match self.last {
            Some((at, count)) if cx.since(at) < first_ms << if has_outage { 0 } else { count } => {
                health::Revocation::BackingOff
            }
            _ => health::Revocation::Allowed,
        }
    }
}
