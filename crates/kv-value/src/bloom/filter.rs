//! A filter and its parameters.

use super::layer::Layer;
use super::scheme::{Hashes, Scheme};
use crate::value::compaction::{Mover, Progress, Within};

/// Maximum number of layers per filter. A lookup checks all of them.
const MAX_LAYERS: usize = 4096;

/// Memory overhead per filter and per layer. These values match what valkey-bloom reports.
const OVERHEAD: usize = 48;
const LAYER_OVERHEAD: usize = 216;

/// Why a filter cannot accept more items.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BloomError {
    /// The filter is full and non-scaling.
    #[error("ERR non scaling filter is full")]
    Full,
    /// The filter would take too much memory.
    #[error("ERR operation exceeds bloom object memory limit")]
    TooLarge,
    /// The filter has too many layers.
    #[error("ERR bloom object reached max number of filters")]
    TooManyLayers,
    /// The error rate of the next layer would underflow.
    #[error("ERR false positive degrades to 0 on scale out")]
    TooExact,
}

/// The parameters with which a filter is created.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Plan {
    /// Capacity of the first layer, in items.
    pub capacity: u64,
    /// False positive rate of the first layer, between 0 and 1.
    pub error_rate: f64,
    /// Capacity multiplier for each additional layer, or 0 for a non-scaling filter.
    pub expansion: u32,
    /// Error rate multiplier for each additional layer, between 0 and 1.
    pub tightening: f64,
    /// The keys for the two hash functions.
    pub seed: [u8; 32],
    /// How layers are sized and items are mapped to bits.
    pub scheme: Scheme,
}

impl Default for Plan {
    fn default() -> Self {
        // The two halves of the seed must differ. Otherwise both hashes are equal, which multiplies the false
        // positive rate.
        let seed = std::array::from_fn(|index| index as u8);
        Self { capacity: 100, error_rate: 0.01, expansion: 2, tightening: 0.5, seed, scheme: Scheme::Valkey }
    }
}

impl Plan {
    /// The false positive rate of layer `index`.
    #[must_use]
    pub fn error_rate_of(&self, index: usize) -> f64 {
        self.error_rate * self.tightening.powi(i32::try_from(index).unwrap_or(i32::MAX))
    }

    /// Converts requested parameters into effective ones. RedisBloom caps the error rate at 0.25 and divides
    /// it among all layers.
    #[must_use]
    pub fn as_asked(self) -> Self {
        match self.scheme {
            Scheme::Valkey => self,
            Scheme::Redis => {
                let share = if self.expansion == 0 { 1.0 } else { self.tightening };
                Self { error_rate: self.error_rate.min(0.25) * share, ..self }
            }
        }
    }

    /// Returns the byte size and probe count of layer `index` for `capacity` items. Fails if the layer does
    /// not fit in `room` bytes.
    fn layer_size(&self, index: usize, capacity: u64, room: usize) -> Result<(usize, u32), BloomError> {
        let error_rate = self.error_rate_of(index);
        let (bytes, probes) = self.scheme.size(capacity, error_rate);
        match index {
            1.. if self.expansion == 0 => Err(BloomError::Full),
            MAX_LAYERS.. => Err(BloomError::TooManyLayers),
            1.. if error_rate <= f64::MIN_POSITIVE => Err(BloomError::TooExact),
            _ if bytes.saturating_add(LAYER_OVERHEAD) > room || capacity.cast_signed() < 0 => {
                Err(BloomError::TooLarge)
            }
            _ => Ok((bytes, probes)),
        }
    }

    /// Returns the maximum capacity of a filter limited to `max` bytes, and the reason it cannot grow
    /// further.
    #[must_use]
    pub fn reach(&self, max: usize) -> (u64, BloomError) {
        let (mut room, mut capacity, mut total, mut index) =
            (max.saturating_sub(OVERHEAD), self.capacity, 0_u64, 0);
        loop {
            match self.layer_size(index, capacity, room) {
                Ok((bytes, _)) => room -= bytes + LAYER_OVERHEAD,
                Err(error) => return (total, error),
            }
            total = total.saturating_add(capacity);
            capacity = capacity.saturating_mul(self.expansion.into());
            index += 1;
        }
    }
}

/// Estimates the memory that `items` insertions allocate by copying a layer's shared blocks. Insertions are spread
/// evenly, so a sample of the blocks is enough.
fn copied_by(layer: &Layer, items: usize) -> usize {
    const SAMPLE: usize = 8;
    let blocks = layer.blocks();
    let sample = blocks.iter().step_by(blocks.len() / SAMPLE + 1);
    let (all, shared) =
        (sample.len(), sample.filter(|block| std::sync::Arc::strong_count(block) > 1).count());
    let per_item = layer.probes() as usize * blocks.first().map_or(0, |block| block.len());
    items.saturating_mul(per_item).min(layer.bytes()) * shared / all.max(1)
}

