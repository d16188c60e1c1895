//! The protocol for reading a shard's replication stream without being a replica. It is pull-based, so a slow
//! reader delays nothing.
//!
//! | request | reply |
//! |---|---|
//! | `KV STREAM MAP uid` | the [`ClusterMap`](crate::shard::ClusterMap) |
//! | `KV STREAM READ uid shard replid offset kept` | a [`Head`], and confirmed bytes starting at `offset`. The master retains the stream from `kept` for a while |
//! | `KV STREAM MARK uid shard id milliseconds` | a [`Mark`]. The master pauses writes until `RELEASE` or the timeout |
//! | `KV STREAM RELEASE uid shard id` | 1 if the data is unchanged since the mark `id`, otherwise 0 |
//! | `KV STREAM SNAPSHOT uid shard` | a [`SnapshotStart`] |
//! | `KV STREAM NEXT uid shard id` | a flag (1 for the last piece, otherwise 0), and the next piece of the snapshot |
//! | `KV STREAM CANCEL uid shard id` | `OK`. The node abandons the snapshot |
//!
//! Any node with the shard's data can serve snapshots. The other requests need a master that holds its lease.

use kv_types::key_groups::KeyGroups;
use kv_types::slot::SlotSet;
pub use kv_types::stream::Head;
use serde::{Deserialize, Serialize};

/// Maximum time for which a mark pauses writes, in milliseconds.
pub const LONGEST_HOLD_MS: u64 = 1000;

/// The master stops waiting for a replica that has been unresponsive for this many milliseconds, except under
/// `Quorum`.
pub const ABSENT_MS: u64 = 10_000;

/// Returns the offset that a majority of `members` has reached in a stream that ends at `end`. `acked` holds
/// the offsets of the master's responsive replicas. If there are too few for a majority, the lowest is used.
///
/// If there are none, the master's own offset counts once it has been alone for [`ABSENT_MS`]. It still holds
/// its lease, so it has not been replaced.
#[must_use]
pub fn confirmed(members: usize, end: u64, mut acked: Vec<u64>, alone_ms: u64) -> u64 {
    acked.sort_unstable_by(|a, b| b.cmp(a));
    acked.truncate(members / 2);
    match acked.last() {
        Some(offset) => end.min(*offset),
        None if members < 2 || alone_ms >= ABSENT_MS => end,
        None => 0,
    }
}

/// The state of a shard during the write pause that defines a recovery point.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Mark {
    /// The master's replication ID.
    pub replid: String,
    /// The master's replication offset.
    pub offset: u64,
    /// The offset after the last command that modified data.
    pub data_offset: u64,
    /// The slots of the shard.
    pub slots: SlotSet,
    /// Number of keys, including expired keys and keys in slots that the shard does not own.
    pub keys: u64,
    /// Whether any hash field has a TTL.
    pub has_expiring_fields: bool,
    /// The key groups.
    pub groups: KeyGroups,
    /// Digest of the user table.
    pub users_digest: String,
}

/// Whether the marks cover every slot exactly once and agree on the key groups. False while slots are being
/// handed over between shards.
#[must_use]
pub fn is_whole(marks: &[(u16, Mark)]) -> bool {
    let marks = || marks.iter().map(|(_, mark)| mark);
    let all = marks().fold(SlotSet::default(), |all, mark| all.union(&mark.slots));
    let count: usize = marks().map(|mark| mark.slots.len()).sum();
    let has_same_groups = marks().zip(marks().skip(1)).all(|(one, next)| one.groups == next.groups);
    all == SlotSet::all() && count == all.len() && has_same_groups
}

/// A snapshot that a node has begun.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotStart {
    /// Unique ID, used to request the snapshot's data.
    pub id: String,
    /// The snapshot's replication ID.
    pub replid: String,
    /// The snapshot's replication offset.
    pub offset: u64,
    /// The database selected in the stream at that offset.
    pub db: usize,
    /// How many databases the node has.
    pub databases: usize,
    /// Memory used by the data, in bytes.
    pub memory: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_confirms_and_a_master_alone_only_after_a_while() {
        for (members, acked, alone_ms, expected) in [
            (1, vec![], 0, 100),
            (2, vec![70], 0, 70),
            (3, vec![40, 70], 0, 70),
            (5, vec![40, 90, 70, 10], 0, 70),
            (5, vec![90], 0, 90),
            (3, vec![], ABSENT_MS - 1, 0),
            (3, vec![], ABSENT_MS, 100),
        ] {
            assert_eq!(confirmed(members, 100, acked.clone(), alone_ms), expected, "{members} {acked:?}");
        }
    }
}
