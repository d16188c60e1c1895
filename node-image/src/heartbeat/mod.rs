//! Sends and answers heartbeats ([`kv_core::heartbeat`]) without the data thread, so that a long command costs no lease. They
//! also are a second connection to each node: one lost packet holds up only one of the two.
//!
//! Architecture invariant: a lease is granted and recorded under one lock. The data thread takes that lock to stop all grants
//! before it decides on a promise. So it sees every lease that was granted, and none is granted after the promise.

mod activity;
mod answer;
mod ask;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

use kv_core::heartbeat::Heartbeat;
use kv_core::id::{Epoch, NodeId};

pub(crate) use activity::{Activity, Running, State};

use crate::peers::{Target, clock_ms};

/// This node's place in its shard, as the data thread last told it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Membership {
    pub id: NodeId,
    /// The epoch and the master of its config.
    pub config: Option<(Epoch, NodeId)>,
    /// Whether its promises let it grant that master a lease.
    pub grants: bool,
    /// Whether a game day has cut it off.
    pub is_cut_off: bool,
}

/// What the heartbeats of another node have shown. Times are those of [`clock_ms`] at which it was asked.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Heard {
    /// When it was last alive.
    pub alive: u64,
    /// When it was last busy.
    pub busy: Option<u64>,
    /// Under which epoch it last granted this node a lease, and when.
    pub granted: Option<(Epoch, u64)>,
    /// The epoch and the master of its config.
    config: Option<(Epoch, NodeId)>,
}

#[derive(Debug, Default)]
struct Known {
    membership: Membership,
    /// When this node last granted a lease.
    granted: u64,
    targets: BTreeMap<NodeId, Target>,
    /// The nodes for which a thread asks.
    asked: BTreeSet<NodeId>,
    heard: BTreeMap<NodeId, Heard>,
    /// The number of connections that are answered.
    answered: usize,
}

/// What the data thread shares with the threads for heartbeats.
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

    /// Grants no lease until the next [`Heartbeats::set_membership`].
    pub fn stop_granting(&self) {
        self.known().membership.grants = false;
    }

    /// When this node last granted a lease by a heartbeat.
    pub fn granted_ms(&self) -> u64 {
        self.known().granted
    }

    pub fn heard(&self, id: NodeId) -> Heard {
        self.known().heard.get(&id).copied().unwrap_or_default()
    }

    /// Whether this node is the master of its config, and another node has a newer config with another master.
    pub fn is_replaced(&self) -> bool {
        let known = self.known();
        let Membership { id, config: Some((epoch, master)), .. } = known.membership else { return false };
        let mut others = known.heard.values().filter_map(|heard| heard.config);
        master == id && others.any(|(newer, master)| newer > epoch && master != id)
    }

    /// The answer to a node that has this epoch, or to somebody else. `None` while this node is cut off.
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

    /// Takes in the answer to a heartbeat that was sent under `epoch`.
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
