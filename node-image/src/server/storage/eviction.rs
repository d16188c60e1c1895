//! `maxmemory` enforcement: evicts keys or rejects writes when the data uses too much memory.

use std::time::{Duration, Instant};

use super::Storage;
use super::footprint::Footprint;
use crate::command::Args;
use crate::command::events::Events;
use crate::config::Tunables;
use crate::keyspace::{At, Keyspace, Policy};
use crate::memory::budget;
use crate::server::counters::hit_rates;
use crate::server::{Cause, PauseReason, PauseScope, Server};

/// Number of keys evicted per batch, beyond those needed to offset recent writes. The rest are evicted in
/// later ticks, while writes continue.
const MAX: usize = 256;

/// Maximum time that a command waits for eviction to offset recent writes.
const LONGEST: Duration = Duration::from_millis(50);

/// The most bytes that are freed in advance for a write. Larger values are stored outside their key's page.
const MAX_IN_ADVANCE: usize = 1024;

/// A request that is about to run, and may create the key in its first argument.
#[derive(Clone, Copy)]
pub(in crate::server) struct Write<'a> {
    pub db: usize,
    pub args: Args<'a>,
}

impl Write<'_> {
    /// The approximate number of bytes that the request adds to its key's page.
    fn bytes(&self) -> u64 {
        self.args.from(1).iter().take(3).map(|word| word.len()).sum::<usize>().min(MAX_IN_ADVANCE) as u64
    }
}

/// The state of eviction.
#[derive(Debug, Default)]
pub(crate) struct Eviction {
    pool: crate::keyspace::Pool,
    /// More keys must be evicted in the next ticks.
    unfinished: bool,
    /// The lowest memory usage reached by the ongoing eviction. Writes must not push usage back above it.
    reached: u64,
    /// When usage first exceeded `maxmemory`.
    over_since: Option<Instant>,
}

impl Storage {
    /// The effective limit: `maxmemory`, or less if the process would otherwise grow too large.
    #[inline(always)]
    pub(crate) fn memory_limit(&self, tunables: &Tunables) -> Option<u64> {
        let max = tunables.maxmemory;
        self.compaction.ceiling.or((max > 0).then_some(max))
    }

    /// The memory usage above which `maxmemory-policy` applies.
    #[inline]
    pub(in crate::server) fn write_limit(&self, tunables: &Tunables) -> Option<u64> {
        self.memory_limit(tunables).map(|limit| limit.saturating_sub(self.withheld_memory()))
    }
}

impl Eviction {
    /// How long usage has been above `maxmemory`.
    pub(crate) fn over_maxmemory_for(&self, now: Instant) -> Duration {
        let since = self.over_since;
        since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Whether more keys must be evicted.
    pub(in crate::server) fn is_running(&self) -> bool {
        self.unfinished
    }
}

/// Whether there are keys that the policy may evict.
pub(in crate::server) fn has_evictable_keys(keyspace: &Keyspace, tunables: &Tunables) -> bool {
    let some_expire = || (0..keyspace.databases()).any(|db| keyspace.expiring_len(db) > 0);
    tunables.eviction_policy.is_some_and(|policy| keyspace.total() > 0 && (!policy.volatile || some_expire()))
}

impl Server {
    #[inline]
    pub(crate) fn footprint(&self) -> Footprint<'_> {
        Footprint {
            keyspace: &self.keyspace,
            clients: &self.clients,
            log: &self.log,
            spills: self.storage.spills(),
        }
    }

    #[inline(always)]
    pub(super) fn is_over_maxmemory(&self) -> bool {
        self.storage.write_limit(&self.tunables).is_some_and(|limit| self.footprint().counted() > limit)
    }

    /// Tracks the time spent above `maxmemory`.
    pub(in crate::server) fn time_excess(&mut self) {
        if self.is_over_maxmemory() {
            self.storage.eviction.over_since.get_or_insert(self.clock.instant);
        } else {
            self.stats.over_maxmemory += self.storage.eviction.over_maxmemory_for(self.clock.instant);
            self.storage.eviction.over_since = None;
        }
    }

    /// Whether commands that need more memory must be rejected.
    #[inline(always)]
    pub(in crate::server) fn out_of_memory(&self) -> bool {
        self.storage.compaction.is_exhausted
            || (!self.storage.eviction.unfinished && self.is_over_maxmemory() && !self.storage.can_spill())
    }

    /// Whether all writes but deletions must be rejected. Redis allows commands such as `EXPIRE` above `maxmemory`
    /// although they can use more memory, so those are rejected only once the container is in danger.
    #[inline]
    pub(in crate::server) fn must_not_grow(&self) -> bool {
        self.out_of_memory() && budget::is_low_after_purge()
    }

    /// Whether eviction, and therefore writes, must wait for a snapshot. During a snapshot, the first change
    /// to a page copies the whole page, so evicting a key uses more memory than it frees if the copies
    /// cannot overflow to disk.
    pub(in crate::server) fn eviction_awaits_snapshot(&self) -> bool {
        let evicts = || {
            self.replication.link().is_none()
                && !self.replication.site.is_standby()
                && has_evictable_keys(&self.keyspace, &self.tunables)
                && self.is_over_maxmemory()
                && !self.storage.can_spill()
        };
        self.storage.compaction.is_crowded && self.keyspace.observer_memory().excess > 0 && evicts()
    }

