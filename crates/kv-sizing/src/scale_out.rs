//! Decides when and how a cluster grows. More memory comes before more shards, because it moves no data.

use super::autoscaler::{CPU_MS, GROWTH_MS, History, Situation};
use super::load::{Contents, Load};
use super::step::{Cause, Obstacle, Step};
use super::window::Window;
use super::{Dimension, Size};

/// Utilization may exceed its target by this factor. Steps aim for the target itself, so the load must change
/// noticeably before the next one.
const TOLERANCE: f64 = 1.1;

/// The utilization that growing data should not reach before a step takes effect.
const NEARLY_FULL: f64 = 0.9;

/// How long a higher memory limit may take to apply, and new pods to start, in seconds.
const RESIZE_SECONDS: f64 = 30.0;
const START_SECONDS: f64 = 60.0;

/// The period over which sudden growth is detected.
const BURST_MS: u64 = 2000;

/// A forecast is at most this multiple of the current data, since a burst of writes may end at any time.
const MAX_MEMORY_FORECAST: f64 = 4.0;
const MAX_SHARD_FORECAST: f64 = 2.0;

/// A cache is doubled if that would turn this share of its lookups into hits.
const WORTHWHILE_GAIN: f64 = 0.05;

/// A data thread that is busier than this is saturated, so its real load is unknown.
const SATURATED: f64 = 0.95;

/// Time for nodes to start with a doubled memory limit, before it is doubled again.
const RETRY_MS: u64 = 60_000;

/// The size that some part of the load requires. Its memory limit is within the bounds, but its counts may not be.
type Need = (Size, Cause);

/// Returns the next step, `None` if the capacity is sufficient, or the reason why no step helps.
pub(super) fn plan(now: &Situation<'_>, history: &History) -> Result<Option<Step>, Obstacle> {
    let of_load = now.load.iter().flat_map(|load| {
        [
            for_memory(now, load, history),
            for_tiered_data(now, load),
            for_masters(now, history),
            for_replicas(now, history),
        ]
    });
    let mut obstacle = None;
    for (size, cause) in of_load.chain([after_oom(now)]).flatten() {
        match permitted(now, size, cause) {
            Ok(to) => return Ok(Some(Step { from: now.size, to, cause })),
            Err(found) => obstacle = obstacle.or(found),
        }
    }
    obstacle.map_or(Ok(None), Err)
}

/// Reduces a needed size to what the bounds and the clients allow. Fails if nothing is left of the step, with
/// `None` if that is only because an earlier step is still in progress.
fn permitted(now: &Situation<'_>, needed: Size, cause: Cause) -> Result<Size, Option<Obstacle>> {
    let limit = |size: Size, dimension| {
        let max = now.policy.bounds(dimension).map_or(0, |bounds| bounds.max);
        size.with(dimension, needed.get(dimension).min(max).max(now.size.get(dimension)))
    };
    let mut to =
        [Dimension::Shards, Dimension::ReplicasPerShard, Dimension::Memory].into_iter().fold(now.size, limit);
    let obstacle = now
        .load
        .filter(|_| needed.shards > now.size.shards)
        .and_then(|load| against_shards(now, &load, cause));
    if obstacle.is_some() {
        to.shards = now.size.shards;
    }
    if to != now.size {
        return Ok(to);
    }
    let is_catching_up = needed == now.size && !now.is_settled && cause != Cause::OutOfMemory;
    Err(obstacle.or((!is_catching_up).then_some(Obstacle::AtMaximum(cause))))
}

fn against_shards(now: &Situation<'_>, load: &Load, cause: Cause) -> Option<Obstacle> {
    let (slot, percent) = load.cpu.unwrap_or_default().hottest_slot;
    match cause {
        Cause::MasterCpu { .. } if percent >= 50 => Some(Obstacle::HotSlot { slot, percent }),
        Cause::Data { .. } | Cause::HitRate { .. } if load.largest_slot_bytes * 2.0 > load.fullest_bytes => {
            Some(Obstacle::LargeSlot { bytes: load.largest_slot_bytes })
        }
        _ if now.policy.shards.is_some() && now.size.shards == 1 && load.needs_one_server => {
            Some(Obstacle::SingleServerClients(cause))
        }
        _ => None,
    }
}

/// The utilization above which the cluster grows.
fn threshold(target: f64) -> f64 {
    (target * TOLERANCE).min(f64::midpoint(target, 1.0))
}

fn for_memory(now: &Situation<'_>, load: &Load, history: &History) -> Option<Need> {
    now.policy.memory.or(now.policy.shards)?;
    // A cache that gets its first memory limit may already hold more than that, and keeps its keys.
    let exceeds_first_limit = now.policy.memory.is_some()
        && !now.record.has_shrunk(Dimension::Memory)
        && load.fullest_bytes > now.capacity(now.size.memory) * TOLERANCE;
    match load.contents {
        Contents::Cache(_) if !exceeds_first_limit => for_hits(now, load, history),
        Contents::Cache(_) | Contents::Data | Contents::Tiered { .. } => for_data(now, load, history),
    }
}

