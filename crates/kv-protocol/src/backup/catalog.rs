//! Archive metadata. These types are persisted, so future releases must be able to read them.

use std::collections::BTreeMap;
use std::ops::Range;

use kv_types::id::Epoch;
use kv_types::key_groups::KeyGroups;
use kv_types::slot::SlotSet;
use serde::{Deserialize, Serialize};

use crate::users::Table;

/// The current format version.
pub const VERSION: u32 = 1;

/// A requested time is restored from the preceding recovery point if that is at most this many milliseconds
/// older. Otherwise the time falls in a gap.
pub const GAP_MS: u64 = 10_000;

/// A complete snapshot of a shard in the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Snapshot {
    /// Unique ID.
    pub id: String,
    /// The snapshot's offset in the shard's replication stream.
    pub offset: u64,
    /// The database selected in the stream at that offset.
    pub db: usize,
    /// How many databases the node had.
    pub databases: usize,
    /// The first segment that may contain the stream from `offset` onwards.
    pub segment: u64,
    /// Number of objects that the snapshot is split into.
    pub parts: u32,
    /// Total size of the RDB file.
    pub bytes: u64,
}

/// One shard's part of a recovery point.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Cut {
    /// The index of the shard.
    pub shard: u16,
    /// The timeline of the shard's replication stream.
    pub timeline: u64,
    /// The base snapshot.
    pub snapshot: Snapshot,
    /// The replication offset at which replay stops.
    pub offset: u64,
    /// Number of keys at that offset, including expired keys and keys in slots that the shard did not own.
    pub keys: u64,
    /// The slots to restore from this shard.
    pub slots: SlotSet,
}

/// A recovery point: the state of all shards at a single instant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Moment {
    /// Unix time in milliseconds.
    pub time_ms: u64,
    /// The key groups.
    pub groups: KeyGroups,
    /// Whether any hash field has a TTL.
    pub has_expiring_fields: bool,
    /// The snapshot and end offset of each shard that owns slots.
    pub cuts: Vec<Cut>,
}

impl Moment {
    /// The first segment needed to restore this recovery point.
    #[must_use]
    pub fn first_segment(&self) -> u64 {
        self.cuts.iter().map(|cut| cut.snapshot.segment).min().unwrap_or(0)
    }
}

/// A contiguous range of a shard's stream within a segment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk {
    /// The index of the shard.
    pub shard: u16,
    /// Increases at every gap in the shard's stream. Offsets on different timelines are not comparable.
    pub timeline: u64,
    /// The offset of the first byte.
    pub offset: u64,
    /// The number of bytes.
    pub length: u64,
}

/// How far a shard's stream is archived.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The current timeline.
    pub timeline: u64,
    /// The epoch of the master that was read last.
    pub epoch: Epoch,
    /// That master's replication ID.
    pub replid: String,
    /// The offset after the last byte.
    pub offset: u64,
    /// The snapshots on this timeline that future recovery points can be based on, oldest first.
    pub snapshots: Vec<Snapshot>,
}

/// The latest recovery point in an archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Latest {
    /// The recovery point, as Unix time in milliseconds.
    pub time_ms: u64,
    /// The segment that contains the recovery point.
    pub segment: u64,
}

/// A segment's header. The chunk data follows it, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Index {
    /// The number of the segment.
    pub number: u64,
    /// The stream chunks in the segment.
    pub chunks: Vec<Chunk>,
    /// The recovery points that this segment completes, oldest first.
    pub moments: Vec<Moment>,
    /// The ACL users and the time from which they apply. Present when they have changed, and in the first
    /// segment of each snapshot.
    pub users: Option<(u64, Table)>,
    /// The latest recovery point in this or an earlier segment.
    pub latest: Option<Latest>,
    /// The most recent gaps, each given by the times of the recovery points on either side.
    pub gaps: Vec<(u64, u64)>,
    /// Where to resume each shard's stream after this segment.
    pub positions: BTreeMap<u16, Position>,
}

/// Describes a backup, which is a recovery point with fresh snapshots of all shards. The manifest is written
/// last and never modified.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// The [`VERSION`] of the format.
    pub version: u32,
    /// The name of the backup.
    pub name: String,
    /// The recovery point, as Unix time in milliseconds.
    pub time_ms: u64,
    /// The first segment needed to restore the backup.
    pub first_segment: u64,
    /// The segment that contains the recovery point.
    pub last_segment: u64,
    /// The number of shards.
    pub shards: usize,
    /// Number of keys, including those in slots that were being migrated.
    pub keys: u64,
    /// Total size of the backup's snapshots before compression.
    pub bytes: u64,
}

