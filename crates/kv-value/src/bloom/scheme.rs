//! The two schemes for sizing a filter's layers and mapping items to bits.

use std::f64::consts::LN_2;

use super::sip;
use crate::murmur::murmur;

/// An item's two hashes, from which all of its bit positions are derived.
pub(super) type Hashes = [u64; 2];

/// The module with which a filter is bit-compatible.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scheme {
    /// valkey-bloom. Used for filters that clients create.
    #[default]
    Valkey,
    /// RedisBloom 2.2 or later, as included in Redis 8. Filters imported from RedisBloom keep this scheme.
    Redis,
}

/// The number of bits per item needed for a false positive rate, as RedisBloom computes it.
#[must_use]
pub fn bits_per_item(error_rate: f64) -> f64 {
    /// The square of ln 2. The exact digits matter, because they affect the size of some layers.
    const SQUARE: f64 = 0.480_453_013_918_201;
    -(error_rate.ln() / SQUARE)
}

impl Scheme {
    /// Returns the size in bytes and the number of bits set per item for the given capacity and false
    /// positive rate.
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

    /// Returns the hash that selects an item's bit for the given probe.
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
