//! Keeps memory usage within `maxmemory` by spilling values to disk. If that is not possible,
//! `maxmemory-policy` applies.

use std::time::{Duration, Instant};

use super::volume::Volume;
use super::{Node, Tiering};
use crate::keyspace::tier::{Spilling, Swept};
use crate::keyspace::{Keyspace, Policy};
use crate::server::write_log::LogFile;

/// Spilling starts `limit / HEADROOM_PART` below the limit. Half of that headroom is for values waiting to be
/// written.
const HEADROOM_PART: u64 = 16;

/// Once usage exceeds the target by `limit / BEHIND_PART`, commands spill before they run. Larger swings
/// would fragment the heap enough to trigger defragmentation.
const BEHIND_PART: u64 = 128;

/// After a sweep finds nothing to spill, the next one waits until the data has grown by
/// `limit / REGROWN_PART`.
const REGROWN_PART: u64 = 64;

/// Time slice for spilling, per tick and before each command while over the limit.
const SLICE: Duration = Duration::from_micros(100);

/// Target memory usage for the given limit.
pub(super) fn target(limit: u64) -> u64 {
    limit - limit / HEADROOM_PART
}

#[derive(Debug, Default)]
pub(super) struct Room {
    spilling: Spilling,
    /// The latest [`Keyspace::read_reserve`].
    pub(super) read_reserve: u64,
    /// The last sweep found almost nothing to spill.
    is_exhausted: bool,
    /// Lowest data memory usage since that sweep. Growth beyond it justifies another sweep.
    exhausted_at: u64,
    /// Whether more values need to be spilled and spilling can continue.
    pub(super) is_unfinished: bool,
    /// Memory is full until more pending data has been written to disk.
    pub(super) awaits_disk: bool,
    /// The live values have reached `disk_limit`.
    is_disk_full: bool,
    /// The volume is filling up with garbage, which is being reclaimed. The remaining space is reserved for
    /// that work, so writes are paused.
    pub(super) is_crowded: bool,
    /// `kv-tiering-volume-size`
    pub(super) given_volume: Option<u64>,
    /// Space available to the node's files in bytes, and the share of it that live values may use.
    pub(super) volume: u64,
    pub(super) disk_limit: u64,
    pub(super) write_error: Option<String>,
}

impl Tiering {
    /// Measures the disk space available to the node's files.
    pub(super) fn measure_disk(&mut self, node: &Node<'_>, is_saving: bool) {
        // An unfinished AOF base or snapshot would look like another program's file and lower the limit for
        // live values.
        let is_writing = node.log.file().is_rewriting() || is_saving;
        let own = self.store.space().files + node.log.file().size();
        let there = self.store.free_bytes().map_or(u64::MAX, |free| free + own);
        let there = if is_writing { there.max(self.room.volume) } else { there };
        self.room.volume = self.room.given_volume.map_or(there, |given| given.min(there));
        self.room.disk_limit = self.volume(node).live_limit();
    }

    /// Current volume usage, based on the last measured volume size.
    pub(super) fn volume(&self, node: &Node<'_>) -> Volume {
        let (space, file) = (self.store.space(), node.log.file());
        // Compaction leaves behind garbage of up to a sixth of the live size.
        let garbage =
            space.files.saturating_sub(space.kept + space.live + space.live / 6 + self.store.unreclaimable());
        let (size, taken) = (self.room.volume, space.files + file.size());
        let volume = Volume { size, taken, garbage, ..Volume::default() };
        if !file.is_open() {
            return volume;
        }
        // An AOF base is about the size of the in-memory data. The AOF can be much larger without any
        // recorded growth, for example after a restart.
        let base = node.keyspace.used_memory() as u64;
        let excess = if file.growth() > 0 { file.size().saturating_sub(base) } else { 0 };
        Volume { base, gain: space.kept + file.growth().max(excess), ..volume }
    }

    /// Whether a dataset of size `bytes` fits on the volume in addition to the existing files.
    pub(super) fn has_disk_for(&self, file: &LogFile, bytes: u64) -> bool {
        self.store.space().files + file.size() + bytes + bytes / 4 <= self.room.volume
    }

