//! Estimates how much space restored keys need on a node, with and without tiered storage.

use std::collections::BTreeMap;

/// Minimum memory overhead per key, excluding its name and value, and the addition for a TTL.
const KEY_OVERHEAD: usize = 10;
const TTL_OVERHEAD: usize = 5;

/// The memory that refers to a spilled value.
const STUB: usize = 12;

/// Tiering does not spill smaller values, or the values of longer keys.
const SMALLEST_SPILLED: usize = 24;
pub(super) const LONGEST_SPILLED_KEY: usize = 512;

/// A larger collection is spilled in chunks, whose index takes 1/`INDEX_DIVISOR` of its size.
pub(super) const CHUNKED: usize = 256 * 1024;
pub(super) const INDEX_DIVISOR: usize = 25;

/// The precision with which the sizes of large strings are recorded.
const SIZE_STEP: usize = 64 * 1024;

/// The size of the largest string or module value that tiering spills, for a memory budget in bytes.
pub(super) fn largest_spilled(memory: usize) -> usize {
    (memory / 8).min(64 << 20)
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Footprint {
    /// The size of all keys and values in bytes.
    pub total: u64,
    /// The bytes that stay in memory regardless of `maxmemory`.
    pinned: u64,
    /// The total bytes of the large strings and module values, by their rounded size.
    large: BTreeMap<usize, u64>,
}

impl Footprint {
    /// Adds a key whose value takes `value` bytes of memory.
    pub(super) fn add(&mut self, key: &[u8], has_ttl: bool, value: usize, is_collection: bool) {
        let entry = key.len() + KEY_OVERHEAD + if has_ttl { TTL_OVERHEAD } else { 0 };
        let pinned = if is_collection && value > CHUNKED {
            value / INDEX_DIVISOR
        } else if value < SMALLEST_SPILLED || key.len() > LONGEST_SPILLED_KEY {
            value
        } else {
            if !is_collection && value > SIZE_STEP {
                *self.large.entry(value.next_multiple_of(SIZE_STEP)).or_default() += value as u64;
            }
            STUB
        };
        self.total += (entry + value) as u64;
        self.pinned += (entry + pinned) as u64;
    }

    /// The bytes that a tiered node with this `maxmemory` cannot spill to disk.
    pub(super) fn pinned(&self, maxmemory: u64) -> u64 {
        let oversized = self.large.range(largest_spilled(maxmemory as usize) + 1..);
        // Tiering keeps a sixteenth of the memory free.
        self.pinned + self.pinned / 16 + oversized.map(|(_, bytes)| bytes).sum::<u64>()
    }
}
