//! Pure functions that budget the volume's space. Only an AOF rewrite frees the AOF and the segments that it
//! references, so there must always be space for a new base file.

/// Live values may use at most `size / LIVE_PART`. The rest is for garbage, compaction and the AOF.
const LIVE_PART: u64 = 2;

/// In addition to space for a new base, `size / RESERVE_PART` is kept free for one compaction's output and
/// for the writes between two checks.
const RESERVE_PART: u64 = 10;

/// A worthwhile rewrite starts `size / EARLY_PART` bytes before writes would have to be paused.
const EARLY_PART: u64 = 8;

/// A rewrite that frees less than `size / USEFUL_PART` is not worthwhile.
const USEFUL_PART: u64 = 64;

/// The volume is checked after every `size / CHECK_PART` bytes written.
const CHECK_PART: u64 = 128;

/// Throttling starts `size / SLOWDOWN_PART` bytes before writes would have to stop, and goes from `FASTEST`
/// down to `SLOWEST` bytes per second.
const SLOWDOWN_PART: u64 = 5;
const FASTEST: u64 = 256 << 20;
const SLOWEST: u64 = 1 << 20;

/// Volume usage at one point in time, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Volume {
    /// Space available to the node's files.
    pub(super) size: u64,
    /// Space used by the segments and the AOF.
    pub(super) taken: u64,
    /// Estimated size of a new AOF base, or 0 if there is no AOF.
    pub(super) base: u64,
    /// Space that a rewrite would free.
    pub(super) gain: u64,
    /// Space that compaction would free.
    pub(super) garbage: u64,
}

impl Volume {
    fn free(self) -> u64 {
        self.size.saturating_sub(self.taken)
    }

    fn reserve(self) -> u64 {
        self.base + self.size / RESERVE_PART
    }

    /// Maximum size of the live values. Together with their garbage, they must leave space for two base files
    /// and the reserve.
    pub(super) fn live_limit(self) -> u64 {
        let rest = self.size.saturating_sub(2 * self.base + self.size / EARLY_PART);
        (self.size / LIVE_PART).min(rest / 4 * 3)
    }

    /// Whether writes should be paused because free space is low and some can be reclaimed.
    pub(super) fn is_crowded(self) -> bool {
        self.free() < self.reserve() && self.can_gain()
    }

    fn can_gain(self) -> bool {
        self.gain.max(self.garbage) > self.size / USEFUL_PART
    }

    /// The write rate limit in bytes per second, if compaction needs time to catch up. Throttling delays
    /// every write a little instead of stalling some for a whole compaction and rewrite.
    pub(super) fn write_rate(self) -> Option<u64> {
        let left = self.free().saturating_sub(self.reserve()) as f64 / (self.size / SLOWDOWN_PART) as f64;
        (left < 1.0 && self.can_gain()).then(|| SLOWEST.max((FASTEST as f64 * left * left) as u64))
    }

    pub(super) fn needs_rewrite(self) -> bool {
        let is_cheap = self.gain > self.base / 2 && self.free() < self.reserve() + self.size / EARLY_PART;
        self.gain > self.size / USEFUL_PART && (is_cheap || self.is_crowded())
    }

    /// Whether a compaction may start. Its output must not use up the space needed for a worthwhile rewrite.
    pub(super) fn may_compact(self) -> bool {
        !(self.is_crowded() && self.needs_rewrite())
    }

    /// Number of bytes that may be written before the next check.
    pub(super) fn until_next_check(self) -> u64 {
        self.size / CHECK_PART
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
            // Compaction leaves behind garbage of a sixth of the live size.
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