    /// Whether spilling can bring memory usage back under the limit without eviction.
    pub(super) fn can_spill(&self) -> bool {
        let room = &self.room;
        let may_write = self.is_on && !room.is_disk_full && room.write_error.is_none();
        !room.is_exhausted && (may_write || room.is_unfinished)
    }

    /// Memory that writes must leave free, because a full volume keeps spilling from restoring the read reserve.
    pub(super) fn withheld_memory(&self) -> u64 {
        if self.room.is_disk_full { self.room.read_reserve } else { 0 }
    }

    /// Evicts a value that is too large to spill, if memory is full of such values. Otherwise, thousands of cold keys
    /// would be evicted for each oversized value.
    pub(super) fn evict_oversized(
        &mut self,
        keyspace: &mut Keyspace,
        policy: Policy,
    ) -> Option<(usize, Box<[u8]>)> {
        let room = Some(&mut self.room).filter(|room| room.is_exhausted)?;
        keyspace.evict_oversized(&mut room.spilling, policy).inspect(|_| room.is_exhausted = false)
    }

    /// Called before a command. Spills values if background spilling has fallen behind.
    pub(super) fn spill_if_behind(&mut self, node: &mut Node<'_>) {
        let is_behind =
            |limit: u64| node.used_memory() + self.room.read_reserve > target(limit) + limit / BEHIND_PART;
        if node.limit.is_some_and(is_behind) {
            self.spill(node, false);
        }
    }

    /// Spills values for one time slice, or for longer while usage is far above the limit. With `retries`, it
    /// searches even if the last sweep found nothing.
    pub(super) fn spill(&mut self, node: &mut Node<'_>, retries: bool) {
        self.spill_for(node, 0, retries);
    }

    /// Like [`Self::spill`], but also makes space for `coming` additional bytes.
    pub(super) fn spill_for(&mut self, node: &mut Node<'_>, coming: u64, retries: bool) {
        let began = Instant::now();
        let Some(limit) = node.limit.filter(|_| node.keyspace.tier().is_some()) else {
            return (self.room.is_unfinished, self.room.awaits_disk) = (false, false);
        };
        self.room.read_reserve =
            if self.is_on { node.keyspace.read_reserve(limit as usize) as u64 } else { 0 };
        let reserve = self.room.read_reserve;
        let target = target(limit).saturating_sub(reserve);
        let mut used_at_round = u64::MAX;
        for step in 0.. {
            let (used, now) = (node.used_memory() + coming, node.clock.unix_ms);
            let (room, (live, pending)) = (&mut self.room, self.store.live_and_pending());
            room.is_disk_full = live >= room.disk_limit && node.may_refuse;
            (room.is_unfinished, room.awaits_disk) = (false, false);
            if room.is_exhausted {
                let data = node.keyspace.used_memory() as u64;
                room.exhausted_at = room.exhausted_at.min(data);
                room.is_exhausted = used > target && data <= room.exhausted_at + limit / REGROWN_PART;
            }
            if used <= target || (room.is_exhausted && !retries) {
                return;
            }
            let allowance = if node.is_heap_crowded { 0 } else { limit / HEADROOM_PART };
            let (max_pending, is_far) = (limit / HEADROOM_PART / 2, used > limit + allowance);
            let mut may_write = self.is_on && !room.is_disk_full && room.write_error.is_none();
            if may_write && room.is_crowded && !is_far {
                (room.awaits_disk, may_write) = (used > limit - max_pending, false);
            } else if may_write && pending >= max_pending {
                room.awaits_disk = used + reserve > limit - max_pending;
                // Neither a script nor the upstream's stream can be paused.
                let has_room = is_far && self.store.wait(max_pending / 2).is_ok();
                if !has_room {
                    let _ = self.store.has_synced(self.store.appended()); // starts the write immediately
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
                // The remaining values may be pinned by a snapshot or a slot migration.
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
