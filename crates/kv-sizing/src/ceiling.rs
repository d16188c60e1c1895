//! Narrows the user's bounds to the sizes that the platform admits, so that the autoscaler takes no step that would be
//! refused, and tries another dimension instead.

use std::collections::BTreeMap;

use super::step::{Cause, Step};
use super::{Bounds, Dimension, MI, Policy, Size};

/// The order in which a step may use up a limit that applies to several dimensions.
const ORDER: [Dimension; 4] =
    [Dimension::Memory, Dimension::Volume, Dimension::Shards, Dimension::ReplicasPerShard];

/// Returns the limit that a size exceeds.
pub type Check<'a, L> = &'a dyn Fn(&Size) -> Result<(), L>;

/// The bounds within which a cluster can grow from its present size.
#[derive(Debug)]
pub struct Ceiling<L> {
    pub policy: Policy,
    /// The limit that has lowered each dimension's maximum.
    limits: BTreeMap<Dimension, L>,
}

impl<L> Ceiling<L> {
    /// No maximum is lowered below `size`.
    #[must_use]
    pub fn new(policy: &Policy, size: &Size, check: Check<'_, L>) -> Self {
        let mut limits = BTreeMap::new();
        let mut lower = |dimension, max| {
            let (max, limit) = highest(size, dimension, max, check);
            limits.extend(limit.map(|limit| (dimension, limit)));
            max
        };
        let max_volume = policy.max_volume.map(|max| lower(Dimension::Volume, max));
        let [shards, replicas_per_shard, memory] =
            [Dimension::Shards, Dimension::ReplicasPerShard, Dimension::Memory].map(|dimension| {
                let bounds = policy.bounds(dimension)?;
                let max = lower(dimension, bounds.max);
                let min = if dimension == Dimension::Memory {
                    least_memory(size, bounds.min, check)
                } else {
                    bounds.min
                };
                Some(Bounds { min: min.min(max), max })
            });
        Self { policy: Policy { shards, replicas_per_shard, memory, max_volume, ..*policy }, limits }
    }

    /// The limit that restricts a dimension which would help with `cause`.
    #[must_use]
    pub fn limit_for(&self, cause: Cause) -> Option<&L> {
        let dimensions: &[_] = match cause {
            Cause::Volume { .. } => &[Dimension::Volume],
            Cause::MasterCpu { .. } => &[Dimension::Shards],
            Cause::ReplicaCpu { .. } => &[Dimension::ReplicasPerShard],
            Cause::OutOfMemory => &[Dimension::Memory],
            Cause::TieredData { .. } => &[Dimension::Volume, Dimension::Shards],
            _ => &[Dimension::Memory, Dimension::Shards],
        };
        dimensions.iter().find_map(|dimension| self.limits.get(dimension))
    }
}

/// Reduces a step whose increases are admitted one by one, but not together. Returns `None` if no part of the step is
/// admitted, as with a decrease below a minimum.
#[must_use]
pub fn shorten<L>(step: Step, check: Check<'_, L>) -> Option<Step> {
    if check(&step.to).is_ok() {
        return Some(step);
    }
    let base =
        ORDER.into_iter().fold(step.to, |size, one| size.with(one, size.get(one).min(step.from.get(one))));
    let to = ORDER
        .into_iter()
        .fold(base, |size, one| size.with(one, highest(&size, one, step.to.get(one), check).0));
    (to != step.from && check(&to).is_ok()).then_some(Step { to, ..step })
}

/// The highest admitted value of a dimension up to `max`, and the limit if that value is below `max`.
fn highest<L>(size: &Size, dimension: Dimension, max: u64, check: Check<'_, L>) -> (u64, Option<L>) {
    let present = size.get(dimension);
    let refusal = |value| check(&size.with(dimension, value)).err();
    let Some(mut limit) = (max > present).then(|| refusal(max)).flatten() else { return (max, None) };
    let unit = if matches!(dimension, Dimension::Memory | Dimension::Volume) { MI } else { 1 };
    let admitted = bisect(present / unit, max.div_ceil(unit), |middle| {
        refusal(middle * unit).map(|found| limit = found).is_none()
    });
    ((admitted * unit).max(present), Some(limit))
}

