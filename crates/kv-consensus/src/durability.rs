//! Decides which replies may be sent, as `spec.replication.acknowledge` requires.
//!
//! Each reply is computed at some offset in the replication stream, and is sent once the number of nodes
//! required by the shard configuration have reached that offset. No client therefore sees a write that could
//! still be lost.
//!
//! A reply that exposes data also requires the lease to be valid at some point after the reply was computed.
//! This guarantees that no other master has acknowledged a write that the reply misses.
//!
//! Architecture invariant: an acknowledgment counts only if the replica is directly attached to this node
//! and has accepted the same configuration. Every node that could help elect another master therefore either
//! knows this configuration or was not counted.

use std::time::{Duration, Instant};

use kv_protocol::control::{self, NodeState};
use kv_protocol::quorum::Electorate;
use kv_protocol::shard::{Role, ShardConfig};
use kv_protocol::standing::Standing;
use kv_types::id::{Epoch, NodeId};
use kv_types::policy::Acknowledge;

use crate::{Context, Lease};

/// How long a master without a lease holds replies, in milliseconds, if the config sets no timeout.
const ISOLATED_MS: u64 = 1000;

/// The latest acknowledgment of a replica that is receiving the stream from this node.
#[derive(Clone, Copy, Debug)]
pub struct Ack {
    /// The replica.
    pub node: NodeId,
    /// The offset that the replica has reached.
    pub offset: u64,
    /// The epoch of the replica's configuration at that time.
    pub epoch: Epoch,
}

/// The replies that a master may send now.
#[derive(Clone, Copy, Debug)]
pub struct Release {
    /// Replies that were computed at or before this offset may be sent.
    pub offset: u64,
    /// Whether reads wait for the offset too. Otherwise only writes do.
    pub covers_reads: bool,
    /// Whether new replies that expose data must wait until the lease is regained, regardless of their offset.
    pub awaits_lease: bool,
    /// Whether SemiSync has just stopped being degraded.
    pub has_recovered: bool,
    /// Whether enough replicas have just returned for writes to be admitted again.
    pub has_quorum_again: bool,
}

/// What happens to replies that have been held for [`Durability::timeout`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    /// They fail, because the master has no lease.
    Isolated,
    /// They fail, because fewer than this many nodes have the writes.
    Unreplicated(u16),
    /// All held replies are sent, because SemiSync has degraded.
    Degraded,
}

/// Whether a write can be acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prospect {
    /// The write can be acknowledged.
    Good,
    /// The write cannot be acknowledged yet, but that may change soon.
    Soon,
    /// There have been too few replicas for too long.
    Bad,
    /// This master has been without a lease for too long.
    Isolated,
}

/// A master's replication progress.
#[derive(Clone, Debug, Default)]
pub struct Durability {
    /// The offset that enough nodes have reached.
    durable: u64,
    /// The groups of nodes whose acknowledgments count, according to the latest configuration.
    electorates: Vec<Electorate>,
    /// The replication offset at which `electorates` last changed.
    settle_at: u64,
    barrier: u64,
    /// The epoch of the last barrier that this process wrote.
    led_under: Option<Epoch>,
    /// The offset at which this master last held its lease.
    led_until: u64,
    /// SemiSync has temporarily stopped holding replies because the replicas are too far behind.
    degraded: bool,
    /// While degraded, a sample offset and the time it was taken. Replies are held again once the replicas
    /// reach this offset within the timeout.
    probe: Option<(u64, Instant)>,
    /// When the number of attached replicas became too low to acknowledge a write.
    short_since: Option<Instant>,
}

impl Durability {
    /// The `acknowledge` setting, if this node is the master and replies wait for other nodes.
    #[inline]
    #[must_use]
    pub fn mode(standing: Standing<'_>) -> Option<Acknowledge> {
        let config = standing.config.filter(|config| config.holds_replies())?;
        (standing.state() == NodeState::Master).then_some(config.acknowledge)
    }

    /// The replication offset just after the barrier that marks the start of the current epoch.
    #[must_use]
    pub fn barrier(&self) -> u64 {
        self.barrier
    }

    /// Whether reads require a lease and this node has stepped down as master but has not yet received data
    /// from a successor. `write_epoch` is the epoch of the last barrier in its data.
    #[inline]
    #[must_use]
    pub fn is_former_master(&self, standing: Standing<'_>, write_epoch: Epoch) -> bool {
        standing.config.is_some_and(ShardConfig::holds_replies)
            && standing.state() != NodeState::Master
            && (standing.role() == Some(Role::Master) || self.led_under == Some(write_epoch))
    }

    /// Durability status for the node report. `None` if replies do not wait for other nodes.
    #[must_use]
    pub fn report(&self, standing: Standing<'_>) -> Option<control::Durability> {
        Self::mode(standing).map(|_| control::Durability {
            durable: self.durable,
            settled: self.durable >= self.settle_at,
            degraded: self.degraded,
        })
    }

