//! The counters from which the autoscaler derives a node's load.

use kv_types::slot::Slot;
use serde::{Deserialize, Serialize};

/// A node's reply to `KV LOAD`. The counters start at zero with the process and at `CONFIG RESETSTAT`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Sample {
    pub uptime_ms: u64,
    /// Time that the data thread has been busy, in microseconds.
    pub busy_us: u64,
    /// Clients' commands, plus the changes to the data, which include replicated ones.
    pub operations: u64,
    /// Keys that clients have read or tried to read.
    pub lookups: u64,
    /// Whether the eviction policy applies to nearly all keys of the node.
    pub is_cache: bool,
    /// Estimated additional hits with twice `maxmemory`, or half of those with four times if that is more.
    pub gained_hits: u64,
    /// Estimated hits lost with half of `maxmemory`. `None` if the eviction policy allows no estimate.
    pub lost_hits: Option<u64>,
    /// The slot with the most commands, and its percentage of the commands on keys.
    pub hottest_slot: (Slot, u8),
    /// Whether a client that is neither a proxy nor known to be cluster-aware has recently accessed keys.
    pub has_plain_clients: bool,
    /// Size of the AOF and of the files with tiered values.
    pub file_bytes: u64,
    /// Size of the data in memory, which approximates the size of the next AOF base.
    pub base_bytes: u64,
    /// Total and available bytes of the file system that holds the data directory.
    pub file_system: Option<(u64, u64)>,
}
