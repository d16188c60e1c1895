//! The master's side of the lease. See [`kv_protocol::lease`].

use std::collections::BTreeMap;

use kv_protocol::control::NodeState;
use kv_protocol::lease;
use kv_types::id::{Epoch, NodeId};
use kv_types::policy::{Failover, OnIsolation};

use crate::Context;

/// The grants that a master has collected, and whether they still allow it to acknowledge writes.
#[derive(Clone, Debug, Default)]
pub struct Lease {
    /// For each voter, the send time of the last poll that it answered with a grant.
    granted: BTreeMap<NodeId, u64>,
    /// Start time of the operator's latest grant.
    witness: Option<u64>,
    /// The expiry as last computed. Heartbeats may have renewed the lease since.
    until: u64,
    /// When a check first found the lease expired.
    lapsed_since: Option<u64>,
    isolated: bool,
}

impl Lease {
    /// Whether this master may acknowledge writes now.
    #[must_use]
    pub fn is_held(&self, cx: Context<'_>) -> bool {
        (cx.now < self.until && cx.heartbeats.released(cx.now).is_none())
            || self.expiry(cx).is_some_and(|until| cx.now < until)
    }

    /// Whether this master held a lease that has since expired, or that it has given up.
    #[must_use]
    pub fn has_expired(&self, cx: Context<'_>) -> bool {
        (self.until > 0 || cx.heartbeats.released(cx.now).is_some()) && !self.is_held(cx)
    }

    /// Whether this node is the master, and the grants of its peers prove that it has no successor. Holding the lease
    /// is not enough: `KeepWriting` needs no grants, and a new operator may be unaware of its predecessor's election.
    #[must_use]
    pub fn rules_out_successor(&self, cx: Context<'_>) -> bool {
        let Some(config) = cx.standing.config.filter(|_| cx.standing.state() == NodeState::Master) else {
            return false;
        };
        let is_bound = |id: &&NodeId| {
            let granted = self.last_grant(cx, config.epoch, **id);
            **id == cx.standing.id || granted.is_some_and(|sent| cx.since(sent) < config.failover.lease_ms)
        };
        config.electorates().all(|one| one.voters.iter().filter(is_bound).count() >= one.majority(false))
    }

    /// Whether the last [`Lease::check`] found this node to be a master without a lease.
    #[inline]
    #[must_use]
    pub fn is_lapsed(&self) -> bool {
        self.lapsed_since.is_some()
    }

    /// Whether this master has been without a lease for a whole lease period, as of the last [`Lease::tick`].
    #[inline]
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        self.isolated
    }

    /// Whether [`Lease::check`] could change anything. This keeps the [`Context`] off the reply path, and calls
    /// `now` only if the lease can expire. A check is also needed after
    /// [`HeartbeatState::release_on_request`](crate::HeartbeatState::release_on_request).
    #[inline]
    #[must_use]
    pub fn needs_check(&self, now: impl FnOnce() -> u64) -> bool {
        self.is_lapsed() || (self.until != u64::MAX && now() >= self.until)
    }

    /// Detects whether the lease has expired or been regained. Call this after computing replies and before
    /// sending them.
    pub fn check(&mut self, cx: Context<'_>) {
        let is_lapsed = cx.standing.state() == NodeState::Master && !self.is_held(cx);
        self.lapsed_since = is_lapsed.then(|| self.lapsed_since.unwrap_or(cx.now));
    }

    /// Called periodically. Checks the lease, and updates [`Lease::is_isolated`].
    pub fn tick(&mut self, cx: Context<'_>) {
        self.check(cx);
        let lease_ms = cx.standing.config.map_or(0, |config| config.failover.lease_ms);
        self.isolated = self.lapsed_since.is_some_and(|since| cx.since(since) >= lease_ms);
    }

    /// Handles the operator's grant to the master of `epoch`, which starts at `since`.
    pub fn on_witness(&mut self, cx: Context<'_>, epoch: Epoch, since: u64) {
        if cx.standing.config.is_some_and(|config| config.epoch == epoch) && since <= cx.now {
            self.witness = self.witness.max(Some(since));
            self.recount(cx);
        }
    }

    /// Records that `voter` granted a lease in reply to a poll that was sent at `sent`.
    pub(crate) fn on_grant(&mut self, voter: NodeId, sent: u64) {
        self.granted.insert(voter, sent);
    }

    /// Grants carry over to a new configuration only if the master and the lease duration stay the same.
    pub(crate) fn on_config(&mut self, cx: Context<'_>, was_master: bool, before: Option<Failover>) {
        if !was_master || before != cx.standing.config.map(|config| config.failover) {
            self.granted.clear();
            self.witness = None;
        }
        if !was_master {
            self.lapsed_since = None;
        }
        self.recount(cx);
    }

    pub(crate) fn recount(&mut self, cx: Context<'_>) {
        if let Some(until) = self.expiry(cx) {
            self.until = until;
            self.check(cx);
        }
    }

    /// The expiry according to all poll and heartbeat replies so far. `None` unless this node is the master.
    fn expiry(&self, cx: Context<'_>) -> Option<u64> {
        let config = cx.standing.config.filter(|_| cx.standing.state() == NodeState::Master)?;
        let released = cx.heartbeats.released(cx.now);
        // A voter that still revokes the lease relies on the release. See `succession.rs`.
        let keeps_writing = config.failover.on_isolation == OnIsolation::KeepWriting;
        if released.is_some() && (keeps_writing || cx.heartbeats.is_revoked_by_a_peer()) {
            return Some(0);
        }
        let granted = |id: NodeId| self.last_grant(cx, config.epoch, id);
        // The operator may not know about the revocation yet, and the voters take the release's offset for final.
        let witness = self.witness.filter(|_| released.is_none());
        Some(lease::until(config, cx.standing.id, granted, witness))
    }

    /// The start of the latest lease that the voter `id` has granted to this master of `epoch`, unless it was released.
    fn last_grant(&self, cx: Context<'_>, epoch: Epoch, id: NodeId) -> Option<u64> {
        let by_heartbeat = cx.heartbeats.heard(id).granted.filter(|(granted_in, _)| *granted_in == epoch);
        let inbound = cx.heartbeats.heard(id).granted_inbound.filter(|(granted_in, _)| *granted_in == epoch);
        let latest = self.granted.get(&id).copied().max(by_heartbeat.max(inbound).map(|(_, sent)| sent));
        latest.filter(|_| latest > cx.heartbeats.released(cx.now))
    }
}
