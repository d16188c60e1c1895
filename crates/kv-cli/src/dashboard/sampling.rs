//! Chooses which keys a scan measures, and totals their sizes by prefix. This module does no I/O.
//!
//! A large key makes its slot large, so the largest slots are scanned completely. The other slots are sampled,
//! and each sample is scaled to the known key count and size of the slots that it represents.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::Serialize;

use super::keys::SlotStats;
use super::questions::{MAX_ROWS, shown};

/// Number of largest slots that are always visited.
const LARGEST_SLOTS: usize = 128;

/// The sample of the other slots has about this many keys, in at least this many slots.
const SAMPLE_KEYS: u64 = 10_000;
const SAMPLE_SLOTS: usize = 64;

/// Minimum number of keys measured in a slot that is not scanned completely.
const KEYS_PER_SLOT: u64 = 200;

/// Maximum number of distinct prefixes. Beyond it, the smaller half is merged into the remainder.
const MAX_PREFIXES: usize = 10_000;
const LONGEST_PREFIX: usize = 100;

/// A slot to scan.
#[derive(Clone, Copy, Debug)]
pub(super) struct Visit {
    pub stats: SlotStats,
    /// The fraction of the slot's keys to measure, or `None` for all.
    pub share: Option<f64>,
    /// The key count and size of the slots that this slot represents, relative to its own.
    weight: f64,
    byte_weight: f64,
}

/// Plans a scan of non-empty `slots`, which are sorted largest first. Without a budget, all keys are measured.
pub(super) fn plan(slots: &[SlotStats], budget: Option<u64>) -> Vec<Visit> {
    let keys = |slots: &[SlotStats]| slots.iter().map(|stats| stats.keys).sum::<u64>();
    let bytes =
        |slots: &[SlotStats]| slots.iter().map(|stats| stats.bytes.unwrap_or(stats.keys).max(1)).sum::<u64>();
    let visit = |stats: &SlotStats, quota: u64, represented: &[SlotStats]| Visit {
        stats: *stats,
        share: (stats.keys > quota).then(|| quota as f64 / stats.keys as f64),
        weight: keys(represented) as f64 / stats.keys as f64,
        byte_weight: bytes(represented) as f64 / bytes(&[*stats]) as f64,
    };
    let Some(budget) = budget.filter(|_| keys(slots) > SAMPLE_KEYS) else {
        return slots.iter().map(|stats| visit(stats, stats.keys, &[*stats])).collect();
    };
    let (largest, others) = slots.split_at(slots.len().min(LARGEST_SLOTS));
    // Slots with very many keys, such as those of key groups, get half of the budget and whatever the others leave.
    let (mut crowded, ordinary): (Vec<SlotStats>, Vec<_>) =
        largest.iter().partition(|stats| stats.keys > SAMPLE_KEYS);
    // A high average key size suggests that the slot contains a large key.
    crowded.sort_by_key(|stats| Reverse(stats.bytes.map(|bytes| bytes / stats.keys)));
    let reserved = keys(&crowded).min(budget / 2);
    let (mut left, mut visits) = (0, Vec::new());
    for (slots, allowance) in [(ordinary, budget - reserved), (crowded, reserved)] {
        left += allowance;
        for stats in slots {
            visits.push(visit(&stats, left.max(KEYS_PER_SLOT), &[stats]));
            left = left.saturating_sub(stats.keys);
        }
    }
    let stride = usize::try_from(keys(others).div_ceil(SAMPLE_KEYS)).unwrap_or(usize::MAX);
    let similar = others.chunks(stride.min(others.len() / SAMPLE_SLOTS).max(1));
    visits.extend(similar.filter_map(|slots| Some(visit(slots.get(slots.len() / 2)?, KEYS_PER_SLOT, slots))));
    visits
}

/// A key's name up to its first colon, or else up to its first other separator. Leading separators are part of
/// the prefix.
fn prefix(key: &[u8]) -> Option<&[u8]> {
    let start = key.iter().position(|byte| !byte.is_ascii_punctuation())?;
    let end = |separators: &[u8]| {
        key.iter().take(LONGEST_PREFIX).skip(start).position(|byte| separators.contains(byte))
    };
    key.get(..=start + end(b":").or_else(|| end(b"/|._-"))?)
}

/// The estimated number and size of some keys.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Usage {
    keys: f64,
    bytes: f64,
}

impl Usage {
    fn add(&mut self, other: Self) {
        self.keys += other.keys;
        self.bytes += other.bytes;
    }
}

/// The measured keys of one slot.
pub(super) struct Sample {
    visit: Visit,
    typical: Prefixes,
    /// Keys that are too large to represent other keys of the slot.
    outliers: Prefixes,
}

impl Sample {
    pub fn new(visit: Visit) -> Self {
        Self { visit, typical: Prefixes::default(), outliers: Prefixes::default() }
    }

    /// Adds a key that was sampled from `weight` keys.
    pub fn add(&mut self, key: &[u8], bytes: u64, weight: f64) {
        if self.visit.stats.bytes.is_some_and(|slot| bytes as f64 * weight > slot as f64) {
            self.outliers.add(key, bytes, 1.0);
        } else {
            self.typical.add(key, bytes, weight);
        }
    }

