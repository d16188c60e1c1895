//! Holds replies until writes have been replicated as `spec.replication.acknowledge` requires.
//!
//! Each reply is computed at some offset in the replication stream, and is sent once the number of nodes
//! required by the shard configuration have reached that offset. No client therefore sees a write that could
//! still be lost. Only the requesting client waits, and its replies stay in order.
//!
//! A reply that exposes data also requires the lease to be valid at some point after the reply was computed.
//! This guarantees that no other master has acknowledged a write that the reply misses. The clock is read
//! once per tick, before replies are sent.
//!
//! Architecture invariant: an acknowledgement counts only if the replica is directly attached to this node
//! and has accepted the same configuration. Every node that could help elect another master therefore either
//! knows this configuration or was not counted.

use std::time::{Duration, Instant};

use kv_core::control::{self, NodeState};
use kv_core::id::Epoch;
use kv_core::quorum::{Acknowledge, Electorate};
use kv_core::shard::{Role, ShardConfig};

use crate::server::clients::client::Held;
use crate::server::shard::Shard;
use crate::server::shard::lease::{Lease, patience_with_busy_nodes};
use crate::server::write_log::Log;
use crate::server::{ClientKey, Clients, Clock, Routing, Server};
use crate::{notice, warning};

/// How long a master without a lease holds replies, in milliseconds, if the config sets no timeout.
const ISOLATED_MS: u64 = 1000;

/// Tracks replication progress and the replies that are waiting for it.
#[derive(Debug, Default)]
pub struct Durability {
    /// Clients with held replies.
    waiting: Vec<ClientKey>,
    /// The offset that enough nodes have reached.
    durable: u64,
    /// The groups of nodes whose acknowledgements count, according to the latest configuration.
    electorates: Vec<Electorate>,
    /// The replication offset at which `electorates` last changed.
    settle_at: u64,
    /// The replication offset just after the barrier that marks the start of the current epoch.
    barrier: u64,
    /// The epoch of the last barrier that this process wrote.
    led_under: Option<Epoch>,
    /// Reads can skip the admission check: the last tick found no reason to block them, and the role has not
    /// changed since.
    admits_reads: bool,
    /// The offset at which this master last held its lease.
    led_until: u64,
    /// SemiSync has temporarily stopped holding replies because the replicas are too far behind.
    degraded: bool,
    /// While degraded, a sample offset and the time it was taken. Replies are held again once the replicas
    /// reach this offset within the timeout.
    probe: Option<(u64, Instant)>,
    /// When the number of attached replicas became too low to acknowledge a write.
    short_since: Option<Instant>,
    /// Number of times SemiSync has degraded.
    pub degradations: u64,
    /// Number of replies replaced by errors because their outcome is unknown.
    pub uncertain: u64,
}

impl Durability {
    /// The number of clients with held replies.
    pub(crate) fn held_clients(&self) -> usize {
        self.waiting.len()
    }

    /// The replication offset just after the barrier that marks the start of the current epoch.
    pub(in crate::server) fn barrier(&self) -> u64 {
        self.barrier
    }

    #[inline]
    pub(super) fn admits_reads(&self) -> bool {
        self.admits_reads
    }

    /// Whether reads require a lease and this node has stepped down as master but has not yet received data
    /// from a successor.
    pub(in crate::server) fn is_former_master(&self, routing: &Routing) -> bool {
        routing.config().is_some_and(ShardConfig::holds_replies)
            && routing.state() != NodeState::Master
            && (routing.role() == Some(Role::Master) || self.led_under == Some(routing.write_epoch()))
    }

    /// Durability status for the node report. `None` if replies do not wait for other nodes.
    #[must_use]
    pub(crate) fn report(&self, routing: &Routing) -> Option<control::Durability> {
        routing.acknowledge_mode().map(|_| control::Durability {
            durable: self.durable,
            settled: self.durable >= self.settle_at,
            degraded: self.degraded,
        })
    }

    /// Called after accepting a new configuration, whose nodes must receive all earlier writes. `was_master`
    /// indicates whether this node was previously the serving master.
    pub(in crate::server) fn begin_settling(
        &mut self,
        clients: &mut Clients,
        log: &Log,
        routing: &Routing,
        lease: &Lease,
        was_master: bool,
    ) {
        self.admits_reads = false;
        if !was_master {
            self.electorates.clear();
            self.led_until = 0;
        }
        let electorates: Vec<_> = routing.config().into_iter().flat_map(ShardConfig::electorates).collect();
        if self.electorates != electorates {
            self.electorates = electorates;
            self.settle_at = log.offset();
            self.durable = 0;
        }
        self.short_since = None;
        if !matches!(routing.acknowledge_mode(), Some(Acknowledge::SemiSync { .. })) {
            // With `Quorum`, replies always wait.
            self.degraded = false;
        }
        if routing.acknowledge_mode().is_none() {
            let why = "this node is no longer the master";
            if routing.state() == NodeState::Master {
                self.release_held(clients, lease, self.led_until);
            } else {
                self.fail_held(clients, why);
            }
        }
    }

