//! Benchmark workload sizes.

use std::time::Duration;

/// The size of the benchmark workload.
#[derive(Clone, Copy, Debug)]
pub struct Scale {
    /// Requests in a throughput run without pipelining. Pipelined runs send [`Scale::PIPELINED`] times as
    /// many. Alternating runs use a fraction of this.
    pub requests: usize,
    /// Number of distinct keys or collection elements in the throughput and latency tests.
    pub served_keys: usize,
    /// Number of keys in the memory test.
    pub keys: usize,
    /// Number of small collections in the memory test.
    pub collections: usize,
    /// Number of elements in a large collection.
    pub elements: usize,
    /// Number of keys with 64-byte values in the snapshot tests.
    pub snapshot_keys: usize,
    /// Number of keys with 1000-byte values in the migration and snapshot tests.
    pub moved_keys: usize,
    /// Duration of the baseline measurement before a snapshot.
    pub before_snapshot: Duration,
    /// How long latency is measured.
    pub latency: Duration,
    /// Idle connections.
    pub idle: usize,
}

impl Scale {
    /// Request multiplier for pipelined runs, so that they take about as long as unpipelined ones.
    pub const PIPELINED: usize = 15;

    /// The workload for published results.
    pub const FULL: Self = Self {
        requests: 200_000,
        served_keys: 100_000,
        keys: 2_000_000,
        collections: 20_000,
        elements: 1_000_000,
        snapshot_keys: 9_000_000,
        moved_keys: 1_000_000,
        before_snapshot: Duration::from_secs(2),
        latency: Duration::from_secs(10),
        idle: 10_000,
    };

    /// A smaller workload that covers all rows in a few minutes. The snapshot is smaller, but key and element
    /// counts are unchanged because they determine the hash table load factor.
    pub const QUICK: Self = Self {
        requests: 50_000,
        collections: 10_000,
        snapshot_keys: 2_000_000,
        moved_keys: 200_000,
        latency: Duration::from_secs(3),
        ..Self::FULL
    };
}
