//! Sends and answers heartbeats ([`kv_protocol::heartbeat`]) off the data thread, so that a long command does not
//! cause a lease to expire. Heartbeats also provide a second connection to each peer, so a lost packet stalls
//! only one of the two. Probes run off the data thread too.
//!
//! Architecture invariant: a lease is granted and recorded under a single lock. The data thread takes that
//! lock to stop all grants before it decides whether to make a promise. It therefore sees every granted
//! lease, and no lease is granted after the promise.

mod activity;
mod answer;
mod handshakes;
mod probe;
mod send;
mod strain;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use kv_consensus::HeartbeatState;
use kv_protocol::heartbeat::Heartbeat;
use kv_protocol::standing::Standing;
use kv_types::id::{Epoch, NodeId};

pub(crate) use activity::{Activity, Running, State};
pub(crate) use handshakes::Handshakes;

use crate::peers::{Target, clock_ms};

/// The threads that run for each peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Thread {
    Heartbeat,
    Probe,
}

#[derive(Debug, Default)]
struct Known {
    state: HeartbeatState,
    /// Whether fault injection (a game day) has partitioned this node from the network.
    is_cut_off: bool,
    targets: BTreeMap<NodeId, Target>,
    /// The running threads, and their peers.
    threads: BTreeSet<(Thread, NodeId)>,
    /// Number of inbound connections being served.
    answered: usize,
}

/// State shared between the data thread and the heartbeat threads.
#[derive(Debug, Default)]
pub(crate) struct Heartbeats {
    pub activity: Activity,
    pub handshakes: Arc<Handshakes>,
    known: Mutex<Known>,
    /// Notified when the targets are set, or a probe is due earlier.
    changed: Condvar,
    /// Whether a heartbeat thread has given up the lease since the data thread last checked.
    has_released: AtomicBool,
}

impl Heartbeats {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `access` while no other thread can grant or record a lease.
    pub fn with<T>(&self, access: impl FnOnce(&mut HeartbeatState) -> T) -> T {
        access(&mut self.known().state)
    }

    /// See [`HeartbeatState::publish`].
    pub fn publish(&self, standing: Standing<'_>, is_cut_off: bool) {
        let mut known = self.known();
        known.state.publish(standing);
        known.is_cut_off = is_cut_off;
    }

    /// Whether the lease was given up since the last call. The data thread must call this after
    /// [`Activity::set_data_offset`] and before it sends replies. Either it then sees the release, or the release
    /// carries its offset.
    #[inline]
    pub fn take_release(&self) -> bool {
        self.has_released.load(SeqCst) && self.has_released.swap(false, SeqCst)
    }

    /// See [`HeartbeatState::release_on_request`]. Returns the offset of the last write that may be acknowledged.
    fn release_on_request(&self, previous: &Heartbeat, epoch: Epoch) -> Option<u64> {
        self.with(|state| {
            state.release_on_request(previous, epoch, clock_ms()).then(|| {
                self.has_released.store(true, SeqCst);
                self.activity.data_offset()
            })
        })
    }

    /// Builds a heartbeat reply. `from` is the sender's epoch and ID, if it provided them. Returns `None`
    /// while this node is partitioned.
    fn reply(&self, from: Option<(Epoch, NodeId)>, state: State) -> Option<Heartbeat> {
        let is_alive = state.is_alive();
        let busy = match state {
            State::Busy(busy) | State::Overdue(busy) => Some(busy),
            State::Responsive | State::Blocked => None,
        };
        let strain = self.activity.strain.measure(self.activity.tick_length().unwrap_or_default());
        let strain = handshakes::combine(strain, self.handshakes.measure());
        let mut known = self.known();
        known.state.on_strain(strain, clock_ms());
        let mut reply = (!known.is_cut_off).then(|| known.state.reply(from, is_alive, busy, clock_ms()))?;
        (reply.strain, reply.offset) = (Some(strain), Some(self.activity.data_offset()));
        Some(reply)
    }

    /// Records the reply to a heartbeat that was sent in `epoch`, unless the peer is no longer a target.
    fn on_reply(&self, reply: &Heartbeat, epoch: Epoch, sent_ms: u64) {
        let mut known = self.known();
        if known.targets.contains_key(&reply.id) {
            let probe_interval = known.state.probe_interval(reply.id);
            known.state.on_reply(reply, epoch, sent_ms);
            if known.state.probe_interval(reply.id) < probe_interval {
                self.changed.notify_all();
            }
        }
    }
}
