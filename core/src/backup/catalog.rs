//! What an archive says about its contents. These types are stored, so later releases must read them.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::id::Epoch;
use crate::key_groups::KeyGroups;
use crate::slot::SlotSet;
use crate::users::Table;

/// The version of the format that is written.
pub const VERSION: u32 = 1;

/// A time is restored from the last moment until then, if that is at most so many milliseconds older. Otherwise it lies in a gap.
pub const GAP_MS: u64 = 10_000;

/// A complete snapshot of a shard in the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Snapshot {
    /// Tells it from all others.
    pub id: String,
    /// The offset of its data in the shard's stream.
    pub offset: u64,
    /// The database that the stream has selected there.
    pub db: usize,
    /// How many databases the node had.
    pub databases: usize,
    /// The first segment that can have the stream from `offset` on.
    pub segment: u64,
    /// The number of its objects.
    pub parts: u32,
    /// The length of the RDB file that they make up.
    pub bytes: u64,
}

/// The part of one shard in a moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Cut {
    /// The index of the shard.
    pub shard: u16,
    /// The timeline of its stream.
    pub timeline: u64,
    /// The snapshot to begin with.
    pub snapshot: Snapshot,
    /// The offset at which to stop.
    pub offset: u64,
    /// The number of keys there, including those that have expired, and those of other slots.
    pub keys: u64,
    /// The slots whose keys count.
    pub slots: SlotSet,
}

/// A state that all shards had at the same instant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Moment {
    /// When, in milliseconds since 1970.
    pub time_ms: u64,
    /// The key groups.
    pub groups: KeyGroups,
    /// Whether any field of a hash expires.
    pub has_expiring_fields: bool,
    /// The shards that have slots.
    pub cuts: Vec<Cut>,
}

impl Moment {
    /// The first segment that it needs.
    #[must_use]
    pub fn first_segment(&self) -> u64 {
        self.cuts.iter().map(|cut| cut.snapshot.segment).min().unwrap_or(0)
    }
}

/// Bytes of a shard's stream in a segment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chunk {
    /// The index of the shard.
    pub shard: u16,
    /// Counts up at each gap in the shard's stream. Offsets of different timelines have nothing to do with each other.
    pub timeline: u64,
    /// The offset of the first byte.
    pub offset: u64,
    /// The number of bytes.
    pub length: u64,
}

/// How far a shard's stream is archived.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The present timeline.
    pub timeline: u64,
    /// The epoch of the master that was read last.
    pub epoch: Epoch,
    /// The id of its history.
    pub replid: String,
    /// The offset after the last byte.
    pub offset: u64,
    /// The snapshots of this timeline that later moments can begin with, the oldest first.
    pub snapshots: Vec<Snapshot>,
}

/// The last moment of an archive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Latest {
    /// Its time.
    pub time_ms: u64,
    /// The segment that has it.
    pub segment: u64,
}

/// The description of a segment. The bytes of its chunks follow it, in their order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Index {
    /// The number of the segment.
    pub number: u64,
    /// Its chunks.
    pub chunks: Vec<Chunk>,
    /// Moments that need nothing beyond this segment, the oldest first.
    pub moments: Vec<Moment>,
    /// A time, and the users from then on. Present if they have changed, and in the first segment of each snapshot.
    pub users: Option<(u64, Table)>,
    /// The last moment in this or an earlier segment.
    pub latest: Option<Latest>,
    /// The last gaps: the times of two moments without any in between.
    pub gaps: Vec<(u64, u64)>,
    /// Where to go on after this segment, by shard.
    pub positions: BTreeMap<u16, Position>,
}

/// The record of a backup: a moment for which all shards got new snapshots. It is written last, and only once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// The [`VERSION`] of the format.
    pub version: u32,
    /// The name of the backup.
    pub name: String,
    /// The time of its moment, in milliseconds since 1970.
    pub time_ms: u64,
    /// The first segment that it needs.
    pub first_segment: u64,
    /// The segment that has its moment.
    pub last_segment: u64,
    /// The number of shards.
    pub shards: usize,
    /// The number of keys, including those of slots that were moving.
    pub keys: u64,
    /// The size of its snapshots before compression.
    pub bytes: u64,
}

impl Manifest {
    /// The manifest of a backup whose moment is in this segment.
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

/// Follows the stream of a cut through the segments, from the first one of its snapshot on.
#[derive(Clone, Debug)]
pub struct Replay {
    shard: u16,
    timeline: u64,
    first_segment: u64,
    missing: Range<u64>,
}

impl Replay {
    /// Begins at the snapshot of a cut.
    #[must_use]
    pub fn new(cut: &Cut) -> Self {
        let missing = cut.snapshot.offset..cut.offset;
        Self { shard: cut.shard, timeline: cut.timeline, first_segment: cut.snapshot.segment, missing }
    }

    /// Takes the bytes of a chunk that are to be applied next. Returns their place within the chunk, if it has any.
    pub fn take(&mut self, segment: u64, chunk: &Chunk) -> Option<Range<u64>> {
        let is_own =
            (chunk.shard, chunk.timeline) == (self.shard, self.timeline) && segment >= self.first_segment;
        let from = self.missing.start.checked_sub(chunk.offset).filter(|_| is_own)?;
        let to = self.missing.end.saturating_sub(chunk.offset).min(chunk.length);
        self.missing.start += to.checked_sub(from)?;
        Some(from..to)
    }

    /// The offsets that no chunk has had so far.
    #[must_use]
    pub fn missing(&self) -> Range<u64> {
        self.missing.clone()
    }
}

/// How many of the first `backups` retention deletes. They are in the order of their segments. With a stream, the oldest time that is
/// promised needs the last backup before it. The newest backup always stays.
///
/// A backup from the future was made by a wrong clock. It goes with the next one that expires.
#[must_use]
pub fn expired(backups: &[Manifest], now_ms: u64, retention_ms: u64, has_stream: bool) -> usize {
    let cutoff_ms = now_ms.saturating_sub(retention_ms);
    let is_recent = |backup: &Manifest| backup.time_ms > cutoff_ms && backup.time_ms <= now_ms;
    let before = backups.split(is_recent).next().unwrap_or_default();
    let old = before.iter().rposition(|backup| backup.time_ms <= cutoff_ms).map_or(0, |last| last + 1);
    old.saturating_sub(usize::from(has_stream)).min(backups.len().saturating_sub(1))
}

/// The first segment that these backups and all later moments need. Earlier segments can be deleted, and so can their snapshots.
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
