//! Estimates each replica's staleness, and derives its share of reads from that.
//!
//! The proxy polls masters and replicas for their replication offsets. A replica that has reached a polled
//! master offset has every write that the master had at the time of that poll. Staleness therefore depends
//! only on the proxy's clock, and is also correct for chained replicas and idle masters.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Microseconds since the proxy started. 0 means never.
pub type Micros = u64;

/// The weight of a replica with fresh data.
pub const FULL: u32 = 100;

/// How long an excluded replica must stay fresh before it serves reads again.
pub const RECOVERY: Micros = 3_000_000;

/// Maximum number of offsets kept per master.
const MAX_OFFSETS: usize = 256;

/// The offsets that a master has reported.
#[derive(Debug, Default)]
pub struct History {
    replid: String,
    /// Each offset with the time of the latest poll that returned it, in ascending order.
    offsets: VecDeque<(Micros, u64)>,
}

impl History {
    /// Records the result of a poll sent at `sent_at`. Returns whether the master's replication history is
    /// unchanged.
    pub fn note(&mut self, sent_at: Micros, replid: &str, offset: u64) -> bool {
        let goes_on = self.replid == replid && self.offsets.back().is_none_or(|last| last.1 <= offset);
        if !goes_on {
            *self = Self { replid: replid.into(), offsets: VecDeque::new() };
        }
        self.offsets.pop_back_if(|last| last.1 == offset);
        self.offsets.push_back((sent_at, offset));
        if self.offsets.len() > MAX_OFFSETS {
            // Downsample the older half of the offsets instead of dropping it, so that the staleness of a replica that
            // is far behind can still be estimated.
            let mut index = 0;
            self.offsets.retain(|_| {
                index += 1;
                index % 2 == 1 || index > MAX_OFFSETS / 2
            });
        }
        goes_on
    }

    /// The time up to which a replica at `offset` has all of the master's writes, or 0 if unknown.
    pub fn as_of(&self, replid: &str, offset: u64) -> Micros {
        let reached = self.offsets.iter().rev().find(|(_, reported)| *reported <= offset);
        reached.filter(|_| self.replid == replid).map_or(0, |(sent_at, _)| *sent_at)
    }
}

/// The observed state of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    Silent,
    Syncing,
    /// The replica's staleness, or `None` if it does not replicate from its shard's master.
    Age(Option<Micros>),
}

/// The reason for a replica's read weight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reason {
    /// Staleness is within half of `maxStaleness`.
    InSync,
    /// Staleness exceeds half of `maxStaleness`, and the weight decreases as it grows.
    Lagging,
    /// Staleness exceeds `maxStaleness`.
    Stale,
    /// The replica was excluded, and has not been in sync for long enough.
    Recovering,
    /// The replica is doing a full resync from its upstream.
    Syncing,
    #[default]
    Silent,
}

/// Tracks one replica's read weight over time.
#[derive(Debug, Default)]
pub struct Scale {
    has_served: bool,
    is_left_out: bool,
    fresh_since: Option<Micros>,
}

impl Scale {
    /// The current weight, from 0 to [`FULL`].
    pub fn weigh(&mut self, now: Micros, seen: Seen, max_staleness: Micros) -> (u32, Reason) {
        let age = match seen {
            Seen::Age(Some(age)) if age < max_staleness => age,
            Seen::Age(_) => return self.leave_out(Reason::Stale),
            Seen::Syncing => return self.leave_out(Reason::Syncing),
            Seen::Silent => return self.leave_out(Reason::Silent),
        };
        let half = max_staleness / 2;
        self.fresh_since = (age <= half).then(|| self.fresh_since.unwrap_or(now));
        if self.is_left_out && self.fresh_since.is_none_or(|since| now - since < RECOVERY) {
            return (0, Reason::Recovering);
        }
        (self.has_served, self.is_left_out) = (true, false);
        if age <= half {
            return (FULL, Reason::InSync);
        }
        let weight = (max_staleness - age) * u64::from(FULL) / (max_staleness - half);
        (u32::try_from(weight).unwrap_or(FULL), Reason::Lagging)
    }

    fn leave_out(&mut self, reason: Reason) -> (u32, Reason) {
        (self.is_left_out, self.fresh_since) = (self.has_served, None);
        (0, reason)
    }
}

