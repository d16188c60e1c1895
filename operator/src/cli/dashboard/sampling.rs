//! Chooses which keys a scan measures, and totals their sizes by prefix. This module does no I/O.
//!
//! A large key makes its slot large, so the largest slots are scanned completely. The other slots are sampled,
//! and each sampled key is weighted by the number of keys that it represents.

use std::collections::BTreeMap;

use serde::Serialize;

use super::keys::SlotStats;
use super::questions::{MOST_ROWS, shown};

/// Number of largest slots that are always visited.
const LARGEST_SLOTS: usize = 128;

/// The sample of the other slots has about this many keys, in at least this many slots.
const SAMPLE_KEYS: u64 = 10_000;
const SAMPLE_SLOTS: usize = 64;

/// Number of keys measured in a slot that is not scanned completely.
const KEYS_PER_SLOT: u64 = 200;

/// Maximum number of distinct prefixes. Beyond it, the smaller half is merged into the remainder.
const MOST_PREFIXES: usize = 10_000;
const LONGEST_PREFIX: usize = 100;

/// A slot to scan.
#[derive(Clone, Copy, Debug)]
pub(super) struct Visit {
    pub stats: SlotStats,
    /// The fraction of the slot's keys to measure, or `None` for all.
    pub share: Option<f64>,
    /// How many slots of this size the slot represents.
    pub weight: f64,
}

/// Plans a scan of non-empty `slots`, which are sorted largest first. Without a budget, all keys are measured.
pub(super) fn plan(slots: &[SlotStats], budget: Option<u64>) -> Vec<Visit> {
    let keys = |slots: &[SlotStats]| slots.iter().map(|stats| stats.keys).sum::<u64>();
    let complete = |stats: &SlotStats| Visit { stats: *stats, share: None, weight: 1.0 };
    let Some(budget) = budget.filter(|_| keys(slots) > SAMPLE_KEYS) else {
        return slots.iter().map(complete).collect();
    };
    let sampled = |stats: &SlotStats, represented: u64| Visit {
        stats: *stats,
        share: (stats.keys > KEYS_PER_SLOT).then(|| KEYS_PER_SLOT as f64 / stats.keys as f64),
        weight: represented as f64 / stats.keys as f64,
    };
    let (largest, others) = slots.split_at(slots.len().min(LARGEST_SLOTS));
    // Slots with very many keys, such as those of key groups, can use only half of the budget.
    let (mut for_crowded, mut for_ordinary, mut visits) = (budget / 2, budget / 2, Vec::new());
    for stats in largest {
        let left = if stats.keys > SAMPLE_KEYS { &mut for_crowded } else { &mut for_ordinary };
        if stats.keys <= *left {
            *left -= stats.keys;
            visits.push(complete(stats));
        } else {
            visits.push(sampled(stats, stats.keys));
        }
    }
    let stride = usize::try_from(keys(others).div_ceil(SAMPLE_KEYS)).unwrap_or(usize::MAX);
    let similar = others.chunks(stride.min(others.len() / SAMPLE_SLOTS).max(1));
    visits.extend(similar.filter_map(|slots| Some(sampled(slots.get(slots.len() / 2)?, keys(slots)))));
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

/// Memory usage by key prefix.
#[derive(Default)]
pub(super) struct Prefixes {
    known: BTreeMap<Vec<u8>, Usage>,
    /// All keys, including those without a prefix.
    pub total: Usage,
}

impl Prefixes {
    pub fn add(&mut self, key: &[u8], bytes: u64, weight: f64) {
        if self.known.len() >= MOST_PREFIXES {
            self.known = self
                .sorted()
                .take(MOST_PREFIXES / 2)
                .map(|(prefix, usage)| (prefix.clone(), *usage))
                .collect();
        }
        let own = prefix(key).map(|prefix| self.known.entry(prefix.to_vec()).or_default());
        for usage in own.into_iter().chain([&mut self.total]) {
            usage.keys += weight;
            usage.bytes += bytes as f64 * weight;
        }
    }

    fn sorted(&self) -> impl Iterator<Item = (&Vec<u8>, &Usage)> {
        let mut all: Vec<_> = self.known.iter().collect();
        all.sort_by(|(_, a), (_, b)| b.bytes.total_cmp(&a.bytes));
        all.into_iter()
    }

    /// The prefixes that use the most memory.
    pub fn largest(&self) -> Vec<(String, Usage)> {
        self.sorted().take(4 * MOST_ROWS).map(|(prefix, usage)| (shown(prefix), *usage)).collect()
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
            assert!(visits[3..23].iter().all(|visit| visit.share.is_none() && visit.stats.slot < 23));
            let sum = |factor: fn(&Visit) -> f64| {
                visits.iter().map(|it| it.stats.keys as f64 * factor(it)).sum::<f64>()
            };
            assert!(sum(|visit| visit.share.unwrap_or(1.0)) < 250_000.0);
            assert!((sum(|visit| visit.weight) - (300_000 + 16_381 * per_slot) as f64).abs() < 1.0);
            assert_eq!(plan(&slots, None).iter().filter(|visit| visit.share.is_none()).count(), slots.len());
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
        (0..2 * MOST_PREFIXES).for_each(|n| prefixes.add(format!("{n}:a").as_bytes(), 10, 1.0));
        prefixes.add(b"late:a", 10, 5.0);
        assert!(prefixes.known.len() <= MOST_PREFIXES);
        assert_eq!(prefixes.largest()[0].0, "late:");
    }
}