impl Manifest {
    /// Creates the manifest of a backup whose recovery point is in `segment`.
    #[must_use]
    pub fn new(name: String, moment: &Moment, segment: u64) -> Self {
        Self {
            version: VERSION,
            name,
            time_ms: moment.time_ms,
            first_segment: moment.first_segment(),
            last_segment: segment,
            shards: moment.cuts.len(),
            keys: moment.cuts.iter().map(|cut| cut.keys).sum(),
            bytes: moment.cuts.iter().map(|cut| cut.snapshot.bytes).sum(),
        }
    }
}

/// Selects the stream data needed to restore a shard from successive segments, starting with the segment of the
/// shard's snapshot.
#[derive(Clone, Debug)]
pub struct Replay {
    shard: u16,
    timeline: u64,
    first_segment: u64,
    missing: Range<u64>,
}

impl Replay {
    /// Starts replay at the base snapshot of `cut`.
    #[must_use]
    pub fn new(cut: &Cut) -> Self {
        let missing = cut.snapshot.offset..cut.offset;
        Self { shard: cut.shard, timeline: cut.timeline, first_segment: cut.snapshot.segment, missing }
    }

    /// Returns the range of `chunk` to apply next, if any, and advances past it.
    pub fn take(&mut self, segment: u64, chunk: &Chunk) -> Option<Range<u64>> {
        let is_own =
            (chunk.shard, chunk.timeline) == (self.shard, self.timeline) && segment >= self.first_segment;
        let from = self.missing.start.checked_sub(chunk.offset).filter(|_| is_own)?;
        let to = self.missing.end.saturating_sub(chunk.offset).min(chunk.length);
        self.missing.start += to.checked_sub(from)?;
        Some(from..to)
    }

    /// The range of offsets not yet covered by any chunk.
    #[must_use]
    pub fn missing(&self) -> Range<u64> {
        self.missing.clone()
    }
}

/// Returns how many of the oldest `backups` have expired. They must be in segment order. With stream
/// archiving, the last backup before the retention period is kept, since the start of the period depends on
/// it. The newest backup is always kept.
///
/// A backup dated in the future comes from an incorrect clock. It is deleted along with the next backup that
/// expires.
#[must_use]
pub fn expired(backups: &[Manifest], now_ms: u64, retention_ms: u64, has_stream: bool) -> usize {
    let cutoff_ms = now_ms.saturating_sub(retention_ms);
    let is_recent = |backup: &Manifest| backup.time_ms > cutoff_ms && backup.time_ms <= now_ms;
    let before = backups.split(is_recent).next().unwrap_or_default();
    let old = before.iter().rposition(|backup| backup.time_ms <= cutoff_ms).map_or(0, |last| last + 1);
    old.saturating_sub(usize::from(has_stream)).min(backups.len().saturating_sub(1))
}

/// The first segment needed by these backups and all later recovery points. Earlier segments and their
/// snapshots can be deleted.
#[must_use]
pub fn first_needed(backups: &[Manifest]) -> u64 {
    backups.iter().map(|backup| backup.first_segment).min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_keeps_the_promised_span_and_the_newest_backup() {
        let at = |times: &[u64]| -> Vec<_> {
            times.iter().map(|&time_ms| Manifest { time_ms, ..Manifest::default() }).collect()
        };
        for (times, cutoff, with_stream, without) in [
            (&[][..], 50, 0, 0),
            (&[10], 50, 0, 0),
            (&[10, 20, 30], 5, 0, 0),
            (&[10, 20, 30], 25, 1, 2),
            (&[10, 20, 30], 50, 2, 2),
            (&[10, 900, 20, 30], 25, 2, 3),
            (&[10, 900, 30], 25, 0, 1),
            (&[10, 30, 1], 25, 0, 1),
        ] {
            let found = [true, false].map(|has_stream| expired(&at(times), 100, 100 - cutoff, has_stream));
            assert_eq!(found, [with_stream, without], "{times:?} {cutoff}");
        }
    }
}