/// A Bloom filter. Clones share their bits, with copy-on-write.
#[derive(Clone, Debug, Default)]
pub struct Bloom {
    plan: Plan,
    /// The bit arrays, oldest first. All except the last are full.
    layers: Vec<Layer>,
    in_last: u64,
    /// Memory used by the layers, in bytes.
    memory: usize,
}

impl Bloom {
    /// An empty filter.
    ///
    /// # Errors
    /// If it would take more than `max` bytes.
    pub fn new(plan: Plan, max: usize) -> Result<Self, BloomError> {
        let mut bloom = Self { plan, ..Self::default() };
        bloom.grow(max).map(|()| bloom)
    }

    /// Builds a filter from `layers`, the last of which holds `in_last` items. Returns `None` if the
    /// parameters are invalid.
    #[must_use]
    pub fn of(plan: Plan, layers: Vec<Layer>, in_last: u64) -> Option<Self> {
        let is_rate = |rate: f64| rate > 0.0 && rate < 1.0;
        let fits = in_last <= layers.last()?.capacity() && layers.len() <= MAX_LAYERS;
        let memory = layers.iter().map(|layer| layer.bytes() + LAYER_OVERHEAD).sum();
        (fits && is_rate(plan.error_rate) && is_rate(plan.tightening)).then_some(Self {
            plan,
            layers,
            in_last,
            memory,
        })
    }

    /// The properties that the filter was created with.
    #[must_use]
    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    /// The layers, oldest first.
    #[must_use]
    pub fn layers(&self) -> &[Layer] {
        &self.layers
    }

    /// The number of items in the last layer.
    #[must_use]
    pub fn in_last(&self) -> u64 {
        self.in_last
    }

