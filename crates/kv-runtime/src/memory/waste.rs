//! Pure memory policy: when to release free pages ("purge"), when to defragment ("compaction"), and how much
//! data the node may hold. "Waste" is fragmentation ("holes") plus allocated memory that `used_memory` does
//! not count.

const MB: u64 = 1 << 20;

/// The number of bytes to keep free in a container of this size.
pub(super) fn reserve(container: u64) -> u64 {
    (container / 32).max(6 * MB)
}

/// A sample of the process's memory usage, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reading {
    /// Resident memory, excluding the mapped executable.
    pub resident: u64,
    /// Live heap allocations.
    pub allocated: u64,
    /// `used_memory`, plus tiering buffers and spare replication stream buffers.
    pub used: u64,
    /// 0 if there is no limit.
    pub maxmemory: u64,
    /// Free memory in the container, or `None` if it has no limit.
    pub free: Option<u64>,
    /// Free memory on the host, or `None` if the container has a limit.
    pub host_free: Option<u64>,
    /// Whether there have been no recent writes, which makes even small memory savings worthwhile.
    pub is_calm: bool,
    /// Memory is temporarily held by a snapshot, a slot migration, an unfinished reply or values awaiting lazy freeing.
    pub has_transients: bool,
}

impl Reading {
    /// Fragmentation: resident memory that is not allocated.
    fn holes(&self) -> i64 {
        self.resident.cast_signed() - self.allocated.cast_signed()
    }

    /// Allocated memory that `used` does not include, such as deleted entries still occupying their pages.
    fn uncounted(&self) -> i64 {
        self.allocated.cast_signed() - self.used.cast_signed()
    }

    /// Whether memory is close to a limit, in which case defragmentation must keep up with writes.
    pub fn is_tight(&self) -> bool {
        (1..self.resident).contains(&self.maxmemory)
            || self.free_and_reserve().is_some_and(|(free, _)| free < self.used / 2)
    }

    /// The amount of waste that triggers defragmentation. Up to three times as much can accumulate before a
    /// pass completes.
    pub fn tolerance(&self) -> u64 {
        let free = self.free_and_reserve().map_or(u64::MAX, |(free, _)| free);
        let usual = match self.is_tight() {
            true => (self.used / 40).min(free / 4).max(MB),
            false => (self.used / 8).max(8 * MB),
        };
        if self.is_calm { usual.min((self.used / 128).max(MB / 2)) } else { usual }
    }

    /// Container memory to keep free for upcoming commands and defragmentation.
    fn reserve(&self, free: u64) -> u64 {
        reserve(self.resident + free)
    }

    /// The free memory that limits the data, and the part of it that must stay free. If no limit is configured, the node
    /// leaves a tenth of the memory that it could get from the host, so a small node is unaffected by a busy host.
    fn free_and_reserve(&self) -> Option<(u64, u64)> {
        let on_host = self.host_free.filter(|_| self.maxmemory == 0 && self.allocated > 0);
        let in_container = self.free.map(|free| (free, self.reserve(free)));
        in_container.or(on_host.map(|free| (free, (self.resident + free) / 10)))
    }

    /// The cap on total client buffer memory, if the container is nearly full.
    pub fn room_for_clients(&self) -> Option<u64> {
        self.free.filter(|free| *free < self.reserve(*free)).map(|free| (self.resident + free) / 16)
    }

    /// How many bytes of spare buffers the backlog and the AOF may each keep.
    pub fn room_for_spares(&self) -> u64 {
        let below_maxmemory = (self.maxmemory > 0).then(|| self.maxmemory.saturating_sub(self.resident));
        let max = if self.is_calm || self.is_tight() { 0 } else { 64 * MB };
        self.free.into_iter().chain(below_maxmemory).map(|room| room / 8).fold(max, u64::min)
    }

    /// Whether the container is too full for a snapshot to use more memory.
    pub fn is_crowded(&self) -> bool {
        self.free.is_some_and(|free| free < self.reserve(free) / 2 * 3)
    }

