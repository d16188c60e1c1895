//! Keeps memory, shards and replicas within the user's bounds.
//!
//! The autoscaler remembers recent measurements, but none of its decisions: those are in the [`Record`]. A new
//! autoscaler can therefore scale out immediately, and waits for a full `scaleInAfter` before it scales in.

use kv_types::capacity::MAXMEMORY_PERCENT;

use super::load::{Contents, Load};
use super::record::Record;
use super::step::{Obstacle, Step};
use super::window::Window;
use super::{Dimension, Policy, Size, scale_in, scale_out};

/// The period over which the growth of the data is measured.
pub(super) const GROWTH_MS: u64 = 60_000;

/// The period over which CPU utilization is averaged.
pub(super) const CPU_MS: u64 = 15_000;

/// The period over which a cache's hit rate estimates are averaged, unless `scaleInAfter` is shorter.
const HITS_MS: u64 = 300_000;

/// Hit rate estimates that rest on fewer lookups are ignored.
const LEAST_LOOKUPS: f64 = 1000.0;

/// A cache may be halved if that turns less than this share of its lookups into misses.
const NEGLIGIBLE_LOSS: f64 = 0.01;

/// Time between the announcement of a scale-in and its start, unless half of `scaleInAfter` is shorter.
const NOTICE_MS: u64 = 60_000;

/// The state of a cluster at one time.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// Unix time in milliseconds.
    pub now_ms: u64,
    pub policy: &'a Policy,
    pub record: &'a Record,
    /// The size in effect.
    pub size: Size,
    /// The `maxmemory` of the spec, if it is not derived from the memory limit.
    pub fixed_maxmemory: Option<u64>,
    /// `None` while a shard has no responding master.
    pub load: Option<Load>,
    /// Whether the cluster has reached `size`: all nodes are ready, and no migration, resize or update is pending.
    pub is_settled: bool,
    /// Whether nothing has failed.
    pub is_healthy: bool,
    /// See [`Cause::OutOfMemory`](super::step::Cause::OutOfMemory).
    pub is_out_of_memory: bool,
    /// The expected speed of slot migrations in the whole cluster, in bytes per second.
    pub migration_rate: f64,
}

impl Situation<'_> {
    /// The `maxmemory` of a node with this memory limit. Infinite if there is none.
    pub(super) fn capacity(&self, memory: u64) -> f64 {
        let derived = memory as f64 * MAXMEMORY_PERCENT as f64 / 100.0;
        let bytes = self.fixed_maxmemory.map_or(derived, |bytes| bytes as f64);
        if bytes > 0.0 { bytes } else { f64::INFINITY }
    }

    /// The memory limit at which `bytes` use the target share of `maxmemory`.
    pub(super) fn limit_for(&self, bytes: f64) -> u64 {
        super::round_up(bytes / self.memory_target() * 100.0 / MAXMEMORY_PERCENT as f64)
    }

    /// The data that the cluster holds at its target utilization.
    pub(super) fn target_bytes(&self) -> f64 {
        self.capacity(self.size.memory) * self.size.shards as f64 * self.memory_target()
    }

    /// The highest memory limit that a node may get.
    pub(super) fn max_memory(&self) -> u64 {
        self.policy.memory.map_or(self.size.memory, |bounds| bounds.max)
    }

    pub(super) fn memory_target(&self) -> f64 {
        f64::from(self.policy.memory_percent) / 100.0
    }

    pub(super) fn cpu_target(&self) -> f64 {
        f64::from(self.policy.cpu_percent) / 100.0
    }

    /// The memory needed by the whole cluster if every shard were as full as the fullest. While slots migrate, the
    /// imbalance is temporary and is ignored.
    pub(super) fn demand(&self, load: &Load) -> f64 {
        if self.is_settled { load.fullest_bytes * load.shards as f64 } else { load.total_bytes }
    }
}

/// The outcome of one evaluation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Verdict {
    /// The size suits the load.
    Steady,
    /// The step is about to be taken, unless the load changes.
    Announce(Step),
    /// The step should be taken now.
    Take(Step),
    /// The cluster needs more capacity, but no permitted step helps.
    Blocked(Obstacle),
}

/// Recent measurements.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    pub total_bytes: Window,
    pub master_cpu: Window,
    pub replica_cpu: Window,
    pub replica_reads: Window,
    lookups: Window,
    gained_hits: Window,
    lost_hits: Window,
    /// The following cover `scaleInAfter`: the memory that the whole cluster needs, the sum of the masters' CPU
    /// utilization, and the utilization that the replicas of a shard would have with one replica fewer.
    pub needed_bytes: Window,
    pub needed_cpu: Window,
    pub cpu_of_fewer_replicas: Window,
}

