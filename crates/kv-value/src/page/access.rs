//! Tracks access recency or frequency for the LRU and LFU eviction policies. The access metadata takes 32 bits per entry,
//! and entries carry it only while the policy needs it.
//!
//! ```text
//! LRU   0 | time of the last access (31)
//! LFU   1 | generation of the last access (5) | recent hits (2) | minute of the last access (16) | counter (8)
//! ```
//!
//! The LFU counter is the logarithmic counter of Redis, which `OBJECT FREQ` reports. It changes too slowly to tell new
//! keys apart, so eviction compares a key's idle time with its recent hits instead. That idle time is measured in
//! [generations](Generation), and so does not depend on the request rate.
//!
//! Source: <https://redis.io/docs/latest/develop/reference/eviction/>

/// Initial LFU counter.
const LFU_INITIAL: u32 = 5;
const LFU_MAX: u32 = 255;
const LFU_FLAG: u32 = 1 << 31;

/// The LRU clock counts ticks of this many milliseconds, and wraps after 397 days.
const TICK_MS: u64 = 16;
const CLOCK_MASK: u32 = LFU_FLAG - 1;
/// A longer idle time means that the clock was set back.
const LONGEST_IDLE: u32 = CLOCK_MASK - CLOCK_MASK / 16;

/// The eviction score that each generation of idle time adds, by the number of recent hits.
const COSTS: [u64; 4] = [480, 48, 10, 5];
const MAX_HITS: u32 = 3;
/// The recent hits of a key that is created again soon after its eviction.
const RETURNING_HITS: u32 = 2;
/// A key with at least this LFU counter keeps its recent hits however long it is idle.
const FREQUENT: u32 = LFU_INITIAL + 4;
/// The idle time in generations after which a key loses a recent hit. The sweep visits each key at least every 10
/// generations, so idle times stay below [`Generation::COUNT`]. The exception is a key with a TTL in a slot
/// with very many persistent keys, which may then appear younger than it is.
const LONGEST_AGE: u32 = 21;

/// A clock that advances with the number of evictions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Generation(u32);

impl Generation {
    const COUNT: u32 = 32;

    pub fn next(self) -> Self {
        Self((self.0 + 1) % Self::COUNT)
    }

    fn since(self, earlier: Self) -> u32 {
        self.0.wrapping_sub(earlier.0) % Self::COUNT
    }
}

/// The access metadata of an LFU policy.
#[derive(Clone, Copy, Debug)]
struct Lfu {
    generation: Generation,
    hits: u32,
    minute: u32,
    counter: u32,
}

impl Lfu {
    #[inline]
    fn of(access: Option<u32>) -> Option<Self> {
        let bits = access.filter(|bits| bits & LFU_FLAG != 0)?;
        let generation = Generation((bits >> 26) % Generation::COUNT);
        Some(Self {
            generation,
            hits: bits >> 24 & MAX_HITS,
            minute: bits >> 8 & 0xffff,
            counter: bits & LFU_MAX,
        })
    }

    #[inline]
    fn bits(self) -> u32 {
        LFU_FLAG | self.generation.0 << 26 | self.hits << 24 | self.minute << 8 | self.counter
    }
}

/// A key's access metadata, as stored in snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// Seconds since the last access.
    Idle(u64),
    /// Access frequency, on a logarithmic scale from 0 to 255.
    Frequency(u8),
}

/// Which access metadata the keyspace records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Tracking {
    /// Accesses are not tracked.
    #[default]
    Off,
    /// The last access time (LRU).
    Recency,
    /// The access frequency (LFU).
    Frequency {
        /// `lfu-log-factor`: how slowly the counter grows.
        log_factor: u32,
        /// `lfu-decay-time`: minutes per counter decrement, or 0 to disable decay.
        decay_minutes: u32,
    },
}

