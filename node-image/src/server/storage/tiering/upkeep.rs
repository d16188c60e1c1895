//! The background work on values on disk: spilling, compaction, and their return when tiering is off.

use std::time::{Duration, Instant};

use super::volume::Volume;
use super::{Node, Tiering};
use crate::keyspace::tier::{Hand, Relocation};
use crate::server::Clients;
use crate::server::storage::rest::Rest;
use crate::server::write_log::LogFile;
use crate::{notice, warning};

/// The time between two looks at the file system.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// Compaction gets as much time of a tick as the requests have taken, so that it keeps up with them; within these bounds.
const SHORTEST_SLICE: Duration = Duration::from_micros(100);
const LONGEST_SLICE: Duration = Duration::from_millis(1);

/// The time that is left to clients after a slice, if there are any.
const REST: Duration = Duration::from_micros(300);

/// The append-only file is rewritten when it alone keeps this part of the live bytes on the disk; a quarter of that without writes.
const KEPT_PART: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Upkeep {
    relocation: Option<Relocation>,
    rest: Rest,
    /// The pass that brings values back.
    hand: Hand,
    /// When the file system was last looked at, and the count of changes then.
    measured: Option<(Instant, u64)>,
    /// The value of [`Tiering::written_to_volume`] at which the volume is looked at before its time.
    next_look: u64,
}

/// What a look at the volume has found.
pub(super) struct Look {
    volume: Volume,
    /// Writes may wait for space.
    may_wait: bool,
    /// The snapshots that can be made later must end, since no space comes back while one runs.
    pub(super) is_crowded: bool,
    pub(super) needs_rewrite: bool,
}

/// Who else uses the keyspace.
#[derive(Clone, Copy)]
pub(super) struct Snapshots {
    /// A snapshot or a rewrite reads it.
    pub(super) is_walking: bool,
    /// That one ends when the volume is crowded. Slower writes would only put that off.
    pub(super) can_give_way: bool,
    /// The data is away, because a parent's is being loaded.
    pub(super) is_away: bool,
}

impl Tiering {
    /// Whether there is work that should not wait for an event.
    pub(super) fn has_work(&self, clients: &Clients, now: Instant) -> bool {
        self.room.is_unfinished
            || self.has_replies_to_continue(clients)
            || (self.is_relocating() && self.upkeep.rest.is_over(now))
    }

    /// The memory of values that wait for the disk, and of a compaction's lists. It is neither in `used_memory`, nor waste.
    pub(super) fn buffers(&self, file: &LogFile) -> u64 {
        let lists = self.upkeep.relocation.as_ref().map_or(0, Relocation::memory);
        self.store.live_and_pending().1 + (lists + file.rewrite_excess()) as u64
    }

    /// Whether a compaction of the values on disk has work for the data thread.
    pub(super) fn is_relocating(&self) -> bool {
        self.upkeep.relocation.as_ref().is_some_and(|job| !job.waits())
    }

    /// The work of one tick that follows its replies, so that they do not wait for it. `commands` is the count of all commands.
    pub(super) fn end_tick(&mut self, node: &mut Node<'_>, commands: u64) {
        self.submit_fetches(node);
        self.spill(node, false);
        self.step_relocation(node, commands);
    }

    /// Begins the reads that no client waits for.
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

    /// With tiering off, loads some values while there is room for them.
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

    /// Begins a period of `hz`. If a look at the file system is due, returns whether the count of `changes` is that of the last one.
    pub(super) fn begin_period(&mut self, now: Instant, changes: u64) -> Option<bool> {
        let error = self.store.write_error();
        match (&self.room.write_error, &error) {
            (None, Some(error)) => warning!("{error}: no more values go to the disk"),
            (Some(_), None) => notice!("The disk takes values again"),
            _ => {}
        }
        self.room.write_error = error;
        self.warming.begin_period();
        let measured = &mut self.upkeep.measured;
        let is_due = measured.is_none_or(|(at, _)| now >= at + MEASURE_EVERY);
        is_due.then(|| measured.replace((now, changes)).is_some_and(|(_, before)| before == changes))
    }

    /// Grows with each byte for the segments and the append-only file, and falls at a rewrite.
    fn written_to_volume(&self, node: &Node<'_>) -> u64 {
        self.store.appended() + node.log.file().size()
    }

    /// Whether so much was written that a look at the volume cannot wait for the next period.
    pub(super) fn is_look_due(&self, node: &Node<'_>) -> bool {
        self.written_to_volume(node) >= self.upkeep.next_look
    }

    pub(super) fn look_at_volume(&self, node: &Node<'_>) -> Look {
        let (volume, file) = (self.volume(node), node.log.file());
        let may_rewrite = file.may_rewrite(node.clock.instant);
        // Nothing waits for work that has failed: a client may want to delete keys.
        let has_failed = self.room.write_error.is_some()
            || file.error().is_some()
            || (file.is_open() && !file.is_rewriting() && !may_rewrite);
        let may_wait = self.is_on && node.keyspace.uses_disk() && !has_failed;
        let needs_rewrite = self.is_on && volume.needs_rewrite() && may_rewrite;
        Look { volume, may_wait, is_crowded: volume.is_crowded() && may_wait, needs_rewrite }
    }

    /// Begins a compaction if that brings space back, and holds writes while the volume needs its rest.
    pub(super) fn free_space(&mut self, node: &Node<'_>, look: &Look, snapshots: Snapshots) {
        let (volume, file) = (look.volume, node.log.file());
        let memory = node.limit.map_or(0, |limit| limit / 40).max(1 << 20);
        // A snapshot holds all segments while it reads them, so copies would only take more of the volume. A rewrite reads none.
        let is_read = snapshots.is_walking && !file.is_walking();
        let may_compact = volume.may_compact() && !is_read && !snapshots.is_away;
        let will_be_freed = look.needs_rewrite || file.is_rewriting() || snapshots.is_walking;
        self.upkeep.next_look = self.written_to_volume(node) + volume.until_next_look();
        if self.upkeep.relocation.is_none() && self.room.write_error.is_none() && may_compact {
            self.upkeep.relocation = Relocation::begin(&self.store, memory as usize);
        }
        let is_under_way = will_be_freed || self.upkeep.relocation.is_some();
        self.room.is_crowded = look.is_crowded && is_under_way;
        self.slowdown.rate =
            volume.write_rate().filter(|_| look.may_wait && is_under_way && !snapshots.can_give_way);
    }

    /// Whether the segments that only the append-only file needs are worth a rewrite now.
    pub(super) fn wants_rewrite(&self, node: &Node<'_>, is_calm: bool) -> bool {
        let (space, file) = (self.store.space(), node.log.file());
        // A rewrite costs about the memory.
        let (gain, cost) = (space.kept + file.growth(), node.keyspace.used_memory() as u64);
        let is_worth = match is_calm {
            true => gain > (space.live / KEPT_PART / 4).max(cost / 4) || (space.live == 0 && space.kept > 0),
            false => gain > (space.live / KEPT_PART).max(cost),
        };
        is_worth && space.files > 0 && !file.is_rewriting() && file.may_rewrite(node.clock.instant)
    }
}
