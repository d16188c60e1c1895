//! The sizes that the operator has chosen in place of those in the spec.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Dimension, Policy, Size};

/// Time within which the effects of a step become visible.
const START_MS: u64 = 60_000;

/// The chosen size of each dimension that does not simply follow the spec.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Record(BTreeMap<Dimension, Entry>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    /// The value in the spec that `value` replaces. A different one means that the user has edited the field.
    spec: u64,
    value: u64,
    /// Unix times in milliseconds of the last steps up and down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    grew_at: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    shrank_at: Option<u64>,
    /// The value before the steps up that the cluster has not completed yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    from: Option<u64>,
}

impl Record {
    /// A record for a cluster that is known to have this many shards, although its own record was lost.
    #[must_use]
    pub fn of_shards(requested: &Size, shards: u64) -> Self {
        let entry = Entry::new(requested.shards, shards.max(requested.shards));
        Self([(Dimension::Shards, entry)].into())
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adapts the record to the current spec, whose sizes are `requested`.
    ///
    /// While the operator manages a dimension, an edit of its spec field can only raise the size. Afterwards, a
    /// size above the spec's is kept until the field is edited.
    #[must_use]
    pub fn for_spec(&self, requested: &Size, policy: &Policy) -> Self {
        let adapt = |dimension| {
            let (spec, bounds) = (requested.get(dimension), policy.bounds(dimension));
            let stored = self.0.get(&dimension).copied();
            let entry = match stored {
                Some(entry) if entry.spec == spec => entry,
                _ if !policy.manages(dimension) => return None,
                Some(entry) => Entry { spec, value: entry.value.max(spec), ..entry },
                None => Entry::new(spec, spec),
            };
            let value = match bounds {
                Some(bounds) if dimension == Dimension::Volume => {
                    Some(entry.value.min(bounds.max)).filter(|value| *value > spec)?
                }
                // Pods of a higher size may be unschedulable, so this cannot wait for a healthy cluster. Like any lower
                // limit, it is applied only if the data fits.
                Some(bounds) if dimension == Dimension::Memory && policy.manages(dimension) => {
                    bounds.clamp(entry.value)
                }
                Some(bounds) => entry.value.max(bounds.min),
                // A memory limit of 0 means no limit, which is not less than the chosen one.
                None if spec == 0 && dimension != Dimension::ReplicasPerShard => return None,
                None => Some(entry.value).filter(|value| *value > spec)?,
            };
            Some((dimension, Entry { value, ..entry }))
        };
        Self(Dimension::ALL.into_iter().filter_map(adapt).collect())
    }

    /// The size in effect.
    #[must_use]
    pub fn size(&self, requested: &Size) -> Size {
        self.0.iter().fold(*requested, |size, (dimension, entry)| size.with(*dimension, entry.value))
    }

    /// Records a step to a new size at Unix time `now_ms`.
    #[must_use]
    pub fn after_step(&self, requested: &Size, to: &Size, now_ms: u64) -> Self {
        let (mut next, from) = (self.clone(), self.size(requested));
        for dimension in Dimension::ALL.into_iter().filter(|one| from.get(*one) != to.get(*one)) {
            let spec = requested.get(dimension);
            let entry = next.0.entry(dimension).or_insert(Entry::new(spec, spec));
            let time =
                if to.get(dimension) > entry.value { &mut entry.grew_at } else { &mut entry.shrank_at };
            *time = Some(now_ms);
            entry.from = entry.from.or(Some(entry.value)).filter(|_| to.get(dimension) > entry.value);
            entry.value = to.get(dimension);
        }
        next
    }

    /// Records that the cluster has its size. A recent step may not have begun yet, and stays unfinished.
    #[must_use]
    pub fn after_completion(&self, now_ms: u64) -> Self {
        let mut next = self.clone();
        for entry in next.0.values_mut() {
            entry.from.take_if(|_| entry.grew_at.is_none_or(|at| now_ms.abs_diff(at) >= START_MS));
        }
        next
    }

    /// The value that a dimension had before its unfinished steps up, if there are any.
    #[must_use]
    pub fn unfinished_since(&self, dimension: Dimension) -> Option<u64> {
        self.0.get(&dimension)?.from
    }

    /// The dimensions that are larger than in the spec although the operator no longer manages them.
    pub fn kept<'a>(&'a self, policy: &'a Policy) -> impl Iterator<Item = (Dimension, u64)> + 'a {
        let kept = self.0.iter().filter(|(dimension, _)| policy.bounds(**dimension).is_none());
        kept.map(|(dimension, entry)| (*dimension, entry.value))
    }

    /// Whether the last step in this dimension was a step down.
    #[must_use]
    pub fn has_shrunk(&self, dimension: Dimension) -> bool {
        self.shrank_at(dimension) > self.grew_at(dimension)
    }

    /// Unix time in milliseconds of the last step up in this dimension.
    #[must_use]
    pub fn grew_at(&self, dimension: Dimension) -> Option<u64> {
        self.0.get(&dimension)?.grew_at
    }

    pub(super) fn shrank_at(&self, dimension: Dimension) -> Option<u64> {
        self.0.get(&dimension)?.shrank_at
    }
}

impl Entry {
    const fn new(spec: u64, value: u64) -> Self {
        Self { spec, value, grew_at: None, shrank_at: None, from: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Bounds;

    const SPEC: Size = Size { shards: 3, replicas_per_shard: 1, memory: 100, volume: 10 };

    fn auto() -> Policy {
        Policy { shards: Some(Bounds { min: 2, max: 9 }), max_volume: Some(80), ..Policy::default() }
    }

    fn scaled(to: Size) -> Record {
        Record::default().for_spec(&SPEC, &auto()).after_step(&SPEC, &to, 1)
    }

    fn size(record: &Record, spec: Size, policy: Policy) -> Size {
        record.for_spec(&spec, &policy).size(&spec)
    }

    #[test]
    fn removing_the_bounds_keeps_a_larger_size_until_the_field_is_edited() {
        let grown = Size { shards: 6, volume: 40, ..SPEC };
        assert_eq!(size(&scaled(grown), SPEC, Policy::default()), grown);
        let edited = Size { shards: 4, ..SPEC };
        assert_eq!(size(&scaled(grown), edited, Policy::default()), Size { shards: 4, ..grown });
        assert_eq!(size(&scaled(Size { shards: 2, ..SPEC }), SPEC, Policy::default()), SPEC);
    }

    #[test]
    fn the_minimum_applies_immediately_and_is_kept_too() {
        let one = Size { shards: 1, ..SPEC };
        let record = Record::default().for_spec(&one, &auto());
        assert_eq!(size(&record, one, Policy::default()).shards, 2);
        assert_eq!(size(&Record::default(), one, Policy { only_recommends: true, ..auto() }), one);
    }

    #[test]
    fn a_lower_maximum_for_memory_applies_immediately() {
        let policy = |min, max| Policy { memory: Some(Bounds { min, max }), ..Policy::default() };
        let record = Record::default().for_spec(&SPEC, &policy(9000, 9999));
        assert_eq!(size(&record, SPEC, policy(100, 200)).memory, 200);
    }

    #[test]
    fn an_edit_can_only_raise_a_managed_dimension() {
        let record = scaled(Size { shards: 6, ..SPEC });
        assert_eq!(size(&record, Size { shards: 4, ..SPEC }, auto()).shards, 6);
        assert_eq!(size(&record, Size { shards: 8, ..SPEC }, auto()).shards, 8);
    }

    #[test]
    fn a_grown_volume_follows_a_lower_maximum_and_is_forgotten_with_the_volume() {
        let record = scaled(Size { volume: 40, ..SPEC });
        assert_eq!(size(&record, SPEC, Policy { max_volume: Some(20), ..auto() }).volume, 20);
        assert_eq!(size(&record, Size { volume: 0, ..SPEC }, Policy::default()).volume, 0);
    }
}
