//! Builds segments from streams, marks and snapshots. A segment lists a recovery point only if the archive
//! contains everything needed to restore it.
//!
//! A mark or snapshot may refer to the tail of a stream, which a failover could discard. Each is therefore
//! held back until the stream is confirmed up to its offset in the same replication history.

use std::collections::{BTreeMap, VecDeque};

use super::catalog::{Chunk, Cut, GAP_MS, Index, Latest, Moment, Position, Snapshot};
use super::stream::{Head, Mark, SnapshotStart, is_whole};
use crate::users::Table;

/// Maximum number of recovery points waiting for snapshots or confirmation. The same limit applies to those
/// waiting for upload.
const MAX_WAITING: usize = 3600;

/// Maximum number of gaps listed in a segment index.
const GAPS: usize = 32;

/// Maximum number of previous replication IDs remembered per shard.
const HISTORIES: usize = 16;

/// The stream of one shard since its last gap.
#[derive(Debug)]
struct Track {
    position: Position,
    /// Whether a master has confirmed the position. A timeline begins at the end of the stream, which a failover may still discard.
    is_confirmed: bool,
    /// Previous replication IDs, each with the offset up to which it is valid.
    earlier: VecDeque<(String, u64)>,
    /// Stream data up to `position` that is not yet in a segment.
    bytes: Vec<u8>,
    /// The offset up to which the store has the stream.
    stored: u64,
    /// A complete snapshot whose offset is not confirmed yet, and its replication ID.
    unconfirmed: Option<(String, Snapshot)>,
}

impl Track {
    fn new(position: Position) -> Self {
        let stored = position.offset;
        Self {
            position,
            is_confirmed: false,
            earlier: VecDeque::new(),
            bytes: Vec::new(),
            stored,
            unconfirmed: None,
        }
    }

    fn unsealed(&self) -> u64 {
        self.position.offset - self.bytes.len() as u64
    }

    /// Whether the archived stream includes `offset` of the history `replid`. `None` if not yet known.
    fn passes(&self, replid: &str, offset: u64) -> Option<bool> {
        let is_shared = replid == self.position.replid
            || self.earlier.iter().any(|(earlier, left)| earlier == replid && offset <= *left);
        (!is_shared || (self.is_confirmed && offset <= self.position.offset)).then_some(is_shared)
    }

    fn confirm_snapshot(&mut self) {
        let Some((replid, snapshot)) = &self.unconfirmed else { return };
        let Some(passes) = self.passes(replid, snapshot.offset) else { return };
        self.position
            .snapshots
            .extend(self.unconfirmed.take().filter(|_| passes).map(|(_, snapshot)| snapshot));
    }

    fn seal(&mut self, shard: u16) -> Option<(Chunk, Vec<u8>)> {
        let (timeline, offset, length) = (self.position.timeline, self.unsealed(), self.bytes.len() as u64);
        (length > 0).then(|| (Chunk { shard, timeline, offset, length }, std::mem::take(&mut self.bytes)))
    }
}

/// A pending recovery point whose cuts have no snapshots yet, with each cut's replication ID.
#[derive(Debug)]
struct Waiting {
    moment: Moment,
    replids: Vec<String>,
}

/// A snapshot that is being stored.
#[derive(Clone, Debug)]
pub struct Begun {
    /// The snapshot's metadata. The caller updates `parts` and `bytes`.
    pub snapshot: Snapshot,
    shard: u16,
    timeline: u64,
    replid: String,
}

/// Buffers the data read from a cluster and assembles it into segments.
#[derive(Debug, Default)]
pub struct Recorder {
    /// Index of the segment being built.
    index: Index,
    /// The chunk data of the segment being built.
    bytes: Vec<Vec<u8>>,
    tracks: BTreeMap<u16, Track>,
    timelines: u64,
    waiting: VecDeque<Waiting>,
    /// The time of the last mark.
    marked_ms: u64,
    /// The time of the last change to the ACL users, and the current users.
    users: Option<(u64, Table)>,
    /// Every shard needs a snapshot that started in this segment or later.
    renewal: u64,
    /// Snapshots of earlier segments may be deleted.
    usable_from: u64,
}

impl Recorder {
    /// Creates a recorder that resumes after the segment `last`.
    #[must_use]
    pub fn after(last: Index) -> Self {
        let Index { number, latest, gaps, positions, .. } = last;
        Self {
            index: Index { number: number.saturating_add(1), latest, gaps, ..Index::default() },
            timelines: positions.values().map(|position| position.timeline).max().unwrap_or(0),
            tracks: positions.into_iter().map(|(shard, position)| (shard, Track::new(position))).collect(),
            marked_ms: latest.map_or(0, |latest| latest.time_ms),
            ..Self::default()
        }
    }

    /// The arguments for the next read from a shard's master: the replication ID, the offset, and the first
    /// offset not yet in the store.
    #[must_use]
    pub fn position(&self, shard: u16) -> Option<(&str, u64, u64)> {
        self.tracks
            .get(&shard)
            .map(|track| (track.position.replid.as_str(), track.position.offset, track.stored))
    }