/// The lowest admitted memory limit from `min` to the present one.
fn least_memory<L>(size: &Size, min: u64, check: Check<'_, L>) -> u64 {
    let is_admitted = |memory| check(&Size { memory, ..*size }).is_ok();
    if min >= size.memory || is_admitted(min) {
        return min;
    }
    (bisect(size.memory.div_ceil(MI), min / MI, |middle| is_admitted(middle * MI)) * MI).min(size.memory)
}

/// Returns the admitted value that is closest to `refused`.
fn bisect(mut admitted: u64, mut refused: u64, mut is_admitted: impl FnMut(u64) -> bool) -> u64 {
    while admitted.abs_diff(refused) > 1 {
        let middle = admitted.midpoint(refused);
        *(if is_admitted(middle) { &mut admitted } else { &mut refused }) = middle;
    }
    admitted
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: Size = Size { shards: 1, replicas_per_shard: 1, memory: 128 * MI, volume: 0 };
    const DATA: Cause = Cause::Data { utilization: 1.0, growth: 0.0 };

    /// Admits this many Mi for each node, and for all nodes together.
    fn namespace(each: u64, total: u64) -> impl Fn(&Size) -> Result<(), String> {
        move |size| match size.memory * size.shards * (size.replicas_per_shard + 1) {
            _ if size.memory > each * MI => Err("range".to_owned()),
            all if all > total * MI => Err("quota".to_owned()),
            _ => Ok(()),
        }
    }

    #[test]
    fn the_bounds_end_at_the_first_limit_but_never_below_the_present_size() {
        let policy = Policy {
            shards: Some(Bounds { min: 1, max: 3 }),
            memory: Some(Bounds { min: 128 * MI, max: 1024 * MI }),
            ..Policy::default()
        };
        for (each, total, expected) in [
            (2000, 9000, (1024, 3, None)),
            (150, 9000, (150, 3, Some("range"))),
            (200, 300, (150, 1, Some("quota"))),
            (2000, 600, (300, 2, Some("quota"))),
            (64, 64, (128, 1, Some("range"))),
        ] {
            let ceiling = Ceiling::new(&policy, &SIZE, &namespace(each, total));
            let (memory, shards) = (ceiling.policy.memory.unwrap().max, ceiling.policy.shards.unwrap().max);
            assert_eq!(
                (memory / MI, shards, ceiling.limit_for(DATA).map(String::as_str)),
                expected,
                "{each} {total}"
            );
        }
    }

    #[test]
    fn a_minimum_raises_the_lower_bound() {
        let policy = Policy { memory: Some(Bounds { min: 32 * MI, max: 256 * MI }), ..Policy::default() };
        let check = |size: &Size| if size.memory < 100 * MI { Err("minimum".to_owned()) } else { Ok(()) };
        assert_eq!(
            Ceiling::new(&policy, &SIZE, &check).policy.memory,
            Some(Bounds { min: 100 * MI, max: 256 * MI })
        );
    }

    #[test]
    fn a_step_in_two_dimensions_is_reduced_to_what_is_admitted_together() {
        let step = Step { from: SIZE, to: Size { shards: 3, memory: 200 * MI, ..SIZE }, cause: DATA };
        assert_eq!(shorten(step, &namespace(200, 1200)), Some(step));
        assert_eq!(shorten(step, &namespace(200, 900)).unwrap().to, Size { shards: 2, ..step.to });
        let decrease = Step { to: Size { memory: 64 * MI, ..SIZE }, ..step };
        assert_eq!(shorten(decrease, &|_| Err("minimum".to_owned())), None);
    }
}