impl Tracking {
    /// Returns a key's access metadata after an access at `now` (Unix milliseconds). `before` is the previous metadata.
    /// `was_evicted` is called if the key is new.
    #[inline]
    #[doc(hidden)]
    pub fn used(
        self,
        before: Option<u32>,
        (now, generation): (u64, Generation),
        random: &mut fastrand::Rng,
        was_evicted: impl FnOnce() -> bool,
    ) -> Option<u32> {
        let log_factor = match self {
            Self::Off => return None,
            Self::Recency => return Some(ticks(now)),
            Self::Frequency { log_factor, .. } => log_factor,
        };
        let (hits, counter) = match Lfu::of(before) {
            None => (if was_evicted() { RETURNING_HITS } else { 0 }, LFU_INITIAL),
            Some(Lfu { hits, .. }) => {
                let counter = self.frequency(before, now);
                let odds = u64::from(counter.saturating_sub(LFU_INITIAL)) * u64::from(log_factor);
                ((hits + 1).min(MAX_HITS), counter + u32::from(counter < LFU_MAX && random.u64(..=odds) == 0))
            }
        };
        Some(Lfu { generation, hits, minute: minutes(now), counter }.bits())
    }

    /// Converts access metadata to its snapshot form. Returns `None` if nothing is recorded.
    pub(crate) fn usage(self, access: Option<u32>, now: u64) -> Option<Usage> {
        match self {
            Self::Off => None,
            Self::Recency => Some(Usage::Idle(idle_seconds(access, now)?.into())),
            Self::Frequency { .. } => {
                Lfu::of(access).and(Some(Usage::Frequency(self.frequency(access, now) as u8)))
            }
        }
    }

    /// Restores access metadata from its snapshot form.
    #[doc(hidden)]
    pub fn restored(self, usage: Option<Usage>, now: u64, generation: Generation) -> Option<u32> {
        match (self, usage?) {
            (Self::Recency, Usage::Idle(idle)) => {
                let idle = idle.saturating_mul(1000).div_ceil(TICK_MS).min(LONGEST_IDLE.into()) as u32;
                Some(ticks(now).wrapping_sub(idle) & CLOCK_MASK)
            }
            (Self::Frequency { .. }, Usage::Frequency(frequency)) => {
                let counter = u32::from(frequency);
                let hits = counter.saturating_sub(LFU_INITIAL).min(MAX_HITS);
                Some(Lfu { generation, hits, minute: minutes(now), counter }.bits())
            }
            _ => None,
        }
    }

    /// A key's access frequency, on a logarithmic scale from 0 to 255.
    #[doc(hidden)]
    pub fn frequency(self, access: Option<u32>, now: u64) -> u32 {
        let Self::Frequency { decay_minutes, .. } = self else { return 0 };
        let Some(Lfu { minute, counter, .. }) = Lfu::of(access) else { return LFU_INITIAL };
        let elapsed = minutes(now).wrapping_sub(minute) & 0xffff;
        counter.saturating_sub(elapsed.checked_div(decay_minutes).unwrap_or(0))
    }

    /// A key's idle time, or its inverted access frequency. Values with a higher result are spilled to disk first.
    #[doc(hidden)]
    pub fn idleness(self, access: Option<u32>, now: u64) -> u64 {
        match self {
            Self::Off => 0,
            Self::Recency => idle_ticks(access, now).unwrap_or(CLOCK_MASK).into(),
            Self::Frequency { .. } => (LFU_MAX - self.frequency(access, now)).into(),
        }
    }

    /// A key's eviction score. Higher scores are evicted first, and keys without metadata have the highest.
    #[inline]
    #[doc(hidden)]
    pub fn score(self, access: Option<u32>, now: u64, generation: Generation) -> u64 {
        let Self::Frequency { .. } = self else { return self.idleness(access, now) };
        let Some(lfu) = Lfu::of(access) else { return u64::MAX };
        // A key that was used in this generation has been idle for a fraction of one.
        let tenths = u64::from(10 * generation.since(lfu.generation) + 3);
        let cost = COSTS.get(lfu.hits as usize).copied().unwrap_or_default();
        // The counter decides between otherwise equal keys, such as those of a cache that has just become full.
        (tenths * cost) << 8 | u64::from(LFU_MAX - self.frequency(access, now))
    }

    /// Returns new metadata for a key that has been idle for many generations. The sweep calls this for the keys it keeps.
    #[inline]
    #[doc(hidden)]
    pub fn aged(self, access: Option<u32>, now: u64, generation: Generation) -> Option<u32> {
        let lfu = Lfu::of(access).filter(|lfu| generation.since(lfu.generation) > LONGEST_AGE)?;
        let aged = match lfu.hits.checked_sub(1).filter(|_| self.frequency(access, now) < FREQUENT) {
            Some(hits) => Lfu { generation, hits, ..lfu },
            None => Lfu { generation: Generation(generation.since(Generation(LONGEST_AGE))), ..lfu },
        };
        Some(aged.bits())
    }
}