    /// The shards whose streams are being archived.
    pub fn shards(&self) -> impl Iterator<Item = u16> {
        self.tracks.keys().copied()
    }

    /// Processes a master's reply to a read at [`Recorder::position`]. Returns true if the stream has a gap,
    /// in which case the shard needs a new snapshot.
    pub fn read(&mut self, shard: u16, head: Head, bytes: &[u8]) -> bool {
        let goes_on = |track: &&mut Track| head.continues(&track.position.replid, track.position.offset);
        let Some(track) = self.tracks.get_mut(&shard).filter(goes_on) else {
            let had_track = self.forget(shard);
            self.timelines += 1;
            let Head { epoch, replid, end: offset, .. } = head;
            let position =
                Position { timeline: self.timelines, epoch, replid, offset, snapshots: Vec::new() };
            self.tracks.insert(shard, Track::new(position));
            return had_track;
        };
        if head.replid != track.position.replid {
            track.earlier.truncate(HISTORIES - 1);
            if let Some((previous, switch)) = head.previous {
                // A second failover can discard data that survived the first failover.
                track.earlier.iter_mut().for_each(|(_, left)| *left = switch.min(*left));
                track.earlier.push_front((previous, switch));
            }
            track.position.replid = head.replid;
        }
        track.position.epoch = head.epoch;
        track.position.offset += bytes.len() as u64;
        track.is_confirmed |= track.position.offset <= head.confirmed;
        track.bytes.extend_from_slice(bytes);
        track.confirm_snapshot();
        self.complete_moments();
        false
    }

    /// Stops archiving a shard's stream. Returns whether the stream was being archived.
    pub fn forget(&mut self, shard: u16) -> bool {
        let Some(mut track) = self.tracks.remove(&shard) else { return false };
        if let Some((chunk, bytes)) = track.seal(shard) {
            self.index.chunks.push(chunk);
            self.bytes.push(bytes);
        }
        self.complete_moments();
        true
    }

    /// Records marks taken at the same instant. Returns whether they can become a recovery point: they must
    /// cover all slots, match the tracked replication IDs, and be later than the previous marks.
    pub fn mark(&mut self, time_ms: u64, marks: &[(u16, Mark)]) -> bool {
        let is_fit = time_ms > self.marked_ms && is_whole(marks) && self.index.moments.len() < MAX_WAITING;
        let Some(waiting) = self.waiting_for(time_ms, marks).filter(|_| is_fit) else {
            return false;
        };
        self.marked_ms = time_ms;
        if self.waiting.len() == MAX_WAITING {
            self.waiting.pop_front();
        }
        self.waiting.push_back(waiting);
        self.complete_moments();
        true
    }

    fn waiting_for(&self, time_ms: u64, marks: &[(u16, Mark)]) -> Option<Waiting> {
        let (mut moment, mut replids) = (Moment { time_ms, ..Moment::default() }, Vec::new());
        for (shard, mark) in marks.iter().filter(|(_, mark)| !mark.slots.is_empty()) {
            let track = self.tracks.get(shard).filter(|track| track.position.replid == mark.replid)?;
            let (timeline, snapshot) = (track.position.timeline, Snapshot::default());
            moment.cuts.push(Cut {
                shard: *shard,
                timeline,
                snapshot,
                offset: mark.offset,
                keys: mark.keys,
                slots: mark.slots.clone(),
            });
            moment.groups.clone_from(&mark.groups);
            moment.has_expiring_fields |= mark.has_expiring_fields;
            replids.push(mark.replid.clone());
        }
        Some(Waiting { moment, replids })
    }

    /// The time of the last accepted marks.
    #[must_use]
    pub fn marked_ms(&self) -> u64 {
        self.marked_ms
    }

    /// Handles the clock being set back. Later recovery points get new snapshots, so that timestamps always
    /// increase between two backups.
    pub fn set_clock_back(&mut self) {
        self.waiting.clear();
        self.marked_ms = 0;
        for track in self.tracks.values_mut() {
            track.position.snapshots.clear();
        }
    }

    /// Records the cluster's ACL users as of `time_ms`.
    pub fn set_users(&mut self, time_ms: u64, users: Table) {
        self.users = Some((time_ms, users));
        self.index.users.clone_from(&self.users);
    }

    /// Requests new snapshots of all shards. A recovery point completes the backup if its
    /// [`Moment::first_segment`] is at least the returned number.
    pub fn renew_snapshots(&mut self) -> u64 {
        self.renewal = self.index.number;
        self.renewal
    }

    /// Whether the shard needs a new snapshot. Does not account for uploads in progress.
    #[must_use]
    pub fn needs_snapshot(&self, shard: u16) -> bool {
        self.tracks.get(&shard).is_some_and(|track| {
            let newest = track.position.snapshots.last();
            track.unconfirmed.is_none() && newest.is_none_or(|newest| newest.segment < self.renewal)
        })
    }

