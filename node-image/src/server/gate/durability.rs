//! Replies that wait for other nodes, as `spec.replication.acknowledge` promises.
//!
//! Each reply is computed at some offset of the replication stream. It leaves when enough nodes have the stream up to that offset;
//! the shard's config sets their number. So no client sees a write that could still be lost. Only the client that asked
//! waits, and its replies stay in order.
//!
//! A reply that shows data also needs the lease, at a moment after it was computed. So no other master can have
//! acknowledged a write that it lacks. The clock is read once a tick, before the replies leave.
//!
//! Architecture invariant: an acknowledgement counts only if the replica is fed by this node and has accepted the same
//! config. So every node that could help to elect another master either knows of this config, or was not counted.

use std::time::{Duration, Instant};

use kv_core::control::{self, NodeState};
use kv_core::id::Epoch;
use kv_core::quorum::{Acknowledge, Electorate};
use kv_core::shard::{Role, ShardConfig};

use crate::server::connections::client::Held;
use crate::server::{ClientKey, Server};
use crate::{notice, warning};

/// How long a master without a lease holds replies, in milliseconds, if the config sets no timeout.
const ISOLATED_MS: u64 = 1000;

/// The progress of other nodes with the stream.
#[derive(Debug, Default)]
pub struct Durability {
    /// Clients with held replies.
    waiting: Vec<ClientKey>,
    /// The offset up to which enough nodes have the stream.
    durable: u64,
    /// The groups of nodes whose acknowledgements count, as the last config names them.
    electorates: Vec<Electorate>,
    /// The offset of the stream when these groups last changed.
    settle_at: u64,
    /// The offset after the barrier of the present epoch.
    barrier: u64,
    /// The epoch of the last barrier that this process wrote.
    led_under: Option<Epoch>,
    /// Reads need no check before they run: the last tick found no reason, and the role has not changed since.
    admits_reads: bool,
    /// The offset when this master last had its lease.
    led_until: u64,
    /// Replies do not wait for now, because the replicas are too far behind (SemiSync).
    degraded: bool,
    /// While degraded: an offset, and when the stream was there. Replies wait again when the replicas reach this offset
    /// within the timeout.
    probe: Option<(u64, Instant)>,
    /// Since when too few replicas are attached to acknowledge a write.
    short_since: Option<Instant>,
    /// How often SemiSync has degraded.
    pub degradations: u64,
    /// How many replies became errors because their outcome is unknown.
    pub uncertain: u64,
}

impl Durability {
    /// The number of clients with held replies.
    pub(crate) fn held_clients(&self) -> usize {
        self.waiting.len()
    }

    /// The offset after the barrier of the present epoch.
    pub(in crate::server) fn barrier(&self) -> u64 {
        self.barrier
    }

    #[inline]
    pub(super) fn admits_reads(&self) -> bool {
        self.admits_reads
    }
}

/// Whether a write can be acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum Prospect {
    /// The write can be acknowledged.
    Good,
    /// The write cannot be acknowledged yet, but perhaps soon.
    Soon,
    /// There have been too few replicas for too long.
    Bad,
    /// The lease of this master has been over for too long.
    Isolated,
}

impl Server {
    /// The `acknowledge` setting, if this node is the master and replies wait for other nodes.
    fn acknowledge_mode(&self) -> Option<Acknowledge> {
        let config = self.routing.config().filter(|config| config.holds_replies())?;
        (self.routing.state() == NodeState::Master).then_some(config.acknowledge)
    }

    /// Whether this node is a master whose reads need a lease, and has found that it has none.
    pub(super) fn reads_lack_lease(&self) -> bool {
        self.lapsed_ms().is_some() && self.acknowledge_mode().is_some()
    }

    /// Whether reads need a lease, and this node has stopped serving as the master, but has no data of a successor yet.
    pub(in crate::server) fn is_former_master(&self) -> bool {
        self.routing.config().is_some_and(ShardConfig::holds_replies)
            && self.routing.state() != NodeState::Master
            && (self.routing.role() == Some(Role::Master)
                || self.gate.durability.led_under == Some(self.routing.write_epoch()))
    }

    /// The safety of writes, for reports. `None` if replies do not wait for other nodes.
    #[must_use]
    pub fn durability_report(&self) -> Option<control::Durability> {
        self.acknowledge_mode().map(|_| control::Durability {
            durable: self.gate.durability.durable,
            settled: self.gate.durability.durable >= self.gate.durability.settle_at,
            degraded: self.gate.durability.degraded,
        })
    }

