//! Keeps the memory within `maxmemory` by spilling values. When that is not possible, `maxmemory-policy` applies.

use std::time::{Duration, Instant};

use super::volume::Volume;
use super::{Node, Tiering};
use crate::keyspace::tier::{Spilling, Swept};
use crate::keyspace::{Keyspace, Policy};
use crate::server::write_log::LogFile;

/// Values begin to leave this part below the limit. Half of it is for those that wait for the disk.
const HEADROOM_PART: u64 = 16;

/// From this part above the aim on, commands spill before they run. Wider swings would leave holes that are worth a compaction of the heap.
const BEHIND_PART: u64 = 128;

/// After a round in vain, values are sought again when the data has grown by this part of the limit.
const REGROWN_PART: u64 = 64;

/// For how long values are spilled in a tick, and before a command while the limit is exceeded.
const SLICE: Duration = Duration::from_micros(100);

/// The memory that the node aims at.
pub(super) fn target(limit: u64) -> u64 {
    limit - limit / HEADROOM_PART
}

#[derive(Debug, Default)]
pub(super) struct Room {
    spilling: Spilling,
    /// The last round has found next to nothing that could leave memory.
    is_exhausted: bool,
    /// The least memory of the data since then. What has come on top of it is worth another round.
    exhausted_at: u64,
    /// More values should leave, and can.
    pub(super) is_unfinished: bool,
    /// Memory is full until the disk has taken more.
    pub(super) awaits_disk: bool,
    /// The live values have reached `disk_limit`.
    is_disk_full: bool,
    /// Garbage fills the volume, and is being removed. What is left of the volume is for that, so writes wait.
    pub(super) is_crowded: bool,
    /// `kv-tiering-volume-size`
    pub(super) given_volume: Option<u64>,
    /// The bytes that the files may take, and the part of it for live values.
    pub(super) volume: u64,
    pub(super) disk_limit: u64,
    pub(super) write_error: Option<String>,
}

impl Tiering {
    /// Finds out how much the files may take.
    pub(super) fn measure_disk(&mut self, node: &Node<'_>, is_saving: bool) {
        // An unfinished base or snapshot would count as the file of another program, and lower the limit of values.
        let is_writing = node.log.file().is_rewriting() || is_saving;
        let own = self.store.space().files + node.log.file().size();
        let there = self.store.free_bytes().map_or(u64::MAX, |free| free + own);
        let there = if is_writing { there.max(self.room.volume) } else { there };
        self.room.volume = self.room.given_volume.map_or(there, |given| given.min(there));
        self.room.disk_limit = self.volume(node).live_limit();
    }

    /// The figures of the volume, with the size that it had when it was last measured.
    pub(super) fn volume(&self, node: &Node<'_>) -> Volume {
        let (space, file) = (self.store.space(), node.log.file());
        // Compaction leaves garbage of up to a sixth.
        let garbage = space.files.saturating_sub(space.kept + space.live + space.live / 6);
        let (size, taken) = (self.room.volume, space.files + file.size());
        let volume = Volume { size, taken, garbage, ..Volume::default() };
        if !file.is_open() {
            return volume;
        }
        // A base has about what is in memory. A file can be far larger without having grown, for example after a restart.
        let base = node.keyspace.used_memory() as u64;
        let excess = if file.growth() > 0 { file.size().saturating_sub(base) } else { 0 };
        Volume { base, gain: space.kept + file.growth().max(excess), ..volume }
    }

    /// Whether a copy of `bytes` fits on the volume beside the present files.
    pub(super) fn has_disk_for(&self, file: &LogFile, bytes: u64) -> bool {
        self.store.space().files + file.size() + bytes + bytes / 4 <= self.room.volume
    }

    /// Whether memory above the limit will be freed without an eviction.
    pub(super) fn can_spill(&self) -> bool {
        let room = &self.room;
        let may_write = self.is_on && !room.is_disk_full && room.write_error.is_none();
        !room.is_exhausted && (may_write || room.is_unfinished)
    }