    /// Registers a snapshot that a node has started. Returns `None` if the recorded stream cannot continue
    /// from it, for example because the replica lags.
    pub fn begin_snapshot(&mut self, shard: u16, start: SnapshotStart) -> Option<Begun> {
        let SnapshotStart { id, replid, offset, db, databases, .. } = start;
        let track = self.tracks.get(&shard)?;
        (replid == track.position.replid && offset >= track.unsealed()).then(|| {
            self.index.users.clone_from(&self.users);
            let snapshot =
                Snapshot { id, offset, db, databases, segment: self.index.number, parts: 0, bytes: 0 };
            Begun { snapshot, shard, timeline: track.position.timeline, replid }
        })
    }

    /// Records that all parts of a snapshot have been uploaded.
    pub fn end_snapshot(&mut self, begun: Begun) {
        let Begun { snapshot, shard, timeline, replid } = begun;
        if snapshot.segment < self.usable_from {
            return;
        }
        if let Some(track) = self.tracks.get_mut(&shard).filter(|track| track.position.timeline == timeline) {
            track.unconfirmed = Some((replid, snapshot));
            track.confirm_snapshot();
            self.complete_moments();
        }
    }

    /// Moves complete recovery points into the next segment, and drops those that can never be completed.
    fn complete_moments(&mut self) {
        while let Some(waiting) = self.waiting.front() {
            let cuts = waiting.moment.cuts.iter().zip(&waiting.replids);
            let found: Vec<_> = cuts.map(|(cut, replid)| self.snapshot_for(cut, replid)).collect();
            let is_lost = found.contains(&Some(None));
            if !is_lost && found.contains(&None) {
                return;
            }
            let Some(Waiting { mut moment, .. }) = self.waiting.pop_front().filter(|_| !is_lost) else {
                continue;
            };
            for (cut, snapshot) in moment.cuts.iter_mut().zip(found.into_iter().flatten().flatten()) {
                if let Some(track) = self.tracks.get_mut(&cut.shard) {
                    track
                        .position
                        .snapshots
                        .retain(|other| other.offset > snapshot.offset || *other == snapshot);
                }
                cut.snapshot = snapshot;
            }
            self.add(moment);
        }
    }

    /// The snapshot of a cut. `None` if that is not known yet, and `Some(None)` if the cut cannot be restored.
    fn snapshot_for(&self, cut: &Cut, replid: &str) -> Option<Option<Snapshot>> {
        let track = self.tracks.get(&cut.shard).filter(|track| track.position.timeline == cut.timeline);
        let Some(track) = track else { return Some(None) };
        if !track.passes(replid, cut.offset)? {
            return Some(None);
        }
        let snapshots = &track.position.snapshots;
        (!snapshots.is_empty()).then(|| snapshots.iter().rfind(|one| one.offset <= cut.offset).cloned())
    }

    /// Ensures that no future recovery point depends on an earlier segment than the latest one does, so that
    /// retention only has to consider backups. Affects shards that owned no slots at the latest recovery
    /// point.
    fn forget_snapshots_before(&mut self, segment: u64) {
        for track in self.tracks.values_mut() {
            track.position.snapshots.retain(|snapshot| snapshot.segment >= segment);
            track.unconfirmed.take_if(|(_, snapshot)| snapshot.segment < segment);
        }
        self.usable_from = segment;
    }

    fn add(&mut self, moment: Moment) {
        self.forget_snapshots_before(moment.first_segment());
        let Index { number, moments, latest, gaps, .. } = &mut self.index;
        let before = latest.replace(Latest { time_ms: moment.time_ms, segment: *number });
        if let Some(before) = before.filter(|before| moment.time_ms > before.time_ms + GAP_MS) {
            gaps.push((before.time_ms, moment.time_ms));
            gaps.drain(..gaps.len().saturating_sub(GAPS));
        }
        moments.push(moment);
    }

    /// The recovery points in the segment being built.
    #[must_use]
    pub fn moments(&self) -> &[Moment] {
        &self.index.moments
    }

    /// Number of stream bytes not yet sealed in a segment.
    #[must_use]
    pub fn unsealed_bytes(&self) -> usize {
        self.bytes.iter().chain(self.tracks.values().map(|track| &track.bytes)).map(Vec::len).sum()
    }

    /// Finishes the current segment and returns its index and chunk data. The caller must upload segments in
    /// order.
    pub fn seal(&mut self) -> (Index, Vec<Vec<u8>>) {
        let Index { number, latest, gaps, .. } = &self.index;
        let next = Index { number: number + 1, latest: *latest, gaps: gaps.clone(), ..Index::default() };
        let (mut index, mut all) =
            (std::mem::replace(&mut self.index, next), std::mem::take(&mut self.bytes));
        for (shard, track) in &mut self.tracks {
            if let Some((chunk, bytes)) = track.seal(*shard) {
                index.chunks.push(chunk);
                all.push(bytes);
            }
            index.positions.insert(*shard, track.position.clone());
        }
        (index, all)
    }

    /// Records that a segment has been uploaded.
    pub fn stored(&mut self, index: &Index) {
        for (shard, track) in &mut self.tracks {
            let same = index.positions.get(shard).filter(|stored| stored.timeline == track.position.timeline);
            track.stored = same.map_or(track.stored, |stored| stored.offset);
        }
    }
}