/// Seconds since a key was last accessed, if it has the metadata of [`Tracking::Recency`].
pub fn idle_seconds(access: Option<u32>, now: u64) -> Option<u32> {
    Some((u64::from(idle_ticks(access, now)?) * TICK_MS / 1000) as u32)
}

#[inline]
fn idle_ticks(access: Option<u32>, now: u64) -> Option<u32> {
    let idle = ticks(now).wrapping_sub(access.filter(|bits| bits & LFU_FLAG == 0)?) & CLOCK_MASK;
    Some(if idle > LONGEST_IDLE { 0 } else { idle })
}

fn ticks(now: u64) -> u32 {
    (now / TICK_MS) as u32 & CLOCK_MASK
}

fn minutes(now: u64) -> u32 {
    (now / 60_000) as u32 & 0xffff
}

#[cfg(test)]
mod tests {
    use super::*;

    const LFU: Tracking = Tracking::Frequency { log_factor: 10, decay_minutes: 1 };
    const NOW: u64 = 1_900_000_000_000;

    const FIRST: Generation = Generation(0);

    fn used(tracking: Tracking, before: Option<u32>, random: &mut fastrand::Rng) -> Option<u32> {
        tracking.used(before, (NOW, FIRST), random, || false)
    }

    #[test]
    fn idle_time_is_that_since_the_last_use() {
        let random = &mut fastrand::Rng::with_seed(1);
        let used = used(Tracking::Recency, None, random);
        assert_eq!(idle_seconds(used, NOW + 90_500), Some(90));
        assert_eq!(idle_seconds(used, NOW - 90_500), Some(0), "the clock was set back");
        assert_eq!(idle_seconds(self::used(LFU, None, random), NOW), None);
        assert!(Tracking::Recency.idleness(None, NOW) > Tracking::Recency.idleness(used, NOW + 1_000_000));
        assert_eq!(self::used(Tracking::Off, used, random), None);
    }

    #[test]
    fn a_snapshot_keeps_the_account() {
        let random = &mut fastrand::Rng::with_seed(1);
        let used = used(Tracking::Recency, None, random);
        assert_eq!(Tracking::Recency.usage(used, NOW + 90_000), Some(Usage::Idle(90)));
        assert_eq!(Tracking::Recency.restored(Some(Usage::Idle(90)), NOW + 90_000, FIRST), used);
        let often = LFU.restored(Some(Usage::Frequency(200)), NOW, FIRST);
        assert_eq!(LFU.usage(often, NOW + 3 * 60_000), Some(Usage::Frequency(197)));
        assert_eq!(LFU.usage(often, NOW), Some(Usage::Frequency(200)));
        for (tracking, usage) in [(LFU, Usage::Idle(1)), (Tracking::Recency, Usage::Frequency(1))] {
            assert_eq!(
                tracking.restored(Some(usage), NOW, FIRST),
                None,
                "another policy asks for another account"
            );
        }
        assert_eq!(Tracking::Off.usage(used, NOW), None);
    }

    #[test]
    fn the_counter_grows_slowly_and_decays() {
        let random = &mut fastrand::Rng::with_seed(1);
        let mut access = used(LFU, None, random);
        assert_eq!(LFU.frequency(access, NOW), 5);
        let mut after = Vec::new();
        for uses in [100, 1_000, 100_000] {
            for _ in 0..uses {
                access = used(LFU, access, random);
            }
            after.push(LFU.frequency(access, NOW));
        }
        // For a factor of 10, the Redis documentation lists 10 after 100 hits, 18 after 1000, and 142 after
        // 100,000.
        assert!(
            (7..=14).contains(&after[0]) && (15..=24).contains(&after[1]) && (125..=160).contains(&after[2]),
            "{after:?}"
        );
        assert_eq!(LFU.frequency(access, NOW + 10 * 60_000), after[2] - 10);
        assert_eq!(LFU.frequency(access, NOW + 1000 * 60_000), 0);
    }
}
