//! Background tiering work: spilling, compaction, and loading values back when tiering is turned off.

use std::time::{Duration, Instant};

use super::volume::Volume;
use super::{Node, Tiering};
use crate::keyspace::tier::{Hand, Relocation};
use crate::memory::budget;
use crate::server::storage::rest::Rest;
use crate::server::write_log::LogFile;
use crate::{notice, warning};

/// Interval between free space checks on the file system.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// Bounds on the compaction time slice. Within them, compaction gets as much of each tick as the requests
/// took, so that it keeps up.
const SHORTEST_SLICE: Duration = Duration::from_micros(100);
const LONGEST_SLICE: Duration = Duration::from_millis(1);

/// Pause after each slice, if any clients are active.
const REST: Duration = Duration::from_micros(300);

/// Controls when the AOF is rewritten: once the disk space retained only by the AOF exceeds `live / KEPT_PART`, or a
/// quarter of that threshold when there are no writes.
const KEPT_PART: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Upkeep {
    relocation: Option<Relocation>,
    rest: Rest,
    /// Cursor of the sweep that loads values back into memory.
    hand: Hand,
    /// Time of the last file system check, and the change counter at that time.
    measured: Option<(Instant, u64)>,
    /// The value of [`Tiering::written_to_volume`] that triggers an early volume check.
    next_check: u64,
}

/// Result of a volume check.
pub(super) struct VolumeCheck {
    volume: Volume,
    /// Writes may be paused until space is freed.
    may_wait: bool,
    /// Snapshots that can be postponed must be aborted, since no space is reclaimed while one is running.
    pub(super) is_crowded: bool,
    pub(super) needs_rewrite: bool,
}

/// Other operations that are using the keyspace.
#[derive(Clone, Copy)]
pub(super) struct Snapshots {
    /// A snapshot or rewrite is scanning the keyspace.
    pub(super) is_walking: bool,
    /// Whether the running snapshot is aborted when the volume runs low on space. If so, throttling writes would only
    /// delay the abort.
    pub(super) can_give_way: bool,
    /// The data has been freed in order to load the upstream's data.
    pub(super) is_away: bool,
}

impl Tiering {
    /// Whether there is work that should not wait for an event.
    pub(super) fn has_work(&self, now: Instant) -> bool {
        self.room.is_unfinished || (self.is_relocating() && self.upkeep.rest.is_over(now))
    }

    /// Memory used by values waiting to be written and by compaction's work lists. It counts neither as
    /// `used_memory` nor as fragmentation.
    pub(in crate::server::storage) fn buffers(&self, file: &LogFile) -> u64 {
        let lists = self.upkeep.relocation.as_ref().map_or(0, Relocation::memory);
        self.store.live_and_pending().1 + (lists + file.rewrite_excess()) as u64
    }

    /// Whether segment compaction has work for the data thread.
    pub(super) fn is_relocating(&self) -> bool {
        self.upkeep.relocation.as_ref().is_some_and(|job| !job.waits())
    }

    /// Per-tick work that runs after replies have been sent, so as not to delay them. `commands` is the total
    /// command count.
    pub(super) fn end_tick(&mut self, node: &mut Node<'_>, commands: u64) {
        self.submit_fetches(node);
        self.spill(node, false);
        self.step_relocation(node, commands);
    }

    /// Starts the reads that no client is waiting for.
    pub(super) fn fetch_in_background(&mut self, node: &mut Node<'_>) {
        for (db, key) in node.keyspace.take_wanted() {
            self.fetch_if_cold(node, db, &key);
        }
        if !self.is_on {
            self.bring_values_back(node);
        }
    }

    fn step_relocation(&mut self, node: &mut Node<'_>, commands: u64) {
        let Upkeep { relocation, rest, .. } = &mut self.upkeep;
        let Some(job) = relocation.as_mut().filter(|job| job.waits() || rest.is_over(node.clock.instant))
        else {
            return;
        };
        let began = Instant::now();
        let end =
            began + began.saturating_duration_since(node.clock.instant).clamp(SHORTEST_SLICE, LONGEST_SLICE);
        loop {
            if let Some(bytes) = job.step(node.keyspace) {
                self.counts.compacted += bytes;
                return *relocation = None;
            }
            if job.waits() || Instant::now() >= end {
                return rest.begin(commands, REST);
            }
        }
    }

