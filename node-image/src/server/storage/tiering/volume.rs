//! Decides from figures alone how the volume is shared. Only a rewrite of the append-only file frees that file and the segments
//! that it names, so there must always be room for a new base.

/// Live values may take this part of the volume at most. The rest is for garbage, its compaction, and the append-only file.
const LIVE_PART: u64 = 2;

/// Beside a new base, this part stays free for the copies of one compaction, and for the writes between two looks.
const RESERVE_PART: u64 = 10;

/// A rewrite that is worth its cost begins this part before writes would have to wait for it.
const EARLY_PART: u64 = 8;

/// A rewrite that frees less than this part is no help.
const USEFUL_PART: u64 = 64;

/// The volume is looked at whenever this part of it has been written.
const LOOK_PART: u64 = 128;

/// Writes slow down from this part before they would have to stop: from the first rate to the second, in bytes a second.
const SLOWDOWN_PART: u64 = 5;
const FASTEST: u64 = 256 << 20;
const SLOWEST: u64 = 1 << 20;

/// The volume at one moment, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Volume {
    /// What the files may take.
    pub(super) size: u64,
    /// What the segments and the append-only file take.
    pub(super) taken: u64,
    /// What a new base would take; 0 without an append-only file.
    pub(super) base: u64,
    /// What a rewrite would free.
    pub(super) gain: u64,
    /// What compaction would free.
    pub(super) garbage: u64,
}

impl Volume {
    fn free(self) -> u64 {
        self.size.saturating_sub(self.taken)
    }

    fn reserve(self) -> u64 {
        self.base + self.size / RESERVE_PART
    }

    /// The limit of live values. With their garbage they leave room for two bases and the reserve.
    pub(super) fn live_limit(self) -> u64 {
        let rest = self.size.saturating_sub(2 * self.base + self.size / EARLY_PART);
        (self.size / LIVE_PART).min(rest / 4 * 3)
    }

    /// Whether writes should wait until space has come back, and some can.
    pub(super) fn is_crowded(self) -> bool {
        self.free() < self.reserve() && self.can_gain()
    }

    fn can_gain(self) -> bool {
        self.gain.max(self.garbage) > self.size / USEFUL_PART
    }

    /// The bytes of writes in a second, if they should leave compaction the time to catch up. So each waits a little, and none for a
    /// whole compaction and rewrite.
    pub(super) fn write_rate(self) -> Option<u64> {
        let left = self.free().saturating_sub(self.reserve()) as f64 / (self.size / SLOWDOWN_PART) as f64;
        (left < 1.0 && self.can_gain()).then(|| SLOWEST.max((FASTEST as f64 * left * left) as u64))
    }

    pub(super) fn needs_rewrite(self) -> bool {
        let is_cheap = self.gain > self.base / 2 && self.free() < self.reserve() + self.size / EARLY_PART;
        self.gain > self.size / USEFUL_PART && (is_cheap || self.is_crowded())
    }

    /// Whether a compaction may begin. Its copies must not take the room of a rewrite that would help.
    pub(super) fn may_compact(self) -> bool {
        !(self.is_crowded() && self.needs_rewrite())
    }

    /// How many bytes may be written until the next look.
    pub(super) fn until_next_look(self) -> u64 {
        self.size / LOOK_PART
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_slow_down_step_by_step_before_they_stop() {
        const GB: u64 = 1 << 30;
        let at =
            |taken| Volume { size: 100 * GB, taken: taken * GB, base: 5 * GB, gain: 0, garbage: 10 * GB };
        assert_eq!(at(65).write_rate(), None);
        let rates: Vec<_> = (66..85).map(|taken| at(taken).write_rate().unwrap()).collect();
        assert!(rates.is_sorted_by(|earlier, later| earlier > later), "{rates:?}");
        assert_eq!((rates.last(), at(85).is_crowded(), at(86).is_crowded()), (Some(&SLOWEST), false, true));
        assert_eq!(Volume { garbage: 0, ..at(84) }.write_rate(), None);
        assert_eq!(Volume::default().write_rate(), None);
    }

    #[test]
    fn a_full_volume_is_crowded_only_by_what_can_be_freed() {
        const BASE: u64 = 1 << 30;
        for size in (3..100).map(|times| times * BASE) {
            let empty = Volume { size, base: BASE, ..Volume::default() };
            // Compaction leaves garbage of a sixth.
            let (live, gain) = (empty.live_limit(), size / USEFUL_PART);
            let rested = Volume { taken: live + live / 6 + BASE + gain, gain, ..empty };
            assert!(live > 0 && !rested.is_crowded(), "{rested:?}");
            let crowded = Volume { taken: size - BASE, gain: gain + 1, ..empty };
            assert!(crowded.is_crowded() && crowded.needs_rewrite() && !crowded.may_compact());
            let sparse = Volume { gain: 0, garbage: gain + 1, ..crowded };
            assert!(sparse.is_crowded() && sparse.may_compact());
            assert!(!Volume { garbage: 0, ..sparse }.is_crowded());
        }
        assert_eq!(Volume { size: 10 * BASE, base: BASE, ..Volume::default() }.live_limit(), 5 * BASE);
    }
}