    /// Whether a write executed now could be acknowledged. If not, rejecting it is better than leaving its
    /// outcome unknown. `standing` is called only while replicas are missing, because every write passes here.
    #[inline]
    #[must_use]
    pub fn prospect<'a>(&self, standing: impl Fn() -> Standing<'a>, lease: &Lease, now: Instant) -> Prospect {
        match self.short_since {
            _ if lease.is_isolated() => Prospect::Isolated,
            _ if lease.is_lapsed() => Prospect::Soon,
            None => Prospect::Good,
            Some(since) if Self::mode(standing()).is_some_and(|mode| is_in_time(mode, since, now)) => {
                Prospect::Soon
            }
            Some(_) => Prospect::Bad,
        }
    }

    /// Records that the barrier of `epoch` has been appended to the stream, and ends at `offset`.
    pub fn on_barrier(&mut self, epoch: Epoch, offset: u64) {
        (self.barrier, self.led_under) = (offset, Some(epoch));
    }

    /// Called after accepting a configuration, whose nodes must receive all writes up to `offset`. `was_master`
    /// indicates whether this node was previously the serving master.
    pub fn on_config(&mut self, standing: Standing<'_>, offset: u64, was_master: bool) {
        if !was_master {
            self.electorates.clear();
            self.led_until = 0;
        }
        let held_replies = self.electorates.first().is_some_and(|own| own.copies > 0);
        if held_replies && standing.config.is_some_and(|config| !config.holds_replies()) {
            // Replies that the previous mode has held now depend on the lease alone, so it must be checked again.
            self.led_until = self.led_until.min(self.durable);
        }
        let electorates: Vec<_> = standing.config.into_iter().flat_map(ShardConfig::electorates).collect();
        if self.electorates != electorates {
            self.electorates = electorates;
            self.settle_at = offset;
            self.durable = 0;
        }
        self.short_since = None;
        self.degraded &= matches!(Self::mode(standing), Some(Acknowledge::SemiSync { .. }));
    }

    /// Decides which replies the serving master `me` may send, given that its stream ends at `offset`. Call this
    /// right after [`Lease::check`]: a master without a lease acknowledges no new writes and, under `SemiSync` and
    /// `Quorum`, returns no data.
    #[inline]
    pub fn release<I: Iterator<Item = Ack>>(
        &mut self,
        (me, config): (NodeId, &ShardConfig),
        lease: &Lease,
        offset: u64,
        acks: impl Fn() -> I,
        now: Instant,
    ) -> Release {
        let covers_reads = config.holds_replies();
        let mut release = Release {
            offset: u64::MAX,
            covers_reads,
            awaits_lease: covers_reads && lease.is_lapsed(),
            has_recovered: false,
            has_quorum_again: false,
        };
        if covers_reads {
            let reached = config.durable(|id| {
                if id == me {
                    return Some(offset);
                }
                acks()
                    .find(|ack| ack.node == id)
                    .filter(|ack| ack.epoch == config.epoch)
                    .map(|ack| ack.offset)
            });
            // Once an offset is durable it stays durable, whatever happens to the nodes.
            if reached >= self.barrier {
                self.durable = self.durable.max(reached);
            }
            release.has_recovered = self.degraded && self.recover(config.acknowledge, offset, now);
            release.has_quorum_again = self.count_replicas(config.acknowledge, || acks().count(), now);
            if !self.degraded {
                release.offset = self.durable;
            }
        }
        if lease.is_lapsed() {
            release.offset = release.offset.min(self.led_until);
        } else {
            self.led_until = offset;
        }
        release
    }

    /// Ends degradation if the replicas keep up again: they have either the whole stream, or reached an earlier
    /// sample offset within the timeout. The latter is needed under continuous writes.
    fn recover(&mut self, mode: Acknowledge, offset: u64, now: Instant) -> bool {
        let (sample, since) = *self.probe.get_or_insert((offset, now));
        if self.durable >= sample {
            self.probe = None;
            self.degraded = self.durable < offset && !is_in_time(mode, since, now);
        }
        !self.degraded
    }

    /// Tracks whether enough replicas are attached for a quorum. Returns whether a shortage has just ended.
    fn count_replicas(&mut self, mode: Acknowledge, attached: impl Fn() -> usize, now: Instant) -> bool {
        if matches!(mode, Acknowledge::Quorum { copies, .. } if attached() + 1 < usize::from(copies)) {
            self.short_since.get_or_insert(now);
            return false;
        }
        self.short_since.take().is_some()
    }

    /// How long a reply may be held. A quorum gets `busy_after` longer if a voter is or was recently busy.
    #[must_use]
    pub fn timeout(cx: Context<'_>, busy_after: Duration) -> Duration {
        let mode = Self::mode(cx.standing);
        let timeout = Duration::from_millis(mode.and_then(Acknowledge::timeout_ms).unwrap_or(ISOLATED_MS));
        let has_busy_voter = |config: &ShardConfig| {
            let mut busy = config.voters().filter_map(|voter| cx.heartbeats.heard(voter.id).busy);
            busy.any(|sent| cx.since(sent) < config.failover.lease_ms)
        };
        match mode {
            Some(Acknowledge::Quorum { .. }) if cx.standing.config.is_some_and(has_busy_voter) => {
                timeout + busy_after
            }
            _ => timeout,
        }
    }

    /// Called when a reply has been held for [`Durability::timeout`]. Returns `None` if the next
    /// [`Durability::release`] covers it.
    pub fn on_timeout(&mut self, standing: Standing<'_>, lease: &Lease) -> Option<Timeout> {
        if lease.is_lapsed() {
            return Some(Timeout::Isolated);
        }
        match Self::mode(standing)? {
            Acknowledge::SemiSync { .. } => {
                (self.degraded, self.probe) = (true, None);
                Some(Timeout::Degraded)
            }
            Acknowledge::Quorum { copies, .. } => Some(Timeout::Unreplicated(copies)),
            Acknowledge::Async => None,
        }
    }
}

/// Whether the timeout of `mode` has not elapsed between `since` and `now`.
fn is_in_time(mode: Acknowledge, since: Instant, now: Instant) -> bool {
    now.saturating_duration_since(since) < Duration::from_millis(mode.timeout_ms().unwrap_or(0))
}