    /// Evicts keys if the data takes too much memory and the policy allows it. Replicas leave this to their master.
    /// If the `next` write would exceed the limit, one key may be evicted in advance, so that the write reuses its space.
    pub(in crate::server) fn make_room(&mut self, next: Option<Write<'_>>) {
        self.storage.eviction.unfinished = false;
        if self.storage.is_tiered() {
            self.spill_if_behind();
            if self.storage.awaits_disk(&self.log, &self.tunables) && !self.execution.interlude.is_busy() {
                self.pauses.begin(PauseReason::DiskBacklog, PauseScope::Stream, None, self.clock.instant);
            }
        }
        let Some(policy) = self.tunables.eviction_policy else { return };
        let (limit, mut counted) =
            (self.storage.write_limit(&self.tunables).unwrap_or(u64::MAX), self.footprint().counted());
        if counted + next.map_or(0, |write| write.bytes()) <= limit
            || !self.may_originate()
            || self.replication.site.is_standby()
            || self.keyspace.tuning().imports
            || self.storage.can_spill()
        {
            self.storage.eviction.reached = counted;
            return;
        }
        let began = self.tunables.slow.held_up.map(|_| Instant::now());
        // Sites and tiering have their own rules for eviction, and a crowded node must first check for a snapshot.
        let is_plain =
            !self.keyspace.is_active() && !self.storage.is_tiered() && !self.storage.compaction.is_crowded;
        let (now, pool) = (self.clock.unix_ms, &mut self.storage.eviction.pool);
        if let Some(Write { db, args }) = next.filter(|_| is_plain) {
            if let Some(victim) = self.keyspace.evict_neighbor(policy, At { db, now }, args.at(1), pool) {
                self.note_eviction(victim.db, &victim.key);
            }
            // Even without an eviction, a page may have been resized.
            counted = self.footprint().counted();
        }
        if counted > limit {
            self.evict_some(policy);
        } else {
            self.storage.eviction.reached = counted;
        }
        if let Some(began) = began {
            self.counters.note_delay(&self.tunables, "eviction-cycle", began.elapsed(), self.clock);
        }
    }

    fn evict_some(&mut self, policy: Policy) {
        let mut began = None;
        for count in 1.. {
            self.watch_memory();
            if self.eviction_awaits_snapshot() {
                self.pauses.begin(PauseReason::SnapshotMemory, PauseScope::Stream, None, self.clock.instant);
                break;
            }
            let (samples, now) = (self.tunables.eviction_samples, self.clock.unix_ms);
            let oversized = if self.keyspace.is_active() {
                None
            } else {
                self.storage.evict_oversized(&mut self.keyspace, policy)
            };
            let (keyspace, pool) = (&mut self.keyspace, &mut self.storage.eviction.pool);
            let boxed = |(db, key): (usize, Box<[u8]>)| (db, key.into_vec().into());
            let evicted = match keyspace.is_active() {
                true => self.replication.active.writer.evict(keyspace, policy, samples, now, pool).map(boxed),
                false if oversized.is_some() => oversized.map(boxed),
                false => keyspace.evict_next(policy, samples, now, pool).map(|it| (it.db, it.key)),
            };
            let Some((db, key)) = evicted else {
                self.storage.eviction.reached = self.footprint().counted();
                return;
            };
            self.note_eviction(db, &key);
            // Evicting the key also freed disk space.
            let can_spill = self.storage.is_tiered() && {
                self.spill_if_behind();
                self.storage.can_spill()
            };
            // The memory check in this loop may have changed the limit.
            let limit = self.storage.write_limit(&self.tunables).unwrap_or(u64::MAX);
            let (counted, eviction) = (self.footprint().counted(), &mut self.storage.eviction);
            if counted <= limit || can_spill {
                eviction.reached = counted;
                return;
            }
            if count % MAX == 0 {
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
        if self.notifies_events() {
            self.notify_event(db, key, (Events::EVICTED, "evicted"), None);
        }
    }

    /// Applies changed directives. A different policy may need different access statistics, and picks
    /// different keys.
    pub(in crate::server) fn retune_eviction(&mut self) {
        self.keyspace.change_tracking(self.tunables.tracking, self.clock.unix_ms);
        self.keyspace.set_lazily(self.tunables.lazily);
        self.keyspace.set_dialect(self.tunables.dialect);
        self.keyspace.tune(self.tunables.data);
        self.keyspace.set_has_eviction_policy(self.tunables.eviction_policy.is_some());
        self.replication.active.writer.policy = self.tunables.eviction_policy;
        self.storage.eviction.pool = crate::keyspace::Pool::default();
        let memory = (self.footprint().counted(), self.storage.is_tiered());
        hit_rates::tick(&mut self.keyspace, &self.tunables, memory, self.clock.unix_ms);
        self.storage.eviction.reached = self.footprint().counted();
        self.storage.compaction.ceiling = None; // until the next memory check
        // A lower `maxmemory` takes effect immediately, without waiting for the next write.
        self.storage.eviction.unfinished =
            self.tunables.eviction_policy.is_some() && self.is_over_maxmemory();
    }
}
