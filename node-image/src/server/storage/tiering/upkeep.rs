//! The background work on values on disk: spilling, compaction, their return when tiering is off, and damage.

use std::time::{Duration, Instant};

use crate::keyspace::tier::{Hand, Relocation};
use crate::server::Server;
use crate::server::storage::rest::Rest;
use crate::{notice, warning};

/// The time between two looks at the file system.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// Compaction gets as much time of a tick as the requests have taken, so that it keeps up with them; within these bounds.
const SHORTEST_SLICE: Duration = Duration::from_micros(100);
const LONGEST_SLICE: Duration = Duration::from_millis(1);

/// The time that is left to clients after a slice, if there are any.
const REST: Duration = Duration::from_micros(300);

/// For how long a record must be unreadable before a replica gives up its data.
const LASTING: Duration = Duration::from_secs(3);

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
    /// The value of [`Server::written_to_volume`] at which the volume is looked at before its time.
    next_look: u64,
}

impl Server {
    /// Whether [`Server::step_tiering`] has work that should not wait for an event.
    pub(in crate::server) fn has_tiering_work(&self) -> bool {
        self.storage.tiering.as_ref().is_some_and(|tiering| {
            self.is_spilling()
                || self.has_replies_to_continue()
                || (self.is_relocating() && tiering.upkeep.rest.is_over(self.clock.instant))
        })
    }

    /// The memory of values that wait for the disk, and of a compaction's lists. It is neither in `used_memory`, nor waste.
    pub(in crate::server) fn tiering_buffers(&self) -> u64 {
        self.storage.tiering.as_ref().map_or(0, |tiering| {
            let lists = tiering.upkeep.relocation.as_ref().map_or(0, Relocation::memory);
            tiering.store.live_and_pending().1 + (lists + self.log.file().rewrite_excess()) as u64
        })
    }

    /// Whether a compaction of the values on disk has work for the data thread.
    pub(in crate::server) fn is_relocating(&self) -> bool {
        let job = self.storage.tiering.as_ref().and_then(|tiering| tiering.upkeep.relocation.as_ref());
        job.is_some_and(|job| !job.waits())
    }

    /// The work of one tick that follows its replies, so that they do not wait for it.
    pub(in crate::server) fn end_tiered_tick(&mut self) {
        self.submit_fetches();
        self.spill(false);
        self.step_relocation();
    }

    /// The work of one tick before its replies.
    pub(in crate::server) fn step_tiering(&mut self) {
        if self.storage.tiering.as_ref().is_some_and(|tiering| tiering.room.awaits_disk) {
            self.spill(false);
        }
        let next_look = self.storage.tiering.as_ref().map_or(u64::MAX, |tiering| tiering.upkeep.next_look);
        if self.written_to_volume() >= next_look {
            self.tend_volume();
        }
        self.tend_streams();
        for (db, key) in self.keyspace.take_wanted() {
            self.fetch_if_cold(db, &key);
        }
        self.bring_values_back();
        self.continue_replies();
    }

    fn step_relocation(&mut self) {
        let Some(tiering) = &mut self.storage.tiering else { return };
        let Upkeep { relocation, rest, .. } = &mut tiering.upkeep;
        let Some(job) = relocation.as_mut().filter(|job| job.waits() || rest.is_over(self.clock.instant))
        else {
            return;
        };
        let began = Instant::now();
        let end =
            began + began.saturating_duration_since(self.clock.instant).clamp(SHORTEST_SLICE, LONGEST_SLICE);
        loop {
            if let Some(bytes) = job.step(&mut self.keyspace) {
                tiering.counts.compacted += bytes;
                return *relocation = None;
            }
            if job.waits() || Instant::now() >= end {
                return rest.begin(self.stats.commands, REST);
            }
        }
    }

    /// With tiering off, loads some values while there is room for them.
    fn bring_values_back(&mut self) {
        const ENTRIES: usize = 4096;
        const READS: usize = 64;
        let Some(tiering) = self.storage.tiering.as_ref().filter(|tiering| !tiering.is_on) else { return };
        let has_room =
            self.memory_limit().is_none_or(|limit| self.used_memory() < super::room::target(limit));
        if !has_room || tiering.fetches.running() >= READS || tiering.store.live_and_pending().0 == 0 {
            return;
        }
        if tiering.store.damage().is_some() {
            return; // the same read would fail in every tick
        }
        let (mut hand, mut wanted, mut entries) = (tiering.upkeep.hand, Vec::new(), 0);
        while wanted.len() < READS && entries < ENTRIES {
            entries += self
                .keyspace
                .leave_disk(&mut hand, |db, key, locator| wanted.push((db, key.to_vec(), locator)))
                .max(1);
        }
        wanted.into_iter().for_each(|(db, key, locator)| self.fetch(db, &key, locator));
        self.keyspace.bring_parts_back(READS).into_iter().for_each(|fetch| self.start_fetch(fetch, None));
        self.storage.tiering.iter_mut().for_each(|tiering| tiering.upkeep.hand = hand);
    }

    /// Periodic work.
    pub(in crate::server) fn tend_tiering(&mut self) {
        let Some(tiering) = &mut self.storage.tiering else { return };
        let error = tiering.store.write_error();
        match (&tiering.room.write_error, &error) {
            (None, Some(error)) => warning!("{error}: no more values go to the disk"),
            (Some(_), None) => notice!("The disk takes values again"),
            _ => {}
        }
        tiering.room.write_error = error;
        tiering.warming.begin_period();
        let (now, changes) = (self.clock.instant, self.stats.dirty);
        if tiering.upkeep.measured.is_none_or(|(at, _)| now >= at + MEASURE_EVERY) {
            let is_calm =
                tiering.upkeep.measured.replace((now, changes)).is_some_and(|(_, before)| before == changes);
            self.retune_tiering();
            self.free_kept_segments(is_calm);
            self.replace_damaged_data();
        }
        self.tend_volume();
        self.spill(true);
    }

