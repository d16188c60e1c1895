//! Decides when volumes grow, and which volumes must be replaced to match the spec.

use kv_protocol::control::Usage;
use kv_protocol::sample::Sample;
use serde::{Deserialize, Serialize};

use super::step::{Cause, Obstacle, Step};
use super::window::Window;
use super::{MI, Size, quantity, round_up};

/// Volumes grow when they need more than this share of their size.
const NEARLY_FULL: f64 = 0.8;

/// Volumes also grow when they would be full within this many seconds.
const WARNING_SECONDS: f64 = 3600.0;

/// An expansion should last for this many seconds, because some clouds allow only one in six hours.
const LASTING_SECONDS: f64 = 6.0 * 3600.0;

/// The least factor by which volumes grow.
const LEAST_FACTOR: f64 = 1.5;

/// A forecast is at most this multiple of the space needed now, since an import may end at any time.
const MAX_FORECAST: f64 = 4.0;

/// The period over which the growth of the data is measured. The size of the AOF is no guide, because it falls at
/// every rewrite.
const GROWTH_MS: u64 = 600_000;

/// The space that an AOF with this much data takes at the end of a rewrite: the old base, a log of the same size,
/// and the new base.
pub(super) fn peak_usage(data_bytes: f64) -> f64 {
    3.0 * data_bytes
}

/// Explains why volumes of `size` bytes cannot hold a shard with `data_bytes`, or returns `None` if they can. An AOF
/// rewrite needs space for two copies of the data, and tiered values may use half of a volume.
#[must_use]
pub fn refusal(size: u64, data_bytes: u64) -> Option<String> {
    let needed = data_bytes.saturating_mul(2);
    (needed > size).then(|| {
        format!(
            "a volume size of {} cannot be applied: the largest shard has {}Mi of data, which needs at least {}Mi. The \
             nodes keep their current storage until the data fits: raise spec.storage.volume.size, delete keys, or \
             add shards",
            quantity(size),
            data_bytes.div_ceil(MI),
            needed.div_ceil(MI),
        )
    })
}

/// The data of a cluster's largest shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataSize {
    /// Includes tiered values.
    pub bytes: u64,
    /// Whether tiering is known to be enabled on the nodes.
    pub is_tiered: bool,
}

/// Explains why nodes with this `maxmemory` cannot do without their volumes, or returns `None` if they can.
#[must_use]
pub fn refusal_of_removal(data: DataSize, maxmemory: Option<u64>) -> Option<String> {
    // A full node without tiering exceeds its limit only slightly.
    let exceeds_memory = maxmemory.is_some_and(|max| data.bytes > max.saturating_add(max / 20));
    (data.is_tiered || exceeds_memory).then(|| {
        format!(
            "spec.storage.volume cannot be removed yet: the largest shard has {}Mi of data, and maxmemory is {}Mi. The \
             nodes keep their volumes until tiering is no longer needed: raise the memory, delete keys, or add shards",
            data.bytes.div_ceil(MI),
            maxmemory.unwrap_or(0) / MI,
        )
    })
}

/// The disk usage of one node, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct DiskUsage {
    /// The space in use, plus the space that the next AOF rewrite needs.
    needed: f64,
    /// The space that the data needs in the long run.
    for_data: f64,
    /// The most that the node can ever need, because `maxmemory` limits its data.
    ceiling: f64,
}

impl DiskUsage {
    /// `size` is the nominal size of the node's volume.
    #[must_use]
    pub fn of(sample: &Sample, usage: &Usage, is_tiered: bool, size: u64) -> Self {
        // A larger file system is shared with others, so only the node's own files count.
        let own = sample.file_system.filter(|(total, _)| *total <= size);
        let used = own.map_or(0, |(total, available)| total.saturating_sub(available)).max(sample.file_bytes);
        let (needed, data) = (used.saturating_add(sample.base_bytes) as f64, usage.used_bytes as f64);
        match (is_tiered, usage.max_bytes) {
            (true, _) => {
                Self { needed: needed.max(2.0 * data), for_data: 2.0 * data, ceiling: f64::INFINITY }
            }
            (false, 0) => Self { needed, for_data: peak_usage(data), ceiling: f64::INFINITY },
            (false, max) => Self { needed, for_data: peak_usage(data), ceiling: peak_usage(max as f64) },
        }
    }
}

/// Decides when the volumes of one cluster grow.
#[derive(Clone, Debug, Default)]
pub struct VolumeGrowth(Window);

impl VolumeGrowth {
    /// Records the usage of the nodes whose volumes have reached `size.volume`. Returns a step if the volumes should
    /// grow, and fails if they should but have reached `max_size`.
    pub fn evaluate(
        &mut self,
        now_ms: u64,
        size: Size,
        max_size: u64,
        nodes: &[DiskUsage],
    ) -> Result<Option<Step>, Obstacle> {
        let Some(fullest) = nodes.iter().max_by(|one, other| one.needed.total_cmp(&other.needed)) else {
            return Ok(None);
        };
        self.0.add(now_ms, nodes.iter().map(|node| node.for_data).fold(0.0, f64::max), GROWTH_MS);
        let (needed, growth, present) = (fullest.needed, self.0.growth(GROWTH_MS), size.volume as f64);
        let after = |seconds: f64| {
            (needed + growth * seconds).min(fullest.ceiling).min(needed * MAX_FORECAST).max(needed)
        };
        let fills_soon = after(WARNING_SECONDS) > present;
        if needed <= present * NEARLY_FULL && !fills_soon {
            return Ok(None);
        }
        let full_in_seconds = (fills_soon && needed < present).then(|| (present - needed) / growth);
        let cause = Cause::Volume { needed, full_in_seconds };
        let wanted = round_up((present * LEAST_FACTOR).max(after(LASTING_SECONDS) / NEARLY_FULL));
        // Most storage classes allocate whole Gi.
        let volume = if wanted > 1 << 30 { wanted.next_multiple_of(1 << 30) } else { wanted }.min(max_size);
        match volume > size.volume {
            true => Ok(Some(Step { from: size, to: Size { volume, ..size }, cause })),
            false => Err(Obstacle::AtMaximum(cause)),
        }
    }
}

