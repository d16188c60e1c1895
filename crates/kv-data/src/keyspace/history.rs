//! What the LFU policies remember about evictions.
//!
//! New keys are evicted early unless they are used again. To recognize a key that was evicted too early, a filter keeps
//! one byte of each evicted key's hash until a later eviction overwrites it.
//!
//! Source: Yang et al., "FIFO queues are all you need for cache eviction", SOSP 2023 (the ghost queue of S3-FIFO).

use kv_value::page::access::Generation;
use kv_value::prefetch;

/// The number of generations in which as many keys are evicted as the cache holds.
const GENERATIONS_PER_TURNOVER: usize = 8;

/// The filter has this many bytes per key, but at most 1/`MEMORY_PART` of the keys' memory.
const BYTES_PER_KEY: usize = 2;
const MEMORY_PART: usize = 50;

/// The size of the cache is checked after this many evictions.
const RESIZE_INTERVAL: usize = 64;

#[derive(Debug, Default)]
pub(super) struct History {
    generation: Generation,
    /// The number of evictions in this generation.
    evictions: usize,
    keys: usize,
    filter: Box<[u8]>,
}

impl History {
    #[inline]
    pub(super) fn generation(&self) -> Generation {
        self.generation
    }

    #[inline]
    pub(super) fn memory(&self) -> usize {
        self.filter.len()
    }

    /// The index and the non-zero byte that stand for a key's hash.
    #[inline]
    fn cell(&self, hash: u64) -> (usize, u8) {
        let index = (u128::from(hash.rotate_left(24)) * self.filter.len() as u128) >> 64;
        (index as usize, (hash as u8).max(1))
    }

    #[inline]
    pub(super) fn warm(&self, hash: u64) {
        self.filter.get(self.cell(hash).0).into_iter().for_each(prefetch::whole);
    }

    /// Whether a key was evicted recently. About 1 in 250 other keys is reported too.
    #[inline]
    pub(super) fn was_evicted(&self, hash: u64) -> bool {
        let (index, byte) = self.cell(hash);
        self.filter.get(index) == Some(&byte)
    }

    /// Whether [`History::resize`] must be called before the next eviction is recorded.
    #[inline]
    pub(super) fn needs_size(&self) -> bool {
        self.evictions.is_multiple_of(RESIZE_INTERVAL)
    }

    /// Adapts to a cache with this many evictable `keys`, in a keyspace that uses `bytes`.
    pub(super) fn resize(&mut self, keys: usize, bytes: usize) {
        let wanted = (BYTES_PER_KEY * keys).min(bytes / MEMORY_PART);
        if !(wanted / 2..=wanted * 2).contains(&self.filter.len()) {
            self.filter = vec![0; wanted].into();
        }
        self.keys = keys;
    }

    #[inline]
    pub(super) fn note_eviction(&mut self, hash: u64) {
        let (index, byte) = self.cell(hash);
        self.filter.get_mut(index).into_iter().for_each(|cell| *cell = byte);
        self.evictions += 1;
        if self.evictions * GENERATIONS_PER_TURNOVER >= self.keys {
            (self.generation, self.evictions) = (self.generation.next(), 0);
        }
    }

    /// Frees the filter.
    pub(super) fn forget(&mut self) {
        self.filter = Box::default();
    }
}