    /// Called when a new config was accepted. All earlier writes must reach the nodes that it names. `was_master` says
    /// whether this node was the serving master before.
    pub(in crate::server) fn begin_settling(&mut self, was_master: bool) {
        self.gate.durability.admits_reads = false;
        if !was_master {
            self.gate.durability.electorates.clear();
            self.gate.durability.led_until = 0;
        }
        let electorates: Vec<_> =
            self.routing.config().into_iter().flat_map(ShardConfig::electorates).collect();
        if self.gate.durability.electorates != electorates {
            self.gate.durability.electorates = electorates;
            self.gate.durability.settle_at = self.log.offset();
            self.gate.durability.durable = 0;
        }
        self.gate.durability.short_since = None;
        if !matches!(self.acknowledge_mode(), Some(Acknowledge::SemiSync { .. })) {
            // With `Quorum`, replies always wait.
            self.gate.durability.degraded = false;
        }
        if self.acknowledge_mode().is_none() {
            let why = "this node is not the master any more";
            if self.routing.state() == NodeState::Master {
                self.release_held(self.gate.durability.led_until);
            } else {
                self.fail_held(why);
            }
        }
    }

    /// Updates the offset that enough nodes have reached, sends the replies that waited for it, and holds those of this
    /// tick that must wait. This is also where the lease is checked, directly before replies leave: without a lease a
    /// master acknowledges no write, and under `SemiSync` and `Quorum` it shows no data.
    pub(crate) fn hold_replies(&mut self) {
        if self.routing.state() != NodeState::Master {
            self.gate.durability.admits_reads = !self.is_former_master();
            return;
        }
        self.watch_lease();
        let lapsed = self.lapsed_ms().is_some();
        let mode = self.acknowledge_mode();
        let offset = self.log.offset();
        let mut durable = match mode {
            Some(mode) => self.durable_now(mode, offset),
            None => u64::MAX,
        };
        if lapsed {
            durable = durable.min(self.gate.durability.led_until);
        } else {
            self.gate.durability.led_until = offset;
        }
        self.release_held(durable);
        if durable < offset || lapsed {
            let dirty = mode.is_none() || self.tunables.dirty_reads;
            // Not the time of the tick: a long command must not use up the wait of its reply.
            let now = Instant::now();
            self.clients.hold_queued(durable, dirty, now, &mut self.gate.durability.waiting);
        }
        let holds_reads = lapsed && mode.is_some();
        self.gate.durability.admits_reads = !holds_reads;
        if holds_reads {
            self.clients.hold_for_lease(Instant::now(), &mut self.gate.durability.waiting);
        }
    }

    /// The offset up to which the copies on other nodes are sufficient.
    fn durable_now(&mut self, mode: Acknowledge, offset: u64) -> u64 {
        // An offset that was safe once stays safe, whatever happens to the nodes.
        let reached = Some(self.durable_offset()).filter(|reached| *reached >= self.gate.durability.barrier);
        let durable = reached.unwrap_or(0).max(self.gate.durability.durable);
        self.gate.durability.durable = durable;
        if self.gate.durability.degraded && self.keeps_up(mode, durable, offset) {
            self.gate.durability.degraded = false;
            notice!("The replicas have caught up: replies wait for {mode} again");
        }
        self.note_shortage(mode);
        if self.gate.durability.degraded { u64::MAX } else { durable }
    }

    /// Whether the replicas are fast enough again. They are if they have the whole stream, or if they reached an
    /// earlier offset within the timeout. The second case is needed because there are always new writes.
    fn keeps_up(&mut self, mode: Acknowledge, durable: u64, offset: u64) -> bool {
        let now = self.clock.instant;
        let (asked, since) = *self.gate.durability.probe.get_or_insert((offset, now));
        if durable < asked {
            return false;
        }
        self.gate.durability.probe = None;
        durable >= offset || self.millis_since(since) < mode.timeout_ms().unwrap_or(0)
    }

    fn durable_offset(&self) -> u64 {
        let Some(config) = self.routing.config() else { return 0 };
        let (me, offset) = (self.routing.id(), self.log.offset());
        config.durable(|id| {
            if id == me {
                return Some(offset);
            }
            let mut feeds = self.clients.feeds().map(|(_, feed)| feed);
            let feed = feeds.find(|feed| feed.node == Some(id) && feed.online())?;
            (feed.acked_epoch == config.epoch).then_some(feed.acked)
        })
    }

    /// Sends the held replies that were computed at an offset up to `durable`, unless they wait for the lease. They were
    /// held before it was last checked, so that check counts for them.
    fn release_held(&mut self, durable: u64) {
        let lapsed = self.lapsed_ms().is_some();
        let mut waiting = std::mem::take(&mut self.gate.durability.waiting);
        waiting.retain(|&key| {
            let Some(client) = self.clients.get_mut(key) else { return false };
            let Some(held) = &mut client.held else { return false };
            held.awaits_lease &= lapsed;
            let (freed, waits) = (held.release(durable), held.waits());
            if freed {
                self.clients.queue_write(key);
            }
            waits
        });
        self.gate.durability.waiting = waiting;
    }

