//! The protocol by which a program reads the stream of a shard without being a replica. The reader asks, so a slow one delays nothing.
//!
//! | request | answer |
//! |---|---|
//! | `KV STREAM MAP uid` | the [`ClusterMap`](crate::shard::ClusterMap) |
//! | `KV STREAM READ uid shard replid offset kept` | a [`Head`], and confirmed bytes from `offset` on. The master keeps the stream from `kept` on for a while |
//! | `KV STREAM MARK uid shard id milliseconds` | a [`Mark`]. The master holds writes until the release, but no longer than this |
//! | `KV STREAM RELEASE uid shard id` | 1 if the data is still as at the mark with this id, and otherwise 0 |
//! | `KV STREAM SNAPSHOT uid shard` | a [`SnapshotStart`] |
//! | `KV STREAM NEXT uid shard id` | 1 after the last bytes of this snapshot and otherwise 0, and its next bytes |
//! | `KV STREAM CANCEL uid shard id` | `OK`. The node gives this snapshot up |
//!
//! Any node with the shard's data makes snapshots. Only a master with its lease answers the other requests.

use serde::{Deserialize, Serialize};

use crate::id::Epoch;
use crate::key_groups::KeyGroups;
use crate::slot::SlotSet;

/// The longest time for which a mark holds writes, in milliseconds.
pub const LONGEST_HOLD_MS: u64 = 1000;

/// A replica that has been silent for so many milliseconds is not waited for, except under `Quorum`.
pub const ABSENT_MS: u64 = 10_000;

/// The state of a master's stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Head {
    /// The epoch under which the master leads.
    pub epoch: Epoch,
    /// The id of its history.
    pub replid: String,
    /// The history that this one continues, and the offset up to which both are equal.
    pub previous: Option<(String, u64)>,
    /// The first offset that it still has.
    pub start: u64,
    /// The length of the stream.
    pub end: u64,
    /// The offset up to which a failover keeps the stream.
    pub confirmed: u64,
}

impl Head {
    /// Whether a reader that has the history `replid` up to `offset` can go on here without a gap.
    #[must_use]
    pub fn continues(&self, replid: &str, offset: u64) -> bool {
        let shared = match &self.previous {
            _ if self.replid == replid => self.end,
            Some((previous, switch)) if previous == replid => *switch,
            _ => return false,
        };
        (self.start..=shared).contains(&offset)
    }
}

/// The offset up to which a majority of `members` has a stream that ends at `end`. `acked` are the offsets of the replicas that the master
/// feeds, and that are not absent. If these are too few, all of them must have it.
///
/// Without any, the master's word counts once it has been alone for [`ABSENT_MS`]. It still has its lease, so it was not replaced.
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

/// The state of a shard at a mark.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Mark {
    /// The id of the master's history.
    pub replid: String,
    /// The length of its stream.
    pub offset: u64,
    /// The offset after the last change of data.
    pub data_offset: u64,
    /// The slots of the shard.
    pub slots: SlotSet,
    /// The number of keys, including those that have expired, and those of other slots.
    pub keys: u64,
    /// Whether any field of a hash expires.
    pub has_expiring_fields: bool,
    /// The key groups.
    pub groups: KeyGroups,
    /// The digest of the table of users.
    pub users_digest: String,
}

/// Whether these marks have each slot once, by the same key groups. They do not while slots are between two shards.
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
    /// The id by which its bytes are asked for. No other snapshot has it.
    pub id: String,
    /// The history of its data.
    pub replid: String,
    /// The offset of its data.
    pub offset: u64,
    /// The database that the stream has selected there.
    pub db: usize,
    /// How many databases the node has.
    pub databases: usize,
    /// How many bytes the data take in memory.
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
