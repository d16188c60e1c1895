//! One array of bits of a Bloom filter.

use std::f64::consts::LN_2;
use std::sync::Arc;

/// The bytes of a block. Copies of a filter share the blocks that have not changed since.
const BLOCK: usize = 16 * 1024;

/// The two hashes of an item, from which all of its bits follow.
pub(super) type Hashes = [u64; 2];

/// An array of bits for a fixed number of items.
#[derive(Clone, Debug)]
pub struct Layer {
    blocks: Vec<Arc<Vec<u8>>>,
    bytes: usize,
    /// How many bits an item sets.
    probes: u32,
    capacity: u64,
}

impl Layer {
    /// The bytes with which so many items have this rate of false positives.
    pub(super) fn bytes_for(capacity: u64, error_rate: f64) -> usize {
        (capacity as f64 * error_rate.ln() / (-8.0 * (LN_2 * LN_2))).ceil().max(1.0) as usize
    }

    /// An empty array of this size.
    pub(super) fn new(capacity: u64, bytes: usize) -> Self {
        let zeros = Arc::new(vec![0; bytes.min(BLOCK)]);
        let mut blocks = vec![zeros; bytes / BLOCK];
        blocks.extend((!bytes.is_multiple_of(BLOCK)).then(|| Arc::new(vec![0; bytes % BLOCK])));
        let probes = (bytes as f64 * 8.0 / capacity as f64 * LN_2).round().max(1.0) as u32;
        Self { blocks, bytes, probes, capacity }
    }

    /// An array with these bits, or `None` if no filter has such a one.
    #[must_use]
    pub fn of(bits: &[u8], probes: u32, capacity: u64) -> Option<Self> {
        /// More than the smallest error rate needs.
        const MOST_PROBES: u32 = 2048;
        let is_valid = !bits.is_empty() && (1..=MOST_PROBES).contains(&probes) && capacity.cast_signed() > 0;
        let blocks = bits.chunks(BLOCK).map(|block| Arc::new(block.to_vec()));
        is_valid.then(|| Self { blocks: blocks.collect(), bytes: bits.len(), probes, capacity })
    }

    /// The bits, in blocks.
    #[must_use]
    pub fn blocks(&self) -> &[Arc<Vec<u8>>] {
        &self.blocks
    }

    /// The bytes of all blocks.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// How many bits an item sets.
    #[must_use]
    pub fn probes(&self) -> u32 {
        self.probes
    }

    /// How many items the array takes.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// The block, the byte in it, and the mask of each bit of an item.
    fn places(&self, [first, second]: Hashes) -> impl Iterator<Item = (usize, usize, u8)> + use<> {
        const LARGEST_PRIME: u64 = u64::MAX - 58;
        let bits = self.bytes as u64 * 8;
        (0..u64::from(self.probes)).map(move |probe| {
            let hash = match probe {
                0 => first,
                1 => second,
                _ => first.wrapping_add(probe.wrapping_mul(second)) % LARGEST_PRIME,
            };
            let bit = hash % bits;
            let byte = (bit / 8) as usize;
            (byte / BLOCK, byte % BLOCK, 1 << (bit % 8))
        })
    }

    pub(super) fn contains(&self, hashes: Hashes) -> bool {
        let byte = |block: usize, at: usize| self.blocks.get(block)?.get(at).copied();
        self.places(hashes).all(|(block, at, mask)| byte(block, at).is_some_and(|byte| byte & mask != 0))
    }

    pub(super) fn insert(&mut self, hashes: Hashes) {
        for (block, at, mask) in self.places(hashes) {
            if let Some(byte) = self.blocks.get_mut(block).and_then(|block| Arc::make_mut(block).get_mut(at))
            {
                *byte |= mask;
            }
        }
    }
}