    /// Ends the wait of replies that have waited for too long.
    pub(in crate::server) fn tend_held(&mut self) {
        self.retry_short();
        if self.gate.durability.waiting.is_empty() {
            return;
        }
        let mode = self.acknowledge_mode().unwrap_or(Acknowledge::Async);
        let timeout = mode.timeout_ms().unwrap_or(ISOLATED_MS);
        let mut timeout = Duration::from_millis(timeout);
        if matches!(mode, Acknowledge::Quorum { .. }) {
            timeout += self.patience_with_busy_nodes();
        }
        let now = self.clock.instant;
        let late =
            |held: &Held| held.oldest().is_some_and(|since| now.saturating_duration_since(since) >= timeout);
        let waiting = self.gate.durability.waiting.iter().copied();
        let late: Vec<_> = waiting
            .filter(|&key| self.clients.get(key).and_then(|client| client.held.as_deref()).is_some_and(late))
            .collect();
        if late.is_empty() {
            return;
        }
        match mode {
            _ if self.lapsed_ms().is_some() => {
                let why = "this master reaches too few nodes of its shard";
                late.into_iter().for_each(|key| self.fail_client(key, why, Some(now - timeout)));
            }
            Acknowledge::SemiSync { .. } => {
                warning!(
                    "Too few replicas acknowledged writes within {} ms: replies no longer wait for them",
                    timeout.as_millis()
                );
                self.gate.durability.degraded = true;
                self.gate.durability.probe = None;
                self.gate.durability.degradations += 1;
                self.release_held(u64::MAX);
            }
            Acknowledge::Quorum { copies, .. } => {
                let why = format!("not on {copies} nodes within {} ms", timeout.as_millis());
                late.into_iter().for_each(|key| self.fail_client(key, &why, Some(now - timeout)));
            }
            Acknowledge::Async => {}
        }
    }

    /// Called when this node stops serving as the master. Turns all held replies into errors, because nobody knows whether
    /// their writes will be kept.
    pub(in crate::server) fn fail_held(&mut self, why: &str) {
        self.gate.durability.admits_reads = false;
        for key in std::mem::take(&mut self.gate.durability.waiting) {
            self.fail_client(key, why, None);
        }
    }

    /// Turns a client's held replies into errors: those from before `until`, or all.
    fn fail_client(&mut self, key: ClientKey, why: &str, until: Option<Instant>) {
        let error = format!("UNCERTAIN {why}: what this command wrote or read may be kept or lost");
        let Some(client) = self.clients.get_mut(key) else { return };
        match client.fail_held(&error, until) {
            Some(count) => self.gate.durability.uncertain += count,
            None => client.doomed = true, // the replies cannot be separated
        }
        self.clients.queue_write(key);
        // While its output was full, the client may have had requests that were not read. The errors are short, so it
        // can continue.
        self.clients.wake(key);
    }

    /// Whether a write that runs now can be acknowledged. If it cannot, refusing it is better than leaving its outcome
    /// unknown.
    #[inline]
    pub(super) fn prospect(&self) -> Prospect {
        if self.shard.isolated() {
            return Prospect::Isolated;
        }
        match self.gate.durability.short_since {
            _ if self.lapsed_ms().is_some() => Prospect::Soon,
            None => Prospect::Good,
            Some(since) => {
                let timeout = self.acknowledge_mode().and_then(Acknowledge::timeout_ms).unwrap_or(0);
                if self.millis_since(since) < timeout { Prospect::Soon } else { Prospect::Bad }
            }
        }
    }

    fn note_shortage(&mut self, mode: Acknowledge) {
        let Acknowledge::Quorum { copies, .. } = mode else {
            self.gate.durability.short_since = None;
            return;
        };
        let attached = self.clients.feeds().filter(|(_, feed)| feed.online() && feed.node.is_some()).count();
        if attached + 1 >= usize::from(copies) {
            if self.gate.durability.short_since.take().is_some() {
                self.retry_held();
            }
        } else {
            self.gate.durability.short_since.get_or_insert(self.clock.instant);
        }
    }

    /// Refuses writes that were held because there were too few replicas, if that has taken too long.
    fn retry_short(&mut self) {
        if self.gate.durability.short_since.is_some() && self.prospect() == Prospect::Bad {
            self.retry_held();
        }
    }

    /// Sends this node's offset to the master, if replies there wait for it.
    pub(in crate::server) fn acknowledge_stream(&mut self) {
        let Some(config) = self.routing.config().filter(|config| config.holds_replies()) else { return };
        let Some(link) = self.replication.link().filter(|link| link.client().is_some()) else { return };
        if link.parent == Some(config.master) && self.stats.acked_offset != self.log.offset() {
            self.send_ack();
        }
    }

    /// Records that the stream ends with the barrier of the present epoch.
    pub(in crate::server) fn note_own_barrier(&mut self) {
        self.gate.durability.barrier = self.log.offset();
        self.gate.durability.led_under = self.routing.config().map(|config| config.epoch);
    }
}