    /// Whether filling buffers that are allocated but not yet resident could cause an OOM kill, even without
    /// heap growth.
    pub fn can_fill_unseen(&self) -> bool {
        self.free.is_some_and(|free| self.allocated.saturating_sub(self.resident) > free / 4)
    }

    /// Whether less memory is free than the budget leaves after any request. Replicated writes can cause this.
    pub fn is_past_refusals(&self) -> bool {
        self.free.is_some_and(|free| free < self.reserve(free) / 2)
    }

    /// Whether the buffers of a running snapshot could get the process OOM-killed. `before` is the free memory before
    /// the snapshot started. A node that was almost full already may use half of that, or it could never replicate.
    pub fn is_too_full_for_snapshot(&self, before: Option<u64>) -> bool {
        let max = before.map_or(u64::MAX, |before| before / 2).min(16 * MB);
        self.free.is_some_and(|free| free < (self.reserve(free) / 3).min(max))
    }

    /// Whether the container or host is too full to add any data, even if keys could be evicted or the data comes from
    /// another site.
    pub fn is_exhausted(&self) -> bool {
        // Other processes also allocate on a host, so it needs a larger margin.
        let max_margin = if self.free.is_some() { 8 * MB } else { u64::MAX };
        self.free_and_reserve().is_some_and(|(free, reserve)| free < (reserve / 4).min(max_margin))
    }

    /// Whether the container keeps filling although it is [exhausted](Self::is_exhausted), so data is not the cause.
    pub fn is_about_to_be_killed(&self) -> bool {
        self.free.is_some_and(|free| free < (self.reserve(free) / 6).min(4 * MB))
    }
}

/// The baseline of waste that survived purging and defragmentation. Only waste above this baseline triggers
/// another attempt.
#[derive(Debug, Default)]
pub struct Waste {
    /// The low-water mark of fragmentation since the last purge.
    unpurged: i64,
    /// The low-water marks of fragmentation and uncounted memory since the last unproductive defragmentation.
    holes: i64,
    uncounted: i64,
    /// The fragmentation at the start of the running defragmentation.
    holes_before: Option<i64>,
    /// Peak counted memory since the container or host became nearly full.
    max: u64,
    /// The amount deducted from `maxmemory` to compensate for persistent waste.
    excess: u64,
}

impl Waste {
    /// Purge before free pages exceed this size, regardless of the dataset size.
    const PURGED: u64 = 16 * MB;

    /// Lowers the baselines if waste has decreased.
    pub fn note(&mut self, now: &Reading) {
        self.unpurged = self.unpurged.min(now.holes());
        self.holes = self.holes.min(now.holes());
        self.uncounted = self.uncounted.min(now.uncounted());
    }

    /// Whether free pages should be released. This is tried before defragmentation, because it moves no data.
    pub fn needs_purge(&self, now: &Reading) -> bool {
        now.holes() - self.unpurged > (now.tolerance() / 2).min(Self::PURGED).cast_signed()
    }

    /// Whether there are too many free pages to release synchronously on the data thread.
    pub fn needs_long_purge(&self, now: &Reading) -> bool {
        now.holes() - self.unpurged > 2 * Self::PURGED.cast_signed()
    }

    pub fn needs_compaction(&self, now: &Reading) -> bool {
        self.reclaimable(now) > now.tolerance()
    }

    /// Records the start of a defragmentation. It cannot prove that later fragmentation is lasting.
    pub fn begin_compaction(&mut self, now: &Reading) {
        self.holes_before = Some(now.holes());
    }

    /// The waste that defragmentation may reclaim.
    fn reclaimable(&self, now: &Reading) -> u64 {
        (now.holes() - self.holes + now.uncounted() - self.uncounted).max(0).cast_unsigned()
    }

    /// Records a completed purge. `gained` is the number of bytes that the preceding defragmentation, if any,
    /// moved or truncated.
    pub fn purged(&mut self, now: &Reading, gained: Option<u64>) {
        self.unpurged = now.holes();
        let examined = self.holes_before.take().map_or(now.holes(), |before| before.min(now.holes()));
        if gained.is_some_and(|gained| gained < now.tolerance() / 2) {
            (self.holes, self.uncounted) = (examined, now.uncounted());
        }
    }

