//! The voter's side of the lease: a node that has granted a lease does not vote to replace its master.

use kv_protocol::control::NodeState;
use kv_protocol::shard::Role;
use kv_protocol::standing::Standing;
use kv_types::id::{Epoch, NodeId};

use crate::revocation::Revocation;
use crate::{Context, Lease};

/// The node is bound by its master's lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bound {
    /// Milliseconds since the node last heard from its master.
    pub silent_ms: u64,
}

/// The master to which this node's promises allow it to grant a lease, and that master's epoch.
pub(crate) fn grantee(standing: Standing<'_>) -> Option<(Epoch, NodeId)> {
    let config = standing.config?;
    (standing.promised == config.epoch || standing.renewing).then_some((config.epoch, config.master))
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Voter {
    /// When the master last polled this node, or when this node was last the master itself.
    polled: u64,
    stall: Option<Stall>,
    /// The last revocation, which may be over.
    pub revocation: Option<Revocation>,
}

/// The last time that this node's event loop was stalled.
#[derive(Clone, Copy, Debug)]
struct Stall {
    /// When the node last granted a lease before the stall.
    granted: u64,
    /// The node refuses to vote until this time.
    until: u64,
}

impl Voter {
    /// Binds the node for a lease period from `now`.
    pub fn bind(&mut self, now: u64) {
        self.polled = now;
    }

    pub fn on_ping(&mut self, cx: Context<'_>, from: NodeId, epoch: Epoch) {
        if grantee(cx.standing) == Some((epoch, from)) {
            self.bind(cx.now);
        }
    }

    pub fn active_revocation(&self, cx: Context<'_>) -> Option<Revocation> {
        self.revocation.filter(|revocation| revocation.is_active(cx))
    }

    /// A stalled voter may have missed its master's messages, or may have been suspended along with the master,
    /// so it waits two more polling rounds before voting. This happens only once per loss of contact; otherwise a
    /// slow node would never vote.
    pub fn on_stall(&mut self, cx: Context<'_>, late_ms: u64) {
        let Some(round_ms) = cx.standing.config.map(|config| config.failover.ask_every_ms()) else { return };
        let granted = self.granted(cx);
        if late_ms > round_ms && self.stall.is_none_or(|stall| stall.granted != granted) {
            self.stall = Some(Stall { granted, until: cx.now + 2 * round_ms });
        }
    }

    /// When this node last granted its master a lease, or must assume that it did.
    fn granted(&self, cx: Context<'_>) -> u64 {
        self.polled.max(cx.heartbeats.granted())
    }

    /// When this node last heard from its master, through a poll, a heartbeat or the replication stream.
    pub fn heard_master(&self, cx: Context<'_>) -> u64 {
        let master = cx.standing.config.map(|config| config.master);
        // The stream grants no lease. It only keeps a lost ping from causing an election.
        let stream =
            cx.stream.filter(|stream| stream.parent == master && self.active_revocation(cx).is_none());
        self.granted(cx).max(stream.map_or(0, |stream| stream.heard))
    }

    /// A promise to another candidate does not end the lease, because the master relies on it.
    pub fn bound(&self, cx: Context<'_>, lease: &Lease) -> Option<Bound> {
        let config = cx.standing.config?;
        let silent_ms = match cx.standing.state() {
            NodeState::Master => lease.is_held(cx).then_some(0)?,
            NodeState::Fenced if cx.standing.role() != Some(Role::Replica) => return None,
            NodeState::Replica | NodeState::Fenced => cx.since(self.heard_master(cx)),
            NodeState::Joining | NodeState::Blank => return None,
        };
        let is_listening = self.stall.is_some_and(|stall| cx.now < stall.until);
        let revocation = self.active_revocation(cx);
        // A replica that has promised a newer epoch receives nothing more, even if the master's stream grows.
        let is_draining =
            !cx.standing.is_fenced() && revocation.is_some_and(|it| it.is_draining(cx.now, config.failover));
        let is_released = revocation.and_then(|it| it.released).is_some_and(|after| self.granted(cx) < after);
        let is_leased = silent_ms < config.failover.lease_ms && !is_released;
        (is_leased || is_listening || is_draining).then_some(Bound { silent_ms })
    }
}
