//! Decides from figures alone: when memory is returned, when the data is compacted, and how much of it the node may hold.

const MB: u64 = 1 << 20;

/// The memory of the process at one moment, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Reading {
    /// What the process has from the system, without its program's file.
    pub(crate) resident: u64,
    /// The blocks of the heap that are in use.
    pub(crate) allocated: u64,
    /// `used_memory`, the buffers of tiering, and the spare ones of the stream.
    pub(crate) used: u64,
    /// 0 if there is no limit.
    pub(crate) maxmemory: u64,
    /// What the container leaves to the process; `None` if it has no limit.
    pub(crate) free: Option<u64>,
    /// Nothing has been written for a while. So there is time for small gains, and they last.
    pub(crate) is_calm: bool,
    /// Memory is taken for a while only: by a snapshot, a slot move, or values that wait to be freed.
    pub(crate) has_transients: bool,
}

impl Reading {
    /// Resident memory that is in no block.
    fn holes(&self) -> i64 {
        self.resident.cast_signed() - self.allocated.cast_signed()
    }

    /// Memory in blocks that `used` does not count, such as that of removed entries in their pages.
    fn uncounted(&self) -> i64 {
        self.allocated.cast_signed() - self.used.cast_signed()
    }

    /// Whether a limit is near. Compaction must then keep up with the writes.
    pub(crate) fn is_tight(&self) -> bool {
        (1..self.resident).contains(&self.maxmemory) || self.free.is_some_and(|free| free < self.used / 2)
    }

    /// The waste that is worth a compaction. Up to three times as much can arise before one has ended.
    pub(crate) fn tolerance(&self) -> u64 {
        let usual = match self.is_tight() {
            true => (self.used / 40).min(self.free.unwrap_or(u64::MAX) / 4).max(MB),
            false => (self.used / 8).max(8 * MB),
        };
        if self.is_calm { usual.min((self.used / 128).max(MB / 2)) } else { usual }
    }

    /// The part of the container that the data must leave free, for what the next commands and compaction need.
    fn reserve(&self, free: u64) -> u64 {
        ((self.resident + free) / 32).max(6 * MB)
    }

    /// The most that all clients' buffers may take, if the container is nearly full.
    pub(crate) fn room_for_clients(&self) -> Option<u64> {
        self.free.filter(|free| *free < self.reserve(*free)).map(|free| (self.resident + free) / 16)
    }

    /// The bytes of spare buffers that the backlog may keep, and the append-only file as well.
    pub(crate) fn room_for_spares(&self) -> u64 {
        let below_maxmemory = (self.maxmemory > 0).then(|| self.maxmemory.saturating_sub(self.resident));
        let most = if self.is_calm || self.is_tight() { 0 } else { 64 * MB };
        self.free.into_iter().chain(below_maxmemory).map(|room| room / 8).fold(most, u64::min)
    }

    /// Whether the container has no room for more of a snapshot.
    pub(crate) fn is_crowded(&self) -> bool {
        self.free.is_some_and(|free| free < self.reserve(free) / 2 * 3)
    }

    /// Whether buffers have so much room left that filling it could end the process, without any growth of the heap.
    pub(crate) fn can_fill_unseen(&self) -> bool {
        self.free.is_some_and(|free| self.allocated.saturating_sub(self.resident) > free / 4)
    }

    /// Whether the container is so full that nothing may be added, whatever could be evicted.
    pub(crate) fn is_exhausted(&self) -> bool {
        self.free.is_some_and(|free| free < (self.reserve(free) / 4).min(8 * MB))
    }
}

/// The waste that has stayed in spite of purging and compaction. Only waste beyond it is a reason to try again.
#[derive(Debug, Default)]
pub(crate) struct Waste {
    /// The holes after the last purge, or fewer if there have been fewer since.
    unpurged: i64,
    /// The same for holes and uncounted memory after the last compaction that gained little.
    holes: i64,
    uncounted: i64,
    /// The most counted memory since the container has been nearly full.
    most: u64,
    /// What is taken from `maxmemory` for lasting waste.
    excess: u64,
}

impl Waste {
    /// Free pages are returned before there are more than this, however large the data is.
    const PURGED: u64 = 16 * MB;

    /// Notes waste that has gone.
    pub(crate) fn note(&mut self, now: &Reading) {
        self.unpurged = self.unpurged.min(now.holes());
        self.holes = self.holes.min(now.holes());
        self.uncounted = self.uncounted.min(now.uncounted());
    }

    /// Whether free pages should be returned. This comes first, since it moves nothing.
    pub(crate) fn needs_purge(&self, now: &Reading) -> bool {
        now.holes() - self.unpurged > (now.tolerance() / 2).min(Self::PURGED).cast_signed()
    }

    /// Whether there are so many free pages that the data thread should not wait until the system has them.
    pub(crate) fn needs_long_purge(&self, now: &Reading) -> bool {
        now.holes() - self.unpurged > 2 * Self::PURGED.cast_signed()
    }

    pub(crate) fn needs_compaction(&self, now: &Reading) -> bool {
        self.reclaimable(now) > now.tolerance()
    }

    /// The waste that a compaction may remove.
    fn reclaimable(&self, now: &Reading) -> u64 {
        (now.holes() - self.holes + now.uncounted() - self.uncounted).max(0).cast_unsigned()
    }

    /// Notes the end of a purge. `gained` is what the compaction before it has moved or cut off, if there was one.
    pub(crate) fn purged(&mut self, now: &Reading, gained: Option<u64>) {
        self.unpurged = now.holes();
        if gained.is_some_and(|gained| gained < now.tolerance() / 2) {
            (self.holes, self.uncounted) = (now.holes(), now.uncounted());
        }
    }

    /// A limit below `maxmemory`, if the process would be too large otherwise. `counted` is the memory that it limits. `for_replicas`
    /// is the memory of replicas, which is given up in another way when memory is short.
    pub(crate) fn ceiling(&mut self, now: &Reading, counted: u64, for_replicas: u64) -> Option<u64> {
        let lasting = (self.holes + self.uncounted).max(0).cast_unsigned();
        let excess = lasting.saturating_sub((now.maxmemory / 14).max(32 * MB)).min(now.maxmemory / 4);
        self.excess = if now.has_transients { self.excess.min(excess) } else { excess };
        let by_waste = (self.excess > 0 && now.allocated > 0).then(|| now.maxmemory - self.excess);
        let maxmemory = if now.maxmemory == 0 { u64::MAX } else { now.maxmemory };
        let little = now.free.filter(|free| *free < 4 * now.reserve(*free));
        self.most = if little.is_some() { self.most.max(counted) } else { 0 };
        let by_container = little.map(|free| {
            // Eviction turns counted memory into reclaimable waste, and compaction turns that into free memory. So this sum stays.
            let room = counted + self.reclaimable(now) + free + for_replicas;
            // What takes more than half of the data's memory is a fault, which should not cost all keys.
            room.saturating_sub(now.reserve(free)).max(self.most / 2)
        });
        by_waste.into_iter().chain(by_container).min().filter(|ceiling| *ceiling < maxmemory)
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
            is_calm: false,
            has_transients: false,
        }
    }

    /// The state after a compaction that gained nothing.
    fn settled(now: &Reading) -> Waste {
        let mut waste = Waste::default();
        waste.purged(now, Some(0));
        waste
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