    /// Grows with each byte for the segments and the append-only file, and falls at a rewrite.
    fn written_to_volume(&self) -> u64 {
        self.storage.tiering.as_ref().map_or(0, |tiering| tiering.store.appended() + self.log.file().size())
    }

    /// Begins the work that brings space back, and holds writes while the volume needs its rest for that.
    fn tend_volume(&mut self) {
        let (volume, now) = (self.volume(), self.clock.instant);
        // Nothing waits for work that has failed: a client may want to delete keys.
        let has_failed = self.tiering_write_error().is_some()
            || self.log.file().error().is_some()
            || (self.log.file().is_open() && !self.is_rewriting() && !self.log.file().may_rewrite(now));
        let may_wait = self.spills() && self.keyspace.uses_disk() && !has_failed;
        let is_crowded = volume.is_crowded() && may_wait;
        if is_crowded {
            self.give_up_snapshots();
        }
        let rewrites = self.spills() && volume.needs_rewrite() && self.log.file().may_rewrite(now);
        if rewrites && !self.replication.is_away() {
            self.log.file_mut().schedule_rewrite();
            self.time_rewrite();
        }
        let memory = self.memory_limit().map_or(0, |limit| limit / 40).max(1 << 20);
        // A snapshot holds all segments while it reads them, so copies would only take more of the volume. A rewrite reads none.
        let is_read = self.is_walking() && !self.log.file().is_walking();
        let may_compact = volume.may_compact() && !is_read && !self.replication.is_away();
        let will_be_freed = rewrites || self.is_rewriting() || self.is_walking();
        // Such a snapshot is given up when the volume is crowded. Slower writes would only put that off.
        let can_give_way = self.storage.persistence().walking() || self.replication.walks_for_reader();
        let next_look = self.written_to_volume() + volume.until_next_look();
        let Some(tiering) = &mut self.storage.tiering else { return };
        let (upkeep, room) = (&mut tiering.upkeep, &mut tiering.room);
        if upkeep.relocation.is_none() && room.write_error.is_none() && may_compact {
            upkeep.relocation = Relocation::begin(&tiering.store, memory as usize);
        }
        upkeep.next_look = next_look;
        let is_under_way = will_be_freed || upkeep.relocation.is_some();
        room.is_crowded = is_crowded && is_under_way;
        tiering.slowdown.rate = volume.write_rate().filter(|_| may_wait && is_under_way && !can_give_way);
    }

    /// Ends the snapshots that can be made later, since no space comes back while one runs.
    fn give_up_snapshots(&mut self) {
        const WHY: &str =
            "writes have filled the volume, where no space comes back during a snapshot: grow it";
        self.give_up_reader_snapshot(WHY);
        if self.storage.persistence().walking() {
            warning!("The snapshot begins again later: {WHY}");
            self.postpone_bgsave();
        }
    }

    /// Frees the segments that only the append-only file needs, when that is worth a rewrite.
    fn free_kept_segments(&mut self, is_calm: bool) {
        let (Some(tiering), file) = (&self.storage.tiering, self.log.file()) else { return };
        let space = tiering.store.space();
        if !file.is_in_use() {
            return self.free_unnamed_segments();
        }
        // A rewrite costs about the memory.
        let (gain, cost) = (space.kept + file.growth(), self.keyspace.used_memory() as u64);
        let is_worth = match is_calm {
            true => gain > (space.live / KEPT_PART / 4).max(cost / 4) || (space.live == 0 && space.kept > 0),
            false => gain > (space.live / KEPT_PART).max(cost),
        };
        if is_worth && space.files > 0 && !self.is_rewriting() && file.may_rewrite(self.clock.instant) {
            self.log.file_mut().schedule_rewrite();
        }
    }

    /// Frees the segments of an earlier process, or of an earlier append-only file, if there is no such file now.
    pub(in crate::server) fn free_unnamed_segments(&self) {
        let is_gone = || self.log.file().location().manifest_path().try_exists().is_ok_and(|exists| !exists);
        self.storage.tiering.iter().filter(|_| is_gone()).for_each(|tiering| tiering.store.keep_nothing());
    }

    /// Has a replica with an unreadable value ask for a full synchronisation.
    fn replace_damaged_data(&mut self) {
        let damage = self.storage.tiering.as_ref().and_then(|tiering| tiering.store.damage());
        let parent = self.replication.link().and_then(|link| link.client());
        if let (Some((why, _)), Some(parent)) = (damage.filter(|(_, age)| *age >= LASTING), parent) {
            self.refuse_parent(format!("A value cannot be read from the disk: {why}"), true);
            self.log.disown();
            self.clients.doom(parent);
        }
    }

    /// Deletes the append-only file, so that its values make room for a parent's.
    pub(in crate::server) fn discard_files(&mut self) {
        warning!("The volume has no room for the parent's data beside the old ones: these are deleted first");
        self.close_aof();
        let (dir, temp) = (self.log.file().location().dir(), self.values_dir().join("temp-discarded"));
        let _ = std::fs::remove_dir_all(&temp); // there seldom is one
        let moved =
            std::fs::rename(dir, &temp).and_then(|()| crate::persist::fs::sync_dir(&self.config.dir()));
        if let Err(error) = moved.and_then(|()| std::fs::remove_dir_all(&temp)) {
            warning!("Cannot delete {}: {error}", dir.display());
        }
        self.free_unnamed_segments();
    }
}
