//! Decides when and how a cluster shrinks. It aims for the smallest size that would have stayed within the targets
//! throughout `scaleInAfter`, with as few shards as possible.

use super::autoscaler::{History, Situation};
use super::load::{Contents, Load};
use super::step::{Cause, Step};
use super::window::Window;
use super::{Dimension, Size};

/// A lower memory limit is applied only if it is at most this share of the current one.
const WORTHWHILE: f64 = 0.92;

/// Shards are removed only if the others stay below this share of the CPU target, since adding them back is slow.
const SHARD_CPU_MARGIN: f64 = 0.75;

/// Returns the next step, or `None` if the cluster cannot or may not shrink.
pub(super) fn plan(now: &Situation<'_>, history: &History) -> Option<Step> {
    let load = now.load.filter(|_| now.is_healthy && now.is_settled)?;
    let for_ms = now.policy.scale_in_after_ms;
    let cause = match load.contents {
        Contents::Cache(_) if history.is_cache_too_large(now) => Cause::CacheTooLarge { for_ms },
        _ => Cause::Unused { for_ms },
    };
    let step = |to: Size, cause| (to != now.size).then_some(Step { from: now.size, to, cause });
    step(within_maximums(now, &load), Cause::AboveMaximum)
        .or_else(|| step(smallest(now, &load, history)?, cause))
}

/// Applies a lowered maximum count, unless the data would no longer fit within the target.
fn within_maximums(now: &Situation<'_>, load: &Load) -> Size {
    let lowered = |size: Size, dimension| {
        let max = now.policy.bounds(dimension).map_or(u64::MAX, |bounds| bounds.max);
        let next = size.with(dimension, size.get(dimension).min(max));
        let fits = match load.contents {
            _ if dimension == Dimension::ReplicasPerShard => true,
            Contents::Cache(_) => true,
            _ => {
                next.shards >= least_shards_for_volumes(now, load)
                    && now.demand(load)
                        <= now.capacity(next.memory) * next.shards as f64 * now.memory_target()
            }
        };
        if fits { next } else { size }
    };
    [Dimension::Shards, Dimension::ReplicasPerShard].into_iter().fold(now.size, lowered)
}

/// The size that the load of the last `scaleInAfter` needs, or `None` if it has not been observed for that long.
fn smallest(now: &Situation<'_>, load: &Load, history: &History) -> Option<Size> {
    let period = now.policy.scale_in_after_ms;
    let is_past = |time: Option<u64>| time.is_none_or(|time| now.now_ms.abs_diff(time) >= period);
    let may_shrink = |dimension| is_past(now.record.grew_at(dimension));
    // A load that is rising is expected to rise as much again, so that the step is not reversed soon.
    let expected = |window: &Window| {
        window.covers(period).then(|| window.peak() + window.growth(period) * period as f64 / 1000.0)
    };
    // A cache needs exactly its capacity or half of it, which rounding errors must not turn into more.
    let bytes = expected(&history.needed_bytes)? * (1.0 - 1e-9);
    let mut size = now.size;

    let replicas = now.policy.replicas_per_shard.filter(|_| may_shrink(Dimension::ReplicasPerShard));
    if replicas.is_some_and(|bounds| size.replicas_per_shard > bounds.min)
        && expected(&history.cpu_of_fewer_replicas).is_some_and(|cpu| cpu <= now.cpu_target())
    {
        size.replicas_per_shard -= 1;
    }

    let shards = now.policy.shards.filter(|_| may_shrink(Dimension::Shards));
    if let Some((bounds, cpu)) = shards.zip(expected(&history.needed_cpu)) {
        let memory =
            if is_past(now.record.shrank_at(Dimension::Memory)) { now.max_memory() } else { size.memory };
        let for_data = (bytes / (now.capacity(memory) * now.memory_target())).ceil() as u64;
        let needed = for_data
            .max((cpu / (now.cpu_target() * SHARD_CPU_MARGIN)).ceil() as u64)
            .max(least_shards_for_volumes(now, load));
        size.shards = needed.max(bounds.min).min(size.shards);
    }

    let per_shard = bytes / size.shards as f64;
    let memory = now.policy.memory.map_or(size.memory, |bounds| bounds.clamp(now.limit_for(per_shard)));
    if size.shards < now.size.shards {
        // The remaining shards get their memory before the data arrives, and give up surplus memory afterwards.
        if memory > size.memory && per_shard > now.capacity(size.memory) * now.memory_target() {
            return Some(Size { memory, ..now.size });
        }
    } else if may_shrink(Dimension::Memory)
        && memory as f64 <= size.memory as f64 * WORTHWHILE
        && per_shard <= now.capacity(memory) * now.memory_target()
    {
        size.memory = memory;
    }
    Some(size)
}

/// The number of shards whose volumes hold the tiered data within the target.
fn least_shards_for_volumes(now: &Situation<'_>, load: &Load) -> u64 {
    match load.contents {
        Contents::Tiered { bytes, capacity } => (bytes / (capacity * now.memory_target())).ceil() as u64,
        Contents::Data | Contents::Cache(_) if now.size.volume > 0 => {
            let max = now.policy.max_volume.unwrap_or(0).max(now.size.volume);
            (super::volume::peak_usage(load.total_bytes) / max as f64).ceil() as u64
        }
        Contents::Data | Contents::Cache(_) => 0,
    }
}
