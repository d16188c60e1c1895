//! The two ways to size the arrays of a filter, and to choose the bits of an item.

use std::f64::consts::LN_2;

use super::sip;
use crate::murmur::murmur;

/// The two hashes of an item, from which all of its bits follow.
pub(super) type Hashes = [u64; 2];

/// The module whose filters have the same bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scheme {
    /// valkey-bloom. Filters that clients create are of this kind.
    #[default]
    Valkey,
    /// RedisBloom from 2.2 on, which is part of Redis 8. Filters that come from there stay of this kind.
    Redis,
}

/// The bits for each item with which an array has this rate of false positives, as RedisBloom computes them.
#[must_use]
pub fn bits_per_item(error_rate: f64) -> f64 {
    /// The square of ln 2. The digits decide the size of some arrays.
    const SQUARE: f64 = 0.480_453_013_918_201;
    -(error_rate.ln() / SQUARE)
}

impl Scheme {
    /// The bytes with which so many items have this rate of false positives, and how many bits an item sets.
    pub(super) fn size(self, capacity: u64, error_rate: f64) -> (usize, u32) {
        match self {
            Self::Valkey => {
                let bytes = (capacity as f64 * error_rate.ln() / (-8.0 * (LN_2 * LN_2))).ceil().max(1.0);
                (bytes as usize, (bytes * 8.0 / capacity as f64 * LN_2).round().max(1.0) as u32)
            }
            Self::Redis => {
                let bits = ((capacity as f64 * bits_per_item(error_rate)) as usize).max(1);
                (bits.div_ceil(64) * 8, (LN_2 * bits_per_item(error_rate)).ceil() as u32)
            }
        }
    }

    /// The hashes of an item. RedisBloom has one seed for all filters.
    pub(super) fn hashes(self, seed: &[u8; 32], item: &[u8]) -> Hashes {
        match self {
            Self::Valkey => {
                let keys = seed.as_chunks::<16>().0;
                std::array::from_fn(|index| keys.get(index).map_or(0, |key| sip::hash(*key, item)))
            }
            Self::Redis => {
                let first = murmur(0xc6a4_a793_5bd1_e995, item);
                [first, murmur(first, item)]
            }
        }
    }

    /// The hash that chooses bit number `probe` of an item.
    pub(super) fn probe(self, [first, second]: Hashes, probe: u64) -> u64 {
        const LARGEST_PRIME: u64 = u64::MAX - 58;
        let sum = first.wrapping_add(probe.wrapping_mul(second));
        match (self, probe) {
            (Self::Redis, _) | (_, 0) => sum,
            (Self::Valkey, 1) => second,
            (Self::Valkey, _) => sum % LARGEST_PRIME,
        }
    }
}