/// The size in bytes and the storage class that a spec requests for its volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub size: u64,
    /// `None` selects the default class.
    pub class: Option<String>,
}

/// An existing volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    /// The last request that the volume was considered to satisfy.
    pub accepted: Request,
    /// The actual class.
    pub class: Option<String>,
    /// The actual size in bytes, or `None` if the volume has not been provisioned.
    pub capacity: Option<u64>,
    /// Whether its class does not support expansion.
    pub is_fixed: bool,
}

impl Volume {
    /// Whether only a new volume can satisfy `wanted`. Differences that do not result from a change of the request
    /// are left alone, such as a manual expansion or a volume that was retained from an earlier cluster.
    #[must_use]
    pub fn is_outdated(&self, wanted: &Request) -> bool {
        let has_other_class =
            wanted.class != self.accepted.class && (wanted.class.is_none() || wanted.class != self.class);
        has_other_class
            || match self.capacity {
                None => wanted.size != self.accepted.size,
                Some(capacity) if capacity < wanted.size => self.is_fixed,
                Some(capacity) => wanted.size < self.accepted.size && wanted.size < capacity,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GI: u64 = 1 << 30;

    fn request(size: u64, class: Option<&str>) -> Request {
        Request { size, class: class.map(str::to_owned) }
    }

    #[test]
    fn only_a_changed_request_that_a_volume_cannot_satisfy_replaces_it() {
        let volume = |accepted, capacity, is_fixed| Volume {
            accepted,
            class: Some("standard".into()),
            capacity,
            is_fixed,
        };
        let cases = [
            (volume(request(10, None), Some(10), false), request(5, None), true),
            (volume(request(10, None), Some(10), false), request(20, None), false),
            (volume(request(20, None), Some(10), true), request(20, None), true),
            // A failed expansion is reverted.
            (volume(request(99, None), Some(10), true), request(10, None), false),
            // The volume was expanded manually, or its size was rounded up.
            (volume(request(10, None), Some(50), false), request(10, None), false),
            (volume(request(10, None), Some(10), false), request(10, Some("fast")), true),
            (volume(request(10, None), Some(10), false), request(10, Some("standard")), false),
            (volume(request(10, Some("standard")), Some(10), false), request(10, None), true),
            (volume(request(10, Some("fast")), Some(10), false), request(10, Some("fast")), false),
            (volume(request(99, None), None, false), request(10, None), true),
        ];
        for (volume, wanted, expected) in cases {
            assert_eq!(volume.is_outdated(&wanted), expected, "{volume:?} for {wanted:?}");
        }
    }

    /// Feeds a tiered node's data size at each minute, and returns the first decision.
    fn first_decision(max_size: u64, data: impl Fn(u64) -> u64) -> Option<(u64, Result<Step, Obstacle>)> {
        let (mut growth, size) = (VolumeGrowth::default(), Size { volume: 100 * GI, ..Size::default() });
        (0..6000).find_map(|minute| {
            let usage = Usage { used_bytes: data(minute), ..Usage::default() };
            let node = DiskUsage::of(&Sample::default(), &usage, true, size.volume);
            Some((data(minute), growth.evaluate(minute * 60_000, size, max_size, &[node]).transpose()?))
        })
    }

    #[test]
    fn faster_growth_expands_a_volume_earlier_and_further() {
        let (slow_at, slow) = first_decision(1000 * GI, |minute| minute * 10 * MI).unwrap();
        let (fast_at, fast) = first_decision(1000 * GI, |minute| minute * 400 * MI).unwrap();
        assert_eq!((slow_at / GI, slow.unwrap().to.volume / GI), (40, 152));
        assert!(fast_at < 28 * GI && fast.unwrap().to.volume > 250 * GI, "{fast_at} {fast:?}");
        assert_eq!(first_decision(1000 * GI, |_| 39 * GI), None);
    }

    #[test]
    fn volumes_stop_growing_at_the_maximum() {
        assert_eq!(first_decision(120 * GI, |_| 45 * GI).unwrap().1.unwrap().to.volume, 120 * GI);
        assert_eq!(first_decision(100 * GI, |_| 45 * GI).unwrap().1.unwrap_err().code(), "VolumeAtMaximum");
    }

    #[test]
    fn an_import_that_maxmemory_limits_does_not_expand_a_sufficient_volume() {
        let (mut growth, size) = (VolumeGrowth::default(), Size { volume: 5 * GI, ..Size::default() });
        for second in 0..100 {
            let data = second * 10 * MI;
            let usage = Usage { used_bytes: data, max_bytes: GI, ..Usage::default() };
            // The file system is the host's, and other programs have nearly filled it.
            let file_system = Some((500 * GI, 20 * GI));
            let sample = Sample { file_bytes: 2 * data, base_bytes: data, file_system, ..Sample::default() };
            let node = DiskUsage::of(&sample, &usage, false, size.volume);
            assert_eq!(growth.evaluate(second * 1000, size, 100 * GI, &[node]), Ok(None));
        }
    }
}