    /// Whether the replicas are keeping up again: they have either the whole stream, or reached an earlier
    /// sample offset within the timeout. The latter is needed under continuous writes.
    fn keeps_up(&mut self, mode: Acknowledge, durable: u64, offset: u64, clock: Clock) -> bool {
        let now = clock.instant;
        let (asked, since) = *self.probe.get_or_insert((offset, now));
        if durable < asked {
            return false;
        }
        self.probe = None;
        durable >= offset || clock.millis_since(since) < mode.timeout_ms().unwrap_or(0)
    }

    /// Releases held replies computed at or before offset `durable`, unless they are waiting for the lease.
    /// They were held before the latest lease check, so that check covers them.
    fn release_held(&mut self, clients: &mut Clients, lease: &Lease, durable: u64) {
        let lapsed = lease.lapsed_ms().is_some();
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting.retain(|&key| {
            let Some(client) = clients.get_mut(key) else { return false };
            let Some(held) = &mut client.held else { return false };
            held.awaits_lease &= lapsed;
            let (freed, waits) = (held.release(durable), held.waits());
            if freed {
                clients.queue_write(key);
            }
            waits
        });
        self.waiting = waiting;
    }

    /// Called when this node steps down as master. Replaces all held replies with errors, because it is
    /// unknown whether their writes will survive.
    pub(in crate::server) fn fail_held(&mut self, clients: &mut Clients, why: &str) {
        self.admits_reads = false;
        for key in std::mem::take(&mut self.waiting) {
            self.fail_client(clients, key, why, None);
        }
    }

    /// Replaces a client's held replies with errors: those held before `until`, or all of them if it is
    /// `None`.
    fn fail_client(&mut self, clients: &mut Clients, key: ClientKey, why: &str, until: Option<Instant>) {
        let error =
            format!("UNCERTAIN {why}: the data that this command wrote or read may or may not be retained");
        let Some(client) = clients.get_mut(key) else { return };
        match client.fail_held(&error, until) {
            Some(count) => self.uncertain += count,
            None => client.doomed = true, // the replies cannot be separated
        }
        clients.queue_write(key);
        // Requests may have gone unread while the client's output buffer was full. The errors are short, so
        // reading can resume.
        clients.wake(key);
    }

    /// Whether a write executed now could be acknowledged. If not, rejecting it is better than leaving its
    /// outcome unknown.
    #[inline]
    pub(super) fn prospect(&self, routing: &Routing, shard: &Shard, clock: Clock) -> Prospect {
        if shard.isolated() {
            return Prospect::Isolated;
        }
        match self.short_since {
            _ if shard.lease.lapsed_ms().is_some() => Prospect::Soon,
            None => Prospect::Good,
            Some(since) => {
                let timeout = routing.acknowledge_mode().and_then(Acknowledge::timeout_ms).unwrap_or(0);
                if clock.millis_since(since) < timeout { Prospect::Soon } else { Prospect::Bad }
            }
        }
    }

    /// Records that the current epoch's barrier has just been appended to the stream.
    pub(in crate::server) fn note_own_barrier(&mut self, log: &Log, routing: &Routing) {
        self.barrier = log.offset();
        self.led_under = routing.config().map(|config| config.epoch);
    }
}

/// Whether a write can be acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::server) enum Prospect {
    /// The write can be acknowledged.
    Good,
    /// The write cannot be acknowledged yet, but that may change soon.
    Soon,
    /// There have been too few replicas for too long.
    Bad,
    /// This master has been without a lease for too long.
    Isolated,
}

impl Routing {
    /// The `acknowledge` setting, if this node is the master and replies wait for other nodes.
    fn acknowledge_mode(&self) -> Option<Acknowledge> {
        let config = self.config().filter(|config| config.holds_replies())?;
        (self.state() == NodeState::Master).then_some(config.acknowledge)
    }
}

impl Lease {
    /// Whether this node is a master that needs a lease for reads and has detected that its lease has
    /// expired.
    pub(super) fn blocks_reads(&self, routing: &Routing) -> bool {
        self.lapsed_ms().is_some() && routing.acknowledge_mode().is_some()
    }
}