/// When each key was last written through this proxy by any client, so that read-your-writes also holds
/// across a connection pool. Keys are hashed into buckets, and a collision only sends a read to the master
/// unnecessarily.
#[derive(Debug)]
pub struct Written {
    by_key: Box<[AtomicU64]>,
    /// The last write that may have touched any key.
    any: AtomicU64,
}

impl Written {
    /// Creates a table with `places` buckets. With 0, nothing is recorded.
    pub fn new(places: usize) -> Self {
        Self { by_key: (0..places).map(|_| AtomicU64::new(0)).collect(), any: AtomicU64::new(0) }
    }

    pub fn is_kept(&self) -> bool {
        !self.by_key.is_empty()
    }

    fn place(&self, key: u64) -> Option<&AtomicU64> {
        self.by_key.get((key as usize).checked_rem(self.by_key.len())?)
    }

    /// Records that a write to `keys` completed before `now`. An empty list means any key.
    pub fn note(&self, keys: &[u64], now: Micros) {
        if keys.is_empty() && self.is_kept() {
            self.any.fetch_max(now, Relaxed);
        }
        for place in keys.iter().filter_map(|key| self.place(*key)) {
            place.fetch_max(now, Relaxed);
        }
    }

    /// An upper bound on the time of the last write to any of `keys`.
    pub fn last(&self, keys: &[u64]) -> Micros {
        let times = keys.iter().filter_map(|key| self.place(*key)).map(|place| place.load(Relaxed));
        times.fold(self.any.load(Relaxed), u64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Micros = 1_000_000;

    #[test]
    fn data_are_as_new_as_the_last_question_whose_offset_was_reached() {
        let mut history = History::default();
        [(10, 100), (20, 180), (30, 180), (40, 260)]
            .into_iter()
            .for_each(|(at, offset)| _ = history.note(at, "a", offset));
        assert_eq!([99, 100, 179, 180, 300].map(|offset| history.as_of("a", offset)), [0, 10, 10, 30, 40]);
        assert_eq!(history.as_of("b", 300), 0, "offsets of another history say nothing");
        (0..10_000).for_each(|n| assert!(history.note(100 + n, "a", 1000 + n)));
        assert!(history.offsets.len() <= MAX_OFFSETS);
        assert_eq!((history.as_of("a", 100), history.as_of("a", 10_999)), (10, 10_099));
        history.note(20_000, "b", 5);
        assert_eq!((history.as_of("a", 20_000), history.as_of("b", 5)), (0, 20_000));
    }

    #[test]
    fn the_weight_falls_with_age_and_returns_only_after_a_while() {
        let mut scale = Scale::default();
        let mut at =
            |now: u64, age_ms: u64| scale.weigh(now * SECOND, Seen::Age(Some(age_ms * 1000)), SECOND);
        assert_eq!(at(1, 500), (FULL, Reason::InSync));
        assert_eq!(at(2, 750), (FULL / 2, Reason::Lagging));
        assert_eq!(at(3, 100), (FULL, Reason::InSync), "a replica that was never left out needs no recovery");
        assert_eq!(at(4, 1000), (0, Reason::Stale));
        assert_eq!(at(5, 0), (0, Reason::Recovering));
        assert_eq!(at(7, 600), (0, Reason::Recovering));
        assert_eq!(at(8, 0), (0, Reason::Recovering), "the while begins anew");
        assert_eq!(at(11, 0), (FULL, Reason::InSync));
    }

    #[test]
    fn a_new_replica_serves_as_soon_as_it_has_the_data() {
        let mut scale = Scale::default();
        assert_eq!(scale.weigh(1, Seen::Syncing, SECOND), (0, Reason::Syncing));
        assert_eq!(scale.weigh(2, Seen::Age(Some(0)), SECOND), (FULL, Reason::InSync));
    }

    #[test]
    fn a_write_without_keys_counts_for_all() {
        let written = Written::new(8);
        written.note(&[1], 10);
        assert_eq!([written.last(&[1]), written.last(&[2]), written.last(&[2, 1])], [10, 0, 10]);
        written.note(&[], 20);
        assert_eq!(written.last(&[2]), 20);
    }
}