    /// Evicts a value that is too large to be spilled, if such values fill the memory. Otherwise thousands of cold keys would go for each.
    pub(super) fn evict_oversized(
        &mut self,
        keyspace: &mut Keyspace,
        policy: Policy,
    ) -> Option<(usize, Box<[u8]>)> {
        let room = Some(&mut self.room).filter(|room| room.is_exhausted)?;
        keyspace.evict_oversized(&mut room.spilling, policy).inspect(|_| room.is_exhausted = false)
    }

    /// Before a command: spills values if the background has not kept up.
    pub(super) fn spill_if_behind(&mut self, node: &mut Node<'_>) {
        let is_behind = |limit: u64| node.used_memory() > target(limit) + limit / BEHIND_PART;
        if node.limit.is_some_and(is_behind) {
            self.spill(node, false);
        }
    }

    /// Spills values for a moment, and for longer while the memory is far beyond its limit. With `retries` it also looks for
    /// values when the last round has found none.
    pub(super) fn spill(&mut self, node: &mut Node<'_>, retries: bool) {
        self.spill_for(node, 0, retries);
    }

    /// Like [`Self::spill`], as if `coming` more bytes were used.
    pub(super) fn spill_for(&mut self, node: &mut Node<'_>, coming: u64, retries: bool) {
        let began = Instant::now();
        let Some(limit) = node.limit.filter(|_| node.keyspace.tier().is_some()) else {
            return (self.room.is_unfinished, self.room.awaits_disk) = (false, false);
        };
        let mut used_at_round = u64::MAX;
        for step in 0.. {
            let (used, now) = (node.used_memory() + coming, node.clock.unix_ms);
            let (room, (live, pending)) = (&mut self.room, self.store.live_and_pending());
            room.is_disk_full = live >= room.disk_limit && node.may_refuse;
            (room.is_unfinished, room.awaits_disk) = (false, false);
            if room.is_exhausted {
                let data = node.keyspace.used_memory() as u64;
                room.exhausted_at = room.exhausted_at.min(data);
                room.is_exhausted = used > target(limit) && data <= room.exhausted_at + limit / REGROWN_PART;
            }
            if used <= target(limit) || (room.is_exhausted && !retries) {
                return;
            }
            let allowance = if node.is_heap_crowded { 0 } else { limit / HEADROOM_PART };
            let (most_pending, is_far) = (limit / HEADROOM_PART / 2, used > limit + allowance);
            let mut may_write = self.is_on && !room.is_disk_full && room.write_error.is_none();
            if may_write && room.is_crowded && !is_far {
                (room.awaits_disk, may_write) = (used > limit - most_pending, false);
            } else if may_write && pending >= most_pending {
                room.awaits_disk = used > limit - most_pending;
                // Neither a script nor the stream of a parent can be held.
                let has_room = is_far && self.store.wait(most_pending / 2).is_ok();
                if !has_room {
                    let _ = self.store.has_synced(self.store.appended()); // so the writing begins at once
                }
                may_write = has_room;
            }
            if !may_write && (node.keyspace.cold().clean_bytes as u64) < limit / HEADROOM_PART / 2 {
                return;
            }
            if step > 0 && !is_far && began.elapsed() > SLICE {
                room.is_unfinished = !room.is_exhausted;
                return;
            }
            match node.keyspace.spill(&mut room.spilling, limit as usize, may_write, now) {
                Swept::Partly if room.is_exhausted && began.elapsed() > 10 * SLICE => return,
                Swept::Partly => {}
                // What is left may be held by a snapshot or a slot move.
                Swept::Round if used >= used_at_round => return,
                Swept::Round => (room.is_exhausted, used_at_round) = (false, used),
                Swept::Exhausted => {
                    return (room.is_exhausted, room.exhausted_at) =
                        (true, node.keyspace.used_memory() as u64);
                }
            }
        }
    }
}