    /// When tiering is off, loads a batch of values back if there is enough free memory.
    fn bring_values_back(&mut self, node: &mut Node<'_>) {
        const ENTRIES: usize = 4096;
        const READS: usize = 64;
        let has_room = node.limit.is_none_or(|limit| node.used_memory() < super::room::target(limit));
        if !has_room || self.fetches.running() >= READS || self.store.live_and_pending().0 == 0 {
            return;
        }
        if self.store.damage().is_some() {
            return; // the same read would fail in every tick
        }
        let (hand, mut wanted, mut entries) = (&mut self.upkeep.hand, Vec::new(), 0);
        while wanted.len() < READS && entries < ENTRIES {
            entries += node
                .keyspace
                .leave_disk(hand, |db, key, locator| wanted.push((db, key.to_vec(), locator)))
                .max(1);
        }
        wanted.into_iter().for_each(|(db, key, locator)| self.fetch(node, db, &key, locator));
        node.keyspace.bring_parts_back(READS).into_iter().for_each(|fetch| self.start_fetch(fetch, None));
    }

    /// Starts an `hz` period. If a file system check is due, returns whether `changes` is the same as at the
    /// previous check.
    pub(super) fn begin_period(&mut self, now: Instant, changes: u64) -> Option<bool> {
        let error = self.store.write_error();
        match (&self.room.write_error, &error) {
            (None, Some(error)) => warning!("{error}: values are no longer being spilled to disk"),
            (Some(_), None) => notice!("Values can be spilled to disk again"),
            _ => {}
        }
        self.room.write_error = error;
        self.warming.begin_period();
        let measured = &mut self.upkeep.measured;
        let is_due = measured.is_none_or(|(at, _)| now >= at + MEASURE_EVERY);
        is_due.then(|| measured.replace((now, changes)).is_some_and(|(_, before)| before == changes))
    }

    /// A counter that grows with every byte written to the segments or the AOF, and drops after a rewrite.
    fn written_to_volume(&self, node: &Node<'_>) -> u64 {
        self.store.appended() + node.log.file().size()
    }

    /// Whether so much has been written that the volume check cannot wait for the next period.
    pub(super) fn is_check_due(&self, node: &Node<'_>) -> bool {
        self.written_to_volume(node) >= self.upkeep.next_check
    }

    pub(super) fn check_volume(&self, node: &Node<'_>) -> VolumeCheck {
        let (volume, file) = (self.volume(node), node.log.file());
        let may_rewrite = file.may_rewrite(node.clock.instant);
        // Do not make writes wait for work that has failed, since a client may want to delete keys.
        let has_failed = self.room.write_error.is_some()
            || file.error().is_some()
            || (file.is_open() && !file.is_rewriting() && !may_rewrite);
        let may_wait = self.is_on && node.keyspace.uses_disk() && !has_failed;
        let needs_rewrite = self.is_on && volume.needs_rewrite() && may_rewrite;
        VolumeCheck { volume, may_wait, is_crowded: volume.is_crowded() && may_wait, needs_rewrite }
    }

    /// Starts a compaction if it would reclaim space, and pauses writes while the remaining space is needed
    /// for that.
    pub(super) fn free_space(&mut self, node: &Node<'_>, check: &VolumeCheck, snapshots: Snapshots) {
        let (volume, file) = (check.volume, node.log.file());
        let memory = node.limit.map_or(0, |limit| limit / 40).max(1 << 20);
        // A snapshot pins all segments while it reads them, so compaction would only use more space. A
        // rewrite does not read segments.
        let is_read = snapshots.is_walking && !file.is_walking();
        let may_compact = volume.may_compact() && !is_read && !snapshots.is_away;
        let will_be_freed = check.needs_rewrite || file.is_rewriting() || snapshots.is_walking;
        self.upkeep.next_check = self.written_to_volume(node) + volume.until_next_check();
        if self.upkeep.relocation.is_none() && self.room.write_error.is_none() && may_compact {
            // Spilling cannot always free the read reserve, and copying a record takes twice its size.
            let free =
                (self.room.read_reserve > 0).then(|| budget::free_for_buffers(node.clock.instant)).flatten();
            self.store.set_copy_limit(free.map(|free| (free / 5 * 2) as usize));
            self.upkeep.relocation = Relocation::begin(&self.store, memory as usize);
        }
        let is_under_way = will_be_freed || self.upkeep.relocation.is_some();
        self.room.is_crowded = check.is_crowded && is_under_way;
        self.slowdown.rate =
            volume.write_rate().filter(|_| check.may_wait && is_under_way && !snapshots.can_give_way);
    }

    /// Whether enough segments are retained only for the AOF to justify a rewrite now.
    pub(super) fn wants_rewrite(&self, node: &Node<'_>, is_calm: bool) -> bool {
        let (space, file) = (self.store.space(), node.log.file());
        // The cost of a rewrite is roughly the size of the in-memory data.
        let (gain, cost) = (space.kept + file.growth(), node.keyspace.used_memory() as u64);
        let is_worth = match is_calm {
            true => gain > (space.live / KEPT_PART / 4).max(cost / 4) || (space.live == 0 && space.kept > 0),
            false => gain > (space.live / KEPT_PART).max(cost),
        };
        is_worth && space.files > 0 && !file.is_rewriting() && file.may_rewrite(node.clock.instant)
    }
}