impl History {
    fn add(&mut self, now: &Situation<'_>, load: &Load) {
        let (time, long) = (now.now_ms, now.policy.scale_in_after_ms);
        self.total_bytes.add(time, load.total_bytes, GROWTH_MS);
        if !now.is_settled {
            // Migrations and resyncs use CPU time, and the estimates refer to the previous size.
            let Self { master_cpu, replica_cpu, replica_reads, lookups, gained_hits, lost_hits, .. } = self;
            for window in [master_cpu, replica_cpu, replica_reads, lookups, gained_hits, lost_hits] {
                window.clear();
            }
        } else if let Some(cpu) = load.cpu {
            self.master_cpu.add(time, cpu.master, CPU_MS);
            self.replica_cpu.add(time, cpu.replicas, CPU_MS);
            self.replica_reads.add(time, cpu.replica_reads, CPU_MS);
            self.needed_cpu.add(time, self.master_cpu.mean() * load.shards as f64, long);
            let others = now.size.replicas_per_shard.saturating_sub(1).max(1) as f64;
            self.cpu_of_fewer_replicas.add(
                time,
                self.replica_cpu.mean() + self.replica_reads.mean() / others,
                long,
            );
            if let Contents::Cache(hits) = load.contents {
                self.lookups.add(time, hits.lookups, HITS_MS.min(long));
                self.gained_hits.add(time, hits.gained, HITS_MS.min(long));
                self.lost_hits.add(time, hits.lost, HITS_MS.min(long));
            }
        }
        let needed = match load.contents {
            Contents::Data => now.demand(load),
            Contents::Cache(_) if self.is_cache_too_large(now) => {
                now.demand(load).min(now.target_bytes() / 2.0)
            }
            Contents::Cache(_) => now.demand(load).min(now.target_bytes()),
            // Less memory would move values to disk and slow down reads, which only the user can judge.
            Contents::Tiered { bytes, .. } => now.demand(load).max(bytes.min(now.target_bytes())),
        };
        self.needed_bytes.add(time, needed, long);
    }

    /// The shares of a cache's lookups that twice the memory would gain and that half the memory would lose.
    pub fn hit_estimates(&self, now: &Situation<'_>) -> Option<(f64, f64)> {
        let period = HITS_MS.min(now.policy.scale_in_after_ms);
        let lookups = self.lookups.mean();
        (self.lookups.covers(period) && lookups * period as f64 / 1000.0 >= LEAST_LOOKUPS)
            .then(|| (self.gained_hits.mean() / lookups, self.lost_hits.mean() / lookups))
    }

    pub fn is_cache_too_large(&self, now: &Situation<'_>) -> bool {
        self.hit_estimates(now).is_some_and(|(gain, loss)| loss < NEGLIGIBLE_LOSS && gain < NEGLIGIBLE_LOSS)
    }
}

/// Decides on the steps of one cluster.
#[derive(Clone, Debug, Default)]
pub struct Autoscaler {
    history: History,
    /// The scale-in that was announced, and when.
    announced: Option<(Step, u64)>,
}

impl Autoscaler {
    /// Records the situation and decides. Should be called at least every few seconds.
    pub fn evaluate(&mut self, now: &Situation<'_>) -> Verdict {
        now.load.iter().for_each(|load| self.history.add(now, load));
        let obstacle = match scale_out::plan(now, &self.history) {
            Ok(Some(step)) => {
                self.announced = None;
                return Verdict::Take(step);
            }
            Ok(None) => None,
            Err(obstacle) => Some(obstacle),
        };
        // The load is measured per shard, so it applies to the new size only if the shards stay the same.
        let would_be_reversed = |step: &Step| {
            let record = &now.record.after_step(&step.from, &step.to, now.now_ms);
            let next = scale_out::plan(&Situation { size: step.to, record, ..*now }, &self.history);
            step.to.shards == step.from.shards && next.is_ok_and(|next| next.is_some())
        };
        let Some(step) = scale_in::plan(now, &self.history).filter(|step| !would_be_reversed(step)) else {
            self.announced = None;
            return obstacle.map_or(Verdict::Steady, Verdict::Blocked);
        };
        // The announced step stands as long as it leaves at least the capacity that is needed now.
        let stands = |(announced, _): &(Step, u64)| {
            announced.from == step.from
                && Dimension::ALL.into_iter().all(|one| announced.to.get(one) >= step.to.get(one))
        };
        let (step, since) =
            *self.announced.insert(self.announced.filter(stands).unwrap_or((step, now.now_ms)));
        if now.now_ms.saturating_sub(since) < NOTICE_MS.min(now.policy.scale_in_after_ms / 2) {
            return Verdict::Announce(step);
        }
        Verdict::Take(step)
    }
}
