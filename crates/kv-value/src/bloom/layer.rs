//! A layer of a Bloom filter: a single bit array.

use std::sync::Arc;

use super::scheme::{Hashes, Scheme};
use crate::value::compaction::{Mover, Progress};
use crate::value::move_tail;

/// Block size in bytes. Clones of a filter share unmodified blocks.
const BLOCK: usize = 16 * 1024;

/// A bit array sized for a fixed number of items.
#[derive(Clone, Debug)]
pub struct Layer {
    blocks: Vec<Arc<Vec<u8>>>,
    bytes: usize,
    /// Number of bits set per item.
    probes: u32,
    capacity: u64,
}

impl Layer {
    /// Creates an empty layer of the given size.
    pub(super) fn new(capacity: u64, (bytes, probes): (usize, u32)) -> Self {
        let zeros = Arc::new(vec![0; bytes.min(BLOCK)]);
        let mut blocks = vec![zeros; bytes / BLOCK];
        blocks.extend((!bytes.is_multiple_of(BLOCK)).then(|| Arc::new(vec![0; bytes % BLOCK])));
        Self { blocks, bytes, probes, capacity }
    }

    /// Creates an empty layer. Returns `None` if the parameters are invalid.
    #[must_use]
    pub fn empty(bytes: usize, probes: u32, capacity: u64) -> Option<Self> {
        /// More probes than even the smallest error rate requires.
        const MAX_PROBES: u32 = 2048;
        let is_valid = bytes > 0 && (1..=MAX_PROBES).contains(&probes) && capacity.cast_signed() > 0;
        is_valid.then(|| Self::new(capacity, (bytes, probes)))
    }

    /// Creates a layer from `bits`. Returns `None` if the parameters are invalid.
    #[must_use]
    pub fn of(bits: &[u8], probes: u32, capacity: u64) -> Option<Self> {
        Self::from_buffer(bits.to_vec(), probes, capacity)
    }

    /// Like [`Layer::of`], but frees the buffer as it is copied, so that the bits are never in memory twice.
    fn from_buffer(mut bits: Vec<u8>, probes: u32, capacity: u64) -> Option<Self> {
        let mut layer = Self::empty(bits.len(), probes, capacity)?;
        for (index, block) in layer.blocks.iter_mut().enumerate().rev() {
            *block = Arc::new(move_tail(&mut bits, index * BLOCK));
        }
        Some(layer)
    }

    /// Like [`Layer::of`], but creates an empty layer of `omitted` bytes if the reader omitted the bits.
    pub(super) fn loaded(bits: Vec<u8>, omitted: usize, probes: u32, capacity: u64) -> Option<Self> {
        if omitted == 0 {
            Self::from_buffer(bits, probes, capacity)
        } else {
            Self::empty(omitted, probes, capacity)
        }
    }

    /// Reads up to `max` bytes starting at `offset`.
    pub(super) fn read(&self, offset: usize, max: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(max.min(self.bytes));
        let mut skipped = offset % BLOCK;
        for block in self.blocks.iter().skip(offset / BLOCK) {
            let part = block.get(std::mem::take(&mut skipped)..).unwrap_or_default();
            bytes.extend_from_slice(part.get(..max - bytes.len()).unwrap_or(part));
        }
        bytes
    }

    /// Overwrites bytes starting at `offset`, stopping at the end of the layer.
    pub(super) fn write(&mut self, offset: usize, mut bytes: &[u8]) {
        let mut skipped = offset % BLOCK;
        for block in self.blocks.iter_mut().skip(offset / BLOCK) {
            if bytes.is_empty() {
                break;
            }
            let room = Arc::make_mut(block).get_mut(std::mem::take(&mut skipped)..).unwrap_or_default();
            let (part, rest) = bytes.split_at(room.len().min(bytes.len()));
            room.split_at_mut(part.len()).0.copy_from_slice(part);
            bytes = rest;
        }
    }

    /// The bits, in blocks.
    #[must_use]
    pub fn blocks(&self) -> &[Arc<Vec<u8>>] {
        &self.blocks
    }

    /// Total size of all blocks, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Number of bits set per item.
    #[must_use]
    pub fn probes(&self) -> u32 {
        self.probes
    }

    /// Number of items that the layer can hold.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Yields the block index, byte offset and mask for each of an item's bits.
    fn places(&self, scheme: Scheme, hashes: Hashes) -> impl Iterator<Item = (usize, usize, u8)> + use<> {
        let bits = self.bytes as u64 * 8;
        (0..u64::from(self.probes)).map(move |probe| {
            let bit = scheme.probe(hashes, probe) % bits;
            let byte = (bit / 8) as usize;
            (byte / BLOCK, byte % BLOCK, 1 << (bit % 8))
        })
    }

    pub(super) fn contains(&self, scheme: Scheme, hashes: Hashes) -> bool {
        let byte = |block: usize, at: usize| self.blocks.get(block)?.get(at).copied();
        self.places(scheme, hashes)
            .all(|(block, at, mask)| byte(block, at).is_some_and(|byte| byte & mask != 0))
    }

    pub(super) fn insert(&mut self, scheme: Scheme, hashes: Hashes) {
        for (block, at, mask) in self.places(scheme, hashes) {
            if let Some(byte) = self.blocks.get_mut(block).and_then(|block| Arc::make_mut(block).get_mut(at))
            {
                *byte |= mask;
            }
        }
    }

    /// Resumes defragmentation at block `at`.
    pub(super) fn compact(&mut self, at: &mut usize, mover: &mut Mover<'_>) -> Progress {
        if *at == 0 {
            mover.vec(&mut self.blocks);
        }
        mover.each(at, &mut self.blocks, |mover, block| {
            if let Some(bits) = mover.shared(block, Vec::new) {
                mover.vec(bits);
            }
        })
    }
}
