//! Configuration directives that affect specific data commands.

use super::{ExpiryMode, Keyspace};
use crate::types::bloom::Plan;

/// The configuration settings that a keyspace keeps for its commands.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Tuning {
    /// `import-mode`: another server controls expiry, so expiry times in the past are stored as they are.
    pub imports: bool,
    /// `hll-sparse-max-bytes`: a longer HyperLogLog becomes dense.
    pub sparse_bytes: usize,
    /// Defaults for the Bloom filter parameters that a command does not specify.
    pub bloom: Plan,
    /// `bf.bloom-use-random-seed`: each filter gets a random seed instead of the seed in `bloom`.
    pub random_seeds: bool,
    /// `bf.bloom-memory-usage-limit`: the maximum size of a filter, in bytes.
    pub bloom_bytes: usize,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            imports: false,
            sparse_bytes: 3000,
            bloom: Plan::default(),
            random_seeds: true,
            bloom_bytes: 128 << 20,
        }
    }
}

impl Keyspace {
    /// The current configuration settings for data commands.
    #[inline]
    #[must_use]
    pub fn tuning(&self) -> &Tuning {
        &self.tuning
    }

    /// Sets the configuration for subsequent commands.
    pub fn tune(&mut self, tuning: Tuning) {
        self.tuning = tuning;
    }

    /// Whether setting this expiry time (0 for none) removes a key or field immediately. If not, even a past
    /// time is stored, because the master, the file or the import source will supply the removal.
    #[inline]
    #[must_use]
    pub fn is_past(&self, time: u64, now: u64) -> bool {
        time <= now && time != 0 && self.expiry != ExpiryMode::Ignore && !self.tuning.imports
    }
}
