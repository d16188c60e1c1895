//! `maxmemory` enforcement: evicts keys or rejects writes when the data uses too much memory.

use std::time::{Duration, Instant};

use crate::command::events::Events;
use crate::keyspace::{Keyspace, Policy};
use crate::server::write_log::Log;
use crate::server::{Cause, Clients, PauseReason, PauseScope, Server};

/// Number of keys evicted per batch, beyond those needed to offset recent writes. The rest are evicted in
/// later ticks, while writes continue.
const MOST: usize = 256;

/// Maximum time that a command waits for eviction to offset recent writes.
const LONGEST: Duration = Duration::from_millis(50);

/// The state of eviction.
#[derive(Debug, Default)]
pub(in crate::server) struct Eviction {
    pool: crate::keyspace::Pool,
    /// More keys must be evicted in the next ticks.
    unfinished: bool,
    /// The lowest memory usage reached by the ongoing eviction. Writes must not push usage back above it.
    reached: u64,
    /// When usage first exceeded `maxmemory`.
    over_since: Option<Instant>,
}

/// Bytes used by the dataset, client buffers, the backlog and the AOF buffer.
pub(super) fn used_memory(keyspace: &Keyspace, clients: &Clients, log: &Log) -> u64 {
    let clients = clients.totals().normal() + clients.totals().replicas;
    (keyspace.used_memory() + clients + log.history().backlog.memory() + log.file().buffered()) as u64
}

impl Server {
    pub(crate) fn used_memory(&self) -> u64 {
        used_memory(&self.keyspace, &self.clients, &self.log)
    }

    /// The part of [`Server::used_memory`] that counts towards `maxmemory`.
    pub(in crate::server) fn counted_memory(&self) -> u64 {
        let backlog = &self.log.history().backlog;
        let beside = self.clients.totals().normal() + backlog.memory() - backlog.surplus();
        (self.keyspace.used_memory() + beside) as u64 - self.uncounted_clients()
    }

    /// With tiering, client buffers can cause values to spill, but never cause eviction. Evicting a cold key
    /// frees so little memory that a burst of replies would evict every key.
    pub(super) fn uncounted_clients(&self) -> u64 {
        if self.spills() { self.clients.totals().normal() as u64 } else { 0 }
    }

    /// Memory that does not count towards `maxmemory` (`mem_not_counted_for_evict` in Redis). It grows when
    /// replicas or the disk are slow. It also grows with each eviction, so counting it could evict every key.
    pub(crate) fn uncounted_memory(&self) -> u64 {
        self.memory_for_replicas() + self.uncounted_clients() + self.log.file().buffered() as u64
    }

    pub(super) fn memory_for_replicas(&self) -> u64 {
        (self.clients.totals().replicas + self.log.history().backlog.surplus()) as u64
    }

    /// The effective limit: `maxmemory`, or less if the process would otherwise grow too large.
    #[inline(always)]
    pub(crate) fn memory_limit(&self) -> Option<u64> {
        let max = self.tunables.maxmemory;
        self.storage.compaction.ceiling.or((max > 0).then_some(max))
    }

    #[inline(always)]
    pub(super) fn is_over_maxmemory(&self) -> bool {
        self.memory_limit().is_some_and(|limit| self.counted_memory() > limit)
    }

    /// How long usage has been above `maxmemory`.
    pub(crate) fn over_maxmemory_for(&self) -> Duration {
        let since = self.storage.eviction.over_since;
        since.map_or(Duration::ZERO, |since| self.clock.instant.saturating_duration_since(since))
    }

    /// Tracks the time spent above `maxmemory`.
    pub(in crate::server) fn time_excess(&mut self) {
        if self.is_over_maxmemory() {
            self.storage.eviction.over_since.get_or_insert(self.clock.instant);
        } else {
            self.stats.over_maxmemory += self.over_maxmemory_for();
            self.storage.eviction.over_since = None;
        }
    }

    /// Whether commands that need more memory must be rejected.
    #[inline(always)]
    pub(in crate::server) fn out_of_memory(&self) -> bool {
        self.storage.compaction.is_exhausted
            || (!self.storage.eviction.unfinished && self.is_over_maxmemory() && !self.can_spill())
    }

    /// Whether the process is out of memory, regardless of `maxmemory`.
    pub(in crate::server) fn is_memory_exhausted(&self) -> bool {
        self.storage.compaction.is_exhausted
    }

    /// Whether there are keys that the policy may evict.
    pub(in crate::server) fn has_evictable_keys(&self) -> bool {
        let keyspace = &self.keyspace;
        let some_expire = || (0..keyspace.databases()).any(|db| keyspace.expiring_len(db) > 0);
        self.tunables
            .eviction_policy
            .is_some_and(|policy| keyspace.total() > 0 && (!policy.volatile || some_expire()))
    }