fn durable_offset(clients: &Clients, log: &Log, routing: &Routing) -> u64 {
    let Some(config) = routing.config() else { return 0 };
    let (me, offset) = (routing.id(), log.offset());
    config.durable(|id| {
        if id == me {
            return Some(offset);
        }
        let mut feeds = clients.feeds().map(|(_, feed)| feed);
        let feed = feeds.find(|feed| feed.node == Some(id) && feed.online())?;
        (feed.acked_epoch == config.epoch).then_some(feed.acked)
    })
}

impl Server {
    /// Updates the durable offset, releases the replies that it covers, and holds this tick's replies that
    /// must wait. The lease is also checked here, immediately before replies are sent: a master without a
    /// lease acknowledges no writes and, under `SemiSync` and `Quorum`, returns no data.
    pub(crate) fn hold_replies(&mut self) {
        if self.routing.state() != NodeState::Master {
            self.gate.durability.admits_reads = !self.gate.durability.is_former_master(&self.routing);
            return;
        }
        self.watch_lease();
        let lapsed = self.shard.lease.lapsed_ms().is_some();
        let mode = self.routing.acknowledge_mode();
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
        self.gate.durability.release_held(&mut self.clients, &self.shard.lease, durable);
        if durable < offset || lapsed {
            let dirty = mode.is_none() || self.tunables.dirty_reads;
            // Do not use the tick's cached time, or a long command would use up its own reply's timeout.
            let now = Instant::now();
            self.clients.hold_queued(durable, dirty, now, &mut self.gate.durability.waiting);
        }
        let holds_reads = lapsed && mode.is_some();
        self.gate.durability.admits_reads = !holds_reads;
        if holds_reads {
            self.clients.hold_for_lease(Instant::now(), &mut self.gate.durability.waiting);
        }
    }

    /// The offset up to which the stream is sufficiently replicated.
    fn durable_now(&mut self, mode: Acknowledge, offset: u64) -> u64 {
        // Once an offset is durable it stays durable, whatever happens to the nodes.
        let reached = Some(durable_offset(&self.clients, &self.log, &self.routing))
            .filter(|reached| *reached >= self.gate.durability.barrier);
        let durable = reached.unwrap_or(0).max(self.gate.durability.durable);
        self.gate.durability.durable = durable;
        if self.gate.durability.degraded && self.gate.durability.keeps_up(mode, durable, offset, self.clock) {
            self.gate.durability.degraded = false;
            notice!("The replicas have caught up: replies wait for {mode} again");
        }
        self.note_shortage(mode);
        if self.gate.durability.degraded { u64::MAX } else { durable }
    }

    /// Handles held replies that have timed out.
    pub(in crate::server) fn tend_held(&mut self) {
        self.retry_short();
        if self.gate.durability.waiting.is_empty() {
            return;
        }
        let mode = self.routing.acknowledge_mode().unwrap_or(Acknowledge::Async);
        let timeout = mode.timeout_ms().unwrap_or(ISOLATED_MS);
        let mut timeout = Duration::from_millis(timeout);
        if matches!(mode, Acknowledge::Quorum { .. }) {
            timeout += patience_with_busy_nodes(&self.routing, &self.shared.heartbeats);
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
            _ if self.shard.lease.lapsed_ms().is_some() => {
                let why = "this master cannot reach enough nodes in its shard";
                late.into_iter().for_each(|key| {
                    self.gate.durability.fail_client(&mut self.clients, key, why, Some(now - timeout))
                });
            }
            Acknowledge::SemiSync { .. } => {
                warning!(
                    "Too few replicas acknowledged writes within {} ms: replies no longer wait for them",
                    timeout.as_millis()
                );
                self.gate.durability.degraded = true;
                self.gate.durability.probe = None;
                self.gate.durability.degradations += 1;
                self.gate.durability.release_held(&mut self.clients, &self.shard.lease, u64::MAX);
            }
            Acknowledge::Quorum { copies, .. } => {
                let why = format!("not replicated to {copies} nodes within {} ms", timeout.as_millis());
                late.into_iter().for_each(|key| {
                    self.gate.durability.fail_client(&mut self.clients, key, &why, Some(now - timeout))
                });
            }
            Acknowledge::Async => {}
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

    /// Rejects writes that have been held for too long because there are too few replicas.
    fn retry_short(&mut self) {
        if self.gate.durability.short_since.is_some()
            && self.gate.durability.prospect(&self.routing, &self.shard, self.clock) == Prospect::Bad
        {
            self.retry_held();
        }
    }

    /// Acknowledges this node's offset to the master, if the master holds replies for acknowledgements.
    pub(in crate::server) fn acknowledge_stream(&mut self) {
        let Some(config) = self.routing.config().filter(|config| config.holds_replies()) else { return };
        let Some(link) = self.replication.link().filter(|link| link.client().is_some()) else { return };
        if link.parent == Some(config.master) && self.stats.acked_offset != self.log.offset() {
            self.send_ack();
        }
    }
}