    /// Total capacity of the current layers, in items.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        self.layers().iter().map(Layer::capacity).fold(0, u64::saturating_add)
    }

    /// How many items were added.
    #[must_use]
    pub fn items(&self) -> u64 {
        self.layers().iter().rev().skip(1).map(Layer::capacity).fold(self.in_last, u64::saturating_add)
    }

    /// Memory usage in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        OVERHEAD + self.memory
    }

    /// Reads up to `max` bytes at `offset`, stopping at the end of the layer. The offset is relative to the
    /// concatenation of all layers.
    #[must_use]
    pub fn read(&self, offset: usize, max: usize) -> Option<Vec<u8>> {
        let (index, offset) = self.locate(offset)?;
        Some(self.layers().get(index)?.read(offset, max))
    }

    /// The number of bytes from `offset` to the end of its layer, or `None` if the offset is past the last
    /// layer.
    #[must_use]
    pub fn room_at(&self, offset: usize) -> Option<usize> {
        let (index, offset) = self.locate(offset)?;
        Some(self.layers().get(index)?.bytes() - offset)
    }

    /// Overwrites bytes at `offset`, which has the same meaning as in [`Bloom::read`].
    pub fn write(&mut self, offset: usize, bytes: &[u8]) {
        if let Some((index, offset)) = self.locate(offset)
            && let Some(layer) = self.layers.get_mut(index)
        {
            layer.write(offset, bytes);
        }
    }

    /// Returns the layer that contains `offset`, and the offset within that layer.
    fn locate(&self, mut offset: usize) -> Option<(usize, usize)> {
        for (index, layer) in self.layers().iter().enumerate() {
            if offset < layer.bytes() {
                return Some((index, offset));
            }
            offset -= layer.bytes();
        }
        None
    }

    fn hashes(&self, item: &[u8]) -> Hashes {
        self.plan.scheme.hashes(&self.plan.seed, item)
    }

    fn has(&self, hashes: Hashes) -> bool {
        self.layers().iter().rev().any(|layer| layer.contains(self.plan.scheme, hashes))
    }

    /// Whether the item may have been added.
    #[must_use]
    pub fn contains(&self, item: &[u8]) -> bool {
        self.has(self.hashes(item))
    }

    /// Adds an item. Returns false if the item is probably already present.
    ///
    /// # Errors
    /// If the filter is full, and cannot grow within `max` bytes.
    pub fn insert(&mut self, item: &[u8], max: usize) -> Result<bool, BloomError> {
        let hashes = self.hashes(item);
        if self.has(hashes) {
            return Ok(false);
        }
        if self.layers().last().is_none_or(|last| self.in_last >= last.capacity()) {
            self.grow(max)?;
        }
        let scheme = self.plan.scheme;
        self.layers.last_mut().into_iter().for_each(|last| last.insert(scheme, hashes));
        self.in_last += 1;
        Ok(true)
    }

    /// Estimates the memory that `items` new items need, including the layers that they add within `max` bytes.
    #[doc(hidden)]
    pub fn growth(&self, items: usize, max: usize) -> usize {
        let Some(last) = self.layers.last() else { return 0 };
        let (mut added, mut capacity, mut index) = (0, last.capacity(), self.layers.len());
        let mut left = (items as u64).saturating_sub(capacity.saturating_sub(self.in_last));
        while left > 0 {
            capacity = capacity.saturating_mul(self.plan.expansion.into());
            let room = max.saturating_sub(self.memory() + added);
            let Ok((bytes, _)) = self.plan.layer_size(index, capacity, room) else { break };
            (added, index, left) = (added + bytes, index + 1, left.saturating_sub(capacity));
        }
        added + copied_by(last, items)
    }

    fn grow(&mut self, max: usize) -> Result<(), BloomError> {
        let room = max.saturating_sub(self.memory());
        let Self { plan, layers, in_last, memory } = self;
        let capacity =
            layers.last().map_or(plan.capacity, |last| last.capacity().saturating_mul(plan.expansion.into()));
        let (bytes, probes) = plan.layer_size(layers.len(), capacity, room)?;
        layers.push(Layer::new(capacity, (bytes, probes)));
        (*in_last, *memory) = (0, *memory + bytes + LAYER_OVERHEAD);
        Ok(())
    }

    pub(super) fn compact_layers(&mut self, at: &mut Within, mover: &mut Mover<'_>) -> Progress {
        if *at == Within::default() {
            mover.vec(&mut self.layers);
        }
        while let Some(layer) = self.layers.get_mut(at.stage) {
            layer.compact(&mut at.index, mover)?;
            (at.stage, at.index) = (at.stage + 1, 0);
        }
        Progress::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected bytes were computed by the crate bloomfilter 3.0.1, which valkey-bloom is built on.
    #[test]
    fn the_bits_are_those_of_valkey_bloom() {
        let seed = std::array::from_fn(|index| b'a' + (index % 26) as u8);
        let mut bloom = Bloom::new(Plan { capacity: 10, seed, ..Plan::default() }, usize::MAX).unwrap();
        for item in ["", "one", "eight..8", "a much longer item than the others"] {
            assert_eq!(bloom.insert(item.as_bytes(), usize::MAX), Ok(true));
        }
        let layer = bloom.layers().first().unwrap();
        assert_eq!(layer.probes(), 7);
        assert_eq!(**layer.blocks().first().unwrap(), [0, 12, 129, 15, 200, 8, 128, 4, 1, 8, 3, 28]);
    }

    #[test]
    fn bytes_are_read_and_written_across_blocks() {
        let mut bloom = Bloom::new(Plan { capacity: 40_000, ..Plan::default() }, usize::MAX).unwrap();
        let len = bloom.room_at(0).unwrap();
        let bytes: Vec<u8> = (0..len).map(|index| (index % 251) as u8).collect();
        bytes.chunks(20_000).enumerate().for_each(|(index, chunk)| bloom.write(index * 20_000, chunk));
        assert_eq!(bloom.read(0, len + 1).unwrap(), bytes);
        assert_eq!(bloom.read(16_000, 17_000).unwrap(), bytes[16_000..33_000]);
        assert_eq!(bloom.read(len, 1), None);
    }

    #[test]
    fn a_filter_that_grows_forgets_nothing_and_keeps_its_error_rate() {
        let mut bloom = Bloom::new(Plan { capacity: 1000, ..Plan::default() }, usize::MAX).unwrap();
        let before = bloom.clone();
        (0..30_000_u32).for_each(|item| _ = bloom.insert(&item.to_le_bytes(), usize::MAX).unwrap());
        assert!((0..30_000_u32).all(|item| bloom.contains(&item.to_le_bytes())));
        // The error rates of all layers add up to twice the rate of the first layer.
        let wrong = (30_000..60_000_u32).filter(|item| bloom.contains(&item.to_le_bytes())).count();
        assert!(wrong < 700 && bloom.layers().len() == 5, "{wrong}");
        assert!(!before.contains(&0_u32.to_le_bytes()), "a copy stays as it was");
    }
}
