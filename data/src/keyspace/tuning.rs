//! The directives that only some commands on data depend on.

use super::value::bloom::Plan;
use super::{ExpiryMode, Keyspace};

/// The directives that a keyspace keeps for its commands.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Tuning {
    /// `import-mode`: another server decides when keys are gone, so times in the past are stored.
    pub imports: bool,
    /// `hll-sparse-max-bytes`: a longer HyperLogLog becomes dense.
    pub sparse_bytes: usize,
    /// The properties of a Bloom filter that its command does not name.
    pub bloom: Plan,
    /// `bf.bloom-use-random-seed`: each filter gets a seed of its own in place of that of `bloom`.
    pub random_seeds: bool,
    /// `bf.bloom-memory-usage-limit`: the most bytes of a filter.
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
    /// The present directives.
    #[inline]
    #[must_use]
    pub fn tuning(&self) -> &Tuning {
        &self.tuning
    }

    /// Sets the directives for the next commands.
    pub fn tune(&mut self, tuning: Tuning) {
        self.tuning = tuning;
    }

    /// Whether a key or a field that gets this time (0: never) is removed at once. Otherwise the time is stored, even
    /// if it is over: the master, the file or the source of an import has the removal.
    #[inline]
    #[must_use]
    pub fn is_past(&self, time: u64, now: u64) -> bool {
        time <= now && time != 0 && self.expiry != ExpiryMode::Ignore && !self.tuning.imports
    }
}
