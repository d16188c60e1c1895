//! Sends and answers heartbeats ([`kv_core::heartbeat`]) off the data thread, so that a long command does not
//! cause a lease to expire. Heartbeats also provide a second connection to each peer, so a lost packet stalls
//! only one of the two.
//!
//! Architecture invariant: a lease is granted and recorded under a single lock. The data thread takes that
//! lock to stop all grants before it decides whether to make a promise. It therefore sees every granted
//! lease, and no lease is granted after the promise.

mod activity;
mod answer;
mod ask;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use kv_core::heartbeat::Heartbeat;
use kv_core::id::{Epoch, NodeId};

pub(crate) use activity::{Activity, Running, State};

use crate::peers::{Target, clock_ms};

/// This node's shard membership, as last published by the data thread.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Membership {
    pub id: NodeId,
    /// The epoch and master in this node's shard configuration.
    pub config: Option<(Epoch, NodeId)>,
    /// Whether this node's election promises allow it to grant a lease to the master in `config`.
    pub grants: bool,
    /// Whether fault injection (a game day) has partitioned this node from the network.
    pub is_cut_off: bool,
}

/// What is known about a peer from its heartbeat replies. Timestamps are the [`clock_ms`] values at which the
/// requests were sent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Heard {
    /// When the peer was last seen alive.
    pub alive: u64,
    /// When the peer was last seen busy.
    pub busy: Option<u64>,
    /// Epoch and time of the last lease that the peer granted to this node.
    pub granted: Option<(Epoch, u64)>,
    /// The epoch and master in the peer's shard configuration.
    config: Option<(Epoch, NodeId)>,
}

#[derive(Debug, Default)]
struct Known {
    membership: Membership,
    /// When this node last granted a lease.
    granted: u64,
    targets: BTreeMap<NodeId, Target>,
    /// Peers that have a running sender thread.
    asked: BTreeSet<NodeId>,
    heard: BTreeMap<NodeId, Heard>,
    /// Number of inbound connections being served.
    answered: usize,
}

/// State shared between the data thread and the heartbeat threads.
#[derive(Debug, Default)]
pub(crate) struct Heartbeats {
    pub activity: Activity,
    known: Mutex<Known>,
    /// Notified when the targets are set.
    retargeted: Condvar,
}

impl Heartbeats {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_membership(&self, membership: Membership) {
        self.known().membership = membership;
    }

    /// Stops granting leases until the next [`Heartbeats::set_membership`].
    pub fn stop_granting(&self) {
        self.known().membership.grants = false;
    }

    /// When this node last granted a lease in a heartbeat reply.
    pub fn granted_ms(&self) -> u64 {
        self.known().granted
    }

    pub fn heard(&self, id: NodeId) -> Heard {
        self.known().heard.get(&id).copied().unwrap_or_default()
    }

    /// Whether this node is the master in its own configuration while a peer has a newer configuration with a
    /// different master.
    pub fn is_replaced(&self) -> bool {
        let known = self.known();
        let Membership { id, config: Some((epoch, master)), .. } = known.membership else { return false };
        let mut others = known.heard.values().filter_map(|heard| heard.config);
        master == id && others.any(|(newer, master)| newer > epoch && master != id)
    }

    /// Builds a heartbeat reply. `from` is the sender's epoch and ID, if it provided them. Returns `None`
    /// while this node is partitioned.
    fn heartbeat(&self, from: Option<(Epoch, NodeId)>, state: State) -> Option<Heartbeat> {
        let mut known = self.known();
        let Membership { id, config, grants, is_cut_off } = known.membership;
        if is_cut_off {
            return None;
        }
        let mut heartbeat = Heartbeat::default();
        (heartbeat.id, heartbeat.config, heartbeat.alive) = (id, config, state.is_alive());
        heartbeat.granted = heartbeat.alive && grants && from.is_some() && from == config;
        if heartbeat.granted {
            known.granted = clock_ms();
        }
        if let State::Busy(busy) | State::Overdue(busy) = state {
            heartbeat.busy = Some(busy);
        }
        Some(heartbeat)
    }

    /// Records the reply to a heartbeat that was sent in `epoch`.
    fn hear(&self, heartbeat: &Heartbeat, epoch: Epoch, asked_ms: u64) {
        let mut known = self.known();
        if !known.targets.contains_key(&heartbeat.id) {
            return;
        }
        let heard = known.heard.entry(heartbeat.id).or_default();
        heard.config = heartbeat.config;
        if heartbeat.alive {
            heard.alive = asked_ms;
            heard.busy = heartbeat.busy.as_ref().map(|_| asked_ms).or(heard.busy);
        }
        if heartbeat.granted {
            heard.granted = Some((epoch, asked_ms));
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_core::heartbeat::Busy;

    use super::*;

    #[test]
    fn only_a_living_voter_without_a_newer_promise_grants_and_only_to_its_master() {
        let [me, master, other] = [1, 2, 3].map(|n| NodeId::from_bytes([n; 20]));
        let config = Some((Epoch(7), master));
        let heartbeats = Heartbeats::default();
        heartbeats.set_membership(Membership { id: me, config, grants: true, is_cut_off: false });
        let grants = |from, state| heartbeats.heartbeat(from, state).unwrap().granted;
        for from in [None, Some((Epoch(6), master)), Some((Epoch(8), master)), Some((Epoch(7), other))] {
            assert!(!grants(from, State::Responsive), "{from:?}");
        }
        assert!(!grants(config, State::Blocked));
        assert!(!grants(config, State::Overdue(Busy::default())));
        assert_eq!(heartbeats.granted_ms(), 0);

        let before = clock_ms();
        assert!(grants(config, State::Busy(Busy::default())));
        assert!(heartbeats.granted_ms() >= before);
        heartbeats.stop_granting();
        assert!(!grants(config, State::Responsive));
    }
}