    /// Whether more keys must be evicted.
    pub(in crate::server) fn is_evicting(&self) -> bool {
        self.storage.eviction.unfinished
    }

    /// Whether eviction, and therefore writes, must wait for a snapshot. During a snapshot, the first change
    /// to a page copies the whole page, so evicting a key can use far more memory than it frees.
    pub(in crate::server) fn eviction_awaits_snapshot(&self) -> bool {
        let evicts = || {
            self.replication.link().is_none()
                && !self.is_standby()
                && self.has_evictable_keys()
                && self.is_over_maxmemory()
                && !self.can_spill()
        };
        self.storage.compaction.is_crowded && self.is_walking() && evicts()
    }

    /// Evicts keys if the data takes too much memory and the policy allows it. Replicas leave this to their master.
    pub(in crate::server) fn make_room(&mut self) {
        self.storage.eviction.unfinished = false;
        if self.is_tiered() {
            self.spill_if_behind();
            if self.awaits_disk() && !self.is_busy() {
                self.pauses.begin(PauseReason::DiskBacklog, PauseScope::Stream, None, self.clock.instant);
            }
        }
        let Some(policy) = self.tunables.eviction_policy else { return };
        let (limit, counted) = (self.memory_limit().unwrap_or(u64::MAX), self.counted_memory());
        if counted <= limit
            || !self.may_originate()
            || self.is_standby()
            || self.keyspace.tuning().imports
            || self.can_spill()
        {
            self.storage.eviction.reached = counted;
            return;
        }
        let began = self.tunables.slow.held_up.map(|_| Instant::now());
        self.evict_some(policy, limit);
        if let Some(began) = began {
            self.note_delay("eviction-cycle", began.elapsed());
        }
    }

    fn evict_some(&mut self, policy: Policy, limit: u64) {
        let mut began = None;
        for count in 1.. {
            self.watch_memory();
            if self.eviction_awaits_snapshot() {
                self.pauses.begin(PauseReason::SnapshotMemory, PauseScope::Stream, None, self.clock.instant);
                break;
            }
            let (samples, now) = (self.tunables.eviction_samples, self.clock.unix_ms);
            let oversized = if self.keyspace.is_active() { None } else { self.evict_oversized(policy) };
            let (keyspace, pool) = (&mut self.keyspace, &mut self.storage.eviction.pool);
            let evicted = match keyspace.is_active() {
                true => self.replication.sites.writer.evict(keyspace, policy, samples, now, pool),
                false => oversized.or_else(|| keyspace.evict(policy, samples, now, pool)),
            };
            let Some((db, key)) = evicted else {
                self.storage.eviction.reached = self.counted_memory();
                return;
            };
            self.note_eviction(db, &key);
            // Evicting the key also freed disk space.
            let can_spill = self.is_tiered() && {
                self.spill_if_behind();
                self.can_spill()
            };
            let (counted, eviction) = (self.counted_memory(), &mut self.storage.eviction);
            if counted <= limit || can_spill {
                eviction.reached = counted;
                return;
            }
            if count % MOST == 0 {
                eviction.reached = eviction.reached.min(counted);
                if eviction.reached == counted || began.get_or_insert_with(Instant::now).elapsed() > LONGEST {
                    break;
                }
            }
        }
        self.storage.eviction.unfinished = true;
    }

    /// Counts and replicates an eviction, and publishes its keyspace event.
    pub(in crate::server) fn note_eviction(&mut self, db: usize, key: &[u8]) {
        self.stats.evicted += 1;
        if self.keyspace.is_active() {
            self.replicate_written(Cause::Eviction);
        } else {
            self.stats.dirty += 1;
            self.replicate_removal(Cause::Eviction, db, key, self.tunables.lazily.eviction);
        }
        if self.tells_events() {
            self.tell_event(db, key, (Events::EVICTED, "evicted"), None);
        }
    }

    /// Applies changed directives. A different policy may need different access statistics, and picks
    /// different keys.
    pub(in crate::server) fn retune_eviction(&mut self) {
        self.keyspace.track(self.tunables.tracking);
        self.keyspace.set_lazily(self.tunables.lazily);
        self.keyspace.set_dialect(self.tunables.dialect);
        self.keyspace.tune(self.tunables.data);
        self.storage.eviction.pool = crate::keyspace::Pool::default();
        self.storage.eviction.reached = self.counted_memory();
        self.storage.compaction.ceiling = None; // until the next memory check
        // A lower `maxmemory` takes effect immediately, without waiting for the next write.
        self.storage.eviction.unfinished =
            self.tunables.eviction_policy.is_some() && self.is_over_maxmemory();
    }
}