/// Provides for the data that is expected by the time that a step has taken effect.
fn for_data(now: &Situation<'_>, load: &Load, history: &History) -> Option<Need> {
    let target = now.memory_target();
    let outgrows = |present: f64, expected: f64, capacity: f64| {
        present > capacity * threshold(target) || expected > capacity * threshold(target).max(NEARLY_FULL)
    };
    let (fullest, growth) = (load.fullest_bytes, history.total_bytes.growth(GROWTH_MS));
    let fast_growth = growth.max(history.total_bytes.growth(BURST_MS));
    let soon =
        (fullest + fast_growth / load.shards as f64 * RESIZE_SECONDS).min(fullest * MAX_MEMORY_FORECAST);
    let needs_memory = outgrows(fullest, soon, now.capacity(now.size.memory));

    // Doubling the shards moves half of the data.
    let (demand, max) = (now.demand(load), now.capacity(now.max_memory().max(now.size.memory)));
    let seconds = START_SECONDS + load.total_bytes / 2.0 / now.migration_rate;
    let later = (demand + growth * seconds).min(demand * MAX_SHARD_FORECAST);
    let needs_shards = outgrows(demand, later, max * now.size.shards as f64);

    let mut size = now.size;
    if needs_memory {
        size.memory = now.limit_for(soon).min(now.max_memory()).max(size.memory);
    }
    if needs_shards {
        size.shards = (later / (max * target)).ceil() as u64;
    }
    let cause = Cause::Data { utilization: fullest / now.capacity(now.size.memory), growth: fast_growth };
    // A forecast alone is no reason to report that the cluster cannot grow.
    let is_full = outgrows(fullest, fullest, now.capacity(now.size.memory));
    let can_grow = size.memory > now.size.memory || (needs_shards && now.policy.shards.is_some());
    (can_grow || is_full).then_some((size, cause))
}

/// Doubles a full cache if that would save enough misses.
fn for_hits(now: &Situation<'_>, load: &Load, history: &History) -> Option<Need> {
    let (gain, _) = history.hit_estimates(now)?;
    let is_full = load.fullest_bytes > now.capacity(now.size.memory) * NEARLY_FULL;
    (is_full && gain >= WORTHWHILE_GAIN).then(|| {
        let Size { memory, shards, .. } = now.size;
        let doubled = memory.saturating_mul(2).min(now.max_memory()).max(memory);
        // Shards are added only when the memory can grow no further, so that each step's effect is measured.
        let shards = if doubled > memory { shards } else { shards * 2 };
        (Size { memory: doubled, shards, ..now.size }, Cause::HitRate { gain })
    })
}

/// Adds shards for tiered data that fills volumes which cannot grow.
fn for_tiered_data(now: &Situation<'_>, load: &Load) -> Option<Need> {
    let Contents::Tiered { bytes, capacity } = load.contents else { return None };
    let can_expand = now.policy.max_volume.is_some_and(|max| max > now.size.volume);
    let utilization = bytes / load.shards as f64 / capacity;
    let is_full = now.is_settled && capacity > 0.0 && utilization > threshold(now.memory_target());
    (is_full && !can_expand && now.policy.shards.is_some()).then(|| {
        let shards = (bytes / (capacity * now.memory_target())).ceil() as u64;
        (Size { shards, ..now.size }, Cause::TieredData { utilization })
    })
}

/// A single slow command or a short burst does not count.
fn is_busy(now: &Situation<'_>, cpu: &Window) -> bool {
    cpu.covers(CPU_MS) && cpu.stays_above(threshold(now.cpu_target()))
}

fn for_masters(now: &Situation<'_>, history: &History) -> Option<Need> {
    let (utilization, target) = (history.master_cpu.mean(), now.cpu_target());
    (now.policy.shards.is_some() && is_busy(now, &history.master_cpu)).then(|| {
        let factor = (utilization / target).max(if utilization > SATURATED { 2.0 } else { 1.0 });
        let shards = (now.size.shards as f64 * factor).ceil() as u64;
        (Size { shards, ..now.size }, Cause::MasterCpu { utilization })
    })
}

/// Every replica applies all writes, so another replica helps only with reads.
fn for_replicas(now: &Situation<'_>, history: &History) -> Option<Need> {
    let utilization = history.replica_cpu.mean();
    (now.policy.replicas_per_shard.is_some()
        && is_busy(now, &history.replica_cpu)
        && history.replica_reads.mean() * 2.0 > utilization)
        .then(|| {
            (
                Size { replicas_per_shard: now.size.replicas_per_shard + 1, ..now.size },
                Cause::ReplicaCpu { utilization },
            )
        })
}

/// Nodes that cannot load their data send no reports, so the amount of memory that they need is unknown.
fn after_oom(now: &Situation<'_>) -> Option<Need> {
    let has_waited =
        now.record.grew_at(Dimension::Memory).is_none_or(|at| now.now_ms.abs_diff(at) >= RETRY_MS);
    (now.is_out_of_memory && has_waited && now.policy.memory.is_some())
        .then(|| (Size { memory: now.size.memory.saturating_mul(2), ..now.size }, Cause::OutOfMemory))
}