    /// Adds the estimate for the represented slots. Their bytes count even if the sample missed a large key.
    pub fn add_to(self, prefixes: &mut Prefixes) {
        let Visit { stats, share, weight, byte_weight } = self.visit;
        let scale = share.and(stats.bytes).map_or(1.0, |known| {
            (known as f64 - self.outliers.total.bytes).max(0.0) / self.typical.total.bytes.max(1.0)
        });
        prefixes.merge(self.typical, weight, byte_weight * scale);
        prefixes.merge(self.outliers, weight, byte_weight);
    }
}

/// Memory usage by key prefix.
#[derive(Default)]
pub(super) struct Prefixes {
    known: BTreeMap<Vec<u8>, Usage>,
    /// All keys, including those without a prefix.
    pub total: Usage,
}

impl Prefixes {
    pub fn add(&mut self, key: &[u8], bytes: u64, weight: f64) {
        let usage = Usage { keys: weight, bytes: bytes as f64 * weight };
        self.total.add(usage);
        if let Some(prefix) = prefix(key) {
            self.usage_of(prefix.to_vec()).add(usage);
        }
    }

    /// Adds `other`, with its key counts and sizes multiplied by the weights.
    pub fn merge(&mut self, other: Self, key_weight: f64, byte_weight: f64) {
        let scaled = |usage: Usage| Usage { keys: usage.keys * key_weight, bytes: usage.bytes * byte_weight };
        self.total.add(scaled(other.total));
        for (prefix, usage) in other.known {
            self.usage_of(prefix).add(scaled(usage));
        }
    }

    fn usage_of(&mut self, prefix: Vec<u8>) -> &mut Usage {
        if self.known.len() >= MAX_PREFIXES {
            self.known = self
                .sorted()
                .take(MAX_PREFIXES / 2)
                .map(|(prefix, usage)| (prefix.clone(), *usage))
                .collect();
        }
        self.known.entry(prefix).or_default()
    }

    fn sorted(&self) -> impl Iterator<Item = (&Vec<u8>, &Usage)> {
        let mut all: Vec<_> = self.known.iter().collect();
        all.sort_by(|(_, a), (_, b)| b.bytes.total_cmp(&a.bytes));
        all.into_iter()
    }

    /// The prefixes that use the most memory.
    pub fn largest(&self) -> Vec<(String, Usage)> {
        self.sorted().take(4 * MAX_ROWS).map(|(prefix, usage)| (shown(prefix), *usage)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_is_bounded_covers_the_largest_slots_and_represents_all_keys() {
        for per_slot in [1, 20, 5000] {
            let keys = |slot| if slot < 3 { 100_000 } else { per_slot };
            let stats = |slot| SlotStats { slot, keys: keys(slot), bytes: None, commands_per_minute: 0 };
            let slots: Vec<_> = (0..16_384).map(stats).collect();
            let visits = plan(&slots, Some(200_000));
            assert!(visits[..20].iter().all(|visit| visit.share.is_none() && visit.stats.slot < 23));
            let sum = |factor: fn(&Visit) -> f64| {
                visits.iter().map(|it| it.stats.keys as f64 * factor(it)).sum::<f64>()
            };
            assert!(sum(|visit| visit.share.unwrap_or(1.0)) < 250_000.0);
            assert!((sum(|visit| visit.weight) - (300_000 + 16_381 * per_slot) as f64).abs() < 1.0);
            assert_eq!(plan(&slots, None).iter().filter(|visit| visit.share.is_none()).count(), slots.len());
        }
    }

    #[test]
    fn a_crowded_slot_uses_the_remaining_budget_and_is_scaled_to_its_size() {
        let slots = [SlotStats { slot: 0, keys: 110_000, bytes: Some(23_300_000), commands_per_minute: 0 }];
        assert!(plan(&slots, Some(200_000))[0].share.is_none());
        for finds_large_key in [false, true] {
            let (mut sample, mut prefixes) = (Sample::new(plan(&slots, Some(200))[0]), Prefixes::default());
            (0..200).for_each(|_| sample.add(b"jobs:1", 30, 550.0));
            if finds_large_key {
                sample.add(b"jobs:large", 20_000_000, 550.0);
            }
            sample.add_to(&mut prefixes);
            let usage = prefixes.largest()[0].1;
            assert!((usage.bytes - 23.3e6).abs() < 1.0 && (usage.keys - 110e3).abs() < 2.0, "{usage:?}");
        }
    }

    #[test]
    fn a_prefix_ends_at_the_first_separator() {
        for (key, expected) in
            [("my_app:a:1", "my_app:"), (":1:page", ":1:"), ("_kombu.a", "_kombu."), ("a", ""), ("", "")]
        {
            assert_eq!(prefix(key.as_bytes()).unwrap_or_default(), expected.as_bytes());
        }
    }

    #[test]
    fn unique_prefixes_do_not_displace_a_large_one() {
        let mut prefixes = Prefixes::default();
        (0..2 * MAX_PREFIXES).for_each(|n| prefixes.add(format!("{n}:a").as_bytes(), 10, 1.0));
        prefixes.add(b"late:a", 10, 5.0);
        assert!(prefixes.known.len() <= MAX_PREFIXES);
        assert_eq!(prefixes.largest()[0].0, "late:");
    }
}