    /// Returns an effective limit below `maxmemory` if the process would otherwise grow too large. `counted`
    /// is the memory that the limit applies to. `for_replicas` is memory held for replicas, which is released
    /// separately under memory pressure.
    pub fn ceiling(&mut self, now: &Reading, counted: u64, for_replicas: u64) -> Option<u64> {
        let lasting = (self.holes + self.uncounted).max(0).cast_unsigned();
        let excess = lasting.saturating_sub((now.maxmemory / 14).max(32 * MB)).min(now.maxmemory / 4);
        self.excess = if now.has_transients { self.excess.min(excess) } else { excess };
        let by_waste = (self.excess > 0 && now.allocated > 0).then(|| now.maxmemory - self.excess);
        let maxmemory = if now.maxmemory == 0 { u64::MAX } else { now.maxmemory };
        let little = now.free_and_reserve().filter(|(free, reserve)| *free < 4 * reserve);
        self.max = if little.is_some() { self.max.max(counted) } else { 0 };
        let by_free_memory = little.map(|(free, reserve)| {
            // Eviction turns counted memory into reclaimable waste, and defragmentation turns that into free
            // memory, so this sum is invariant.
            let room = counted + self.reclaimable(now) + free + for_replicas;
            // Losing more than half of the data's memory indicates a malfunction, which should not evict
            // every key.
            room.saturating_sub(reserve).max(self.max / 2)
        });
        by_waste.into_iter().chain(by_free_memory).min().filter(|ceiling| *ceiling < maxmemory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(resident: u64, allocated: u64, used: u64) -> Reading {
        Reading {
            resident: resident * MB,
            allocated: allocated * MB,
            used: used * MB,
            maxmemory: 400 * MB,
            free: None,
            host_free: None,
            is_calm: false,
            has_transients: false,
        }
    }

    /// The state after a defragmentation that reclaimed nothing.
    fn settled(now: &Reading) -> Waste {
        let mut waste = Waste::default();
        waste.purged(now, Some(0));
        waste
    }

    #[test]
    fn a_snapshot_is_aborted_only_if_memory_has_run_out_since_it_started() {
        let with_free = |free| Reading { free: Some(free), ..reading(60, 58, 50) };
        assert!(!with_free(3 * MB).is_too_full_for_snapshot(Some(30 * MB)));
        assert!(with_free(MB).is_too_full_for_snapshot(Some(30 * MB)));
        assert!(!with_free(MB).is_too_full_for_snapshot(Some(2 * MB)));
        assert!(with_free(MB / 2).is_too_full_for_snapshot(Some(2 * MB)));
        assert!(!reading(60, 58, 50).is_too_full_for_snapshot(None));
    }

    #[test]
    fn spare_buffers_take_only_memory_that_nobody_needs() {
        let busy = Reading { resident: 100 * MB, used: 100 * MB, ..Reading::default() };
        assert_eq!(busy.room_for_spares(), 64 * MB);
        assert_eq!(Reading { free: Some(80 * MB), ..busy }.room_for_spares(), 10 * MB);
        assert_eq!(Reading { maxmemory: 108 * MB, ..busy }.room_for_spares(), MB);
        assert_eq!(Reading { maxmemory: 90 * MB, ..busy }.room_for_spares(), 0);
        assert_eq!(Reading { free: Some(40 * MB), ..busy }.room_for_spares(), 0);
        assert_eq!(Reading { is_calm: true, ..busy }.room_for_spares(), 0);
    }

    #[test]
    fn fragmentation_that_arises_during_an_unproductive_pass_gets_another_pass() {
        let mut waste = Waste::default();
        waste.begin_compaction(&reading(109, 100, 100));
        let after_deletions = reading(43, 25, 25);
        waste.purged(&after_deletions, Some(MB));
        assert!(waste.needs_compaction(&Reading { is_calm: true, ..after_deletions }));
    }

    #[test]
    fn waste_that_stays_is_no_reason_to_work_again() {
        let now = reading(425, 415, 400);
        let mut waste = Waste::default();
        assert!(waste.needs_purge(&now) && waste.needs_compaction(&now));
        waste.purged(&now, Some(20 * MB));
        assert!(!waste.needs_purge(&now) && waste.needs_compaction(&now), "the last one was worth it");
        waste.purged(&now, Some(MB));
        assert!(!waste.needs_compaction(&now));
        assert!(waste.needs_compaction(&reading(436, 420, 400)));
        assert!(!waste.needs_compaction(&reading(336, 320, 300)), "no limit is near");
        assert!(waste.needs_compaction(&Reading { is_calm: true, ..reading(336, 320, 300) }));
    }

    #[test]
    fn holes_that_another_thread_leaves_are_noticed() {
        let mut waste = settled(&reading(410, 405, 100));
        let freed = reading(410, 105, 100);
        waste.note(&freed);
        assert!(waste.needs_purge(&freed) && waste.needs_compaction(&freed));
    }

    #[test]
    fn much_lasting_waste_is_taken_from_maxmemory() {
        let ceiling = |now: Reading| settled(&now).ceiling(&now, now.used, 0).map(|bytes| bytes / MB);
        assert_eq!(ceiling(reading(430, 420, 400)), None);
        assert_eq!(ceiling(reading(482, 420, 400)), Some(350));
        assert_eq!(ceiling(reading(900, 890, 400)), Some(300));
        assert_eq!(ceiling(Reading { has_transients: true, ..reading(900, 890, 400) }), None);
        let now = reading(482, 420, 400);
        let mut waste = settled(&now);
        for has_transients in [false, true] {
            assert_eq!(waste.ceiling(&Reading { has_transients, ..now }, now.used, 0), Some(350 * MB));
        }
        assert_eq!(ceiling(Reading { maxmemory: 0, ..reading(900, 890, 400) }), None);
    }

    #[test]
    fn a_node_without_any_limit_leaves_a_tenth_of_what_the_host_could_give_it() {
        let on_host = |resident: u64, free: u64| Reading {
            host_free: Some(free * MB),
            maxmemory: 0,
            ..reading(resident, resident, resident)
        };
        let ceiling = |now: Reading| settled(&now).ceiling(&now, now.used, 0).map(|bytes| bytes / MB);
        assert_eq!(ceiling(on_host(500, 500)), None);
        assert_eq!([ceiling(on_host(700, 300)), ceiling(on_host(950, 50))], [Some(900); 2]);
        assert!(3 * on_host(900, 100).tolerance() < 100 * MB, "fragmentation must fit in the reserve");
        assert!(!on_host(950, 50).is_exhausted() && on_host(980, 20).is_exhausted());
        assert_eq!(ceiling(on_host(20, 50)), None, "a small node on a busy host");
        assert_eq!(ceiling(Reading { maxmemory: 990 * MB, ..on_host(950, 50) }), None);
    }

    #[test]
    fn the_ceiling_of_a_full_container_stays_while_keys_are_evicted() {
        let within = |resident: u64, allocated, used| Reading {
            free: Some((512 - resident) * MB),
            maxmemory: 0,
            ..reading(resident, allocated, used)
        };
        let mut waste = settled(&within(110, 105, 100));
        let mut ceiling = |now: Reading| waste.ceiling(&now, now.used, 0).map(|bytes| bytes / MB);
        assert_eq!(ceiling(within(310, 305, 300)), None);
        for now in [within(502, 497, 492), within(502, 491, 486), within(496, 491, 486)] {
            assert_eq!(ceiling(now), Some(486));
        }
        let crowded = |used| Reading { free: Some(0), ..within(used + 10, used + 5, used) };
        assert_eq!(
            [400, 250, 200].map(|used| ceiling(crowded(used))),
            [387, 246, 246].map(Some),
            "by a neighbour"
        );
        assert!(!within(502, 497, 492).is_exhausted() && within(509, 504, 499).is_exhausted());
    }
}
