//! How old the data of a standby is: the age of the newest state of the primary that it has whole.
//!
//! The standby's link notes where the primary's streams end, and later finds its own shards there. So it needs no common clock.

use std::time::{Duration, Instant};

use kv_core::sites::{Reach, Status, has_all, is_whole};

use crate::sites::samples::Samples;

/// A state of the primary.
struct Sample {
    ends: Vec<Reach>,
    /// Its time by the primary's clock.
    time_ms: u64,
    asked: Instant,
}

#[derive(Default)]
pub(super) struct Lag {
    samples: Samples<Sample>,
    /// When the newest state was, that the standby is known to have.
    reached: Option<Instant>,
    /// Its time by the primary's clock, until the shards are told.
    news: Option<u64>,
}

impl Lag {
    /// Notes the state of the primary, whose masters were asked at this time.
    pub(super) fn sample(&mut self, primary: &[Status], asked: Instant) {
        let Some(time_ms) = primary.iter().map(|master| master.now_ms).min().filter(|_| is_whole(primary))
        else {
            return;
        };
        let ends = primary.iter().map(|master| master.reach(master.head.end)).collect();
        self.samples.push(Sample { ends, time_ms, asked });
    }

    /// Looks which of those states the standby has.
    pub(super) fn compare(&mut self, standby: &[Status]) {
        if let Some(sample) = self.samples.take(|sample| has_all(standby, &sample.ends)) {
            (self.reached, self.news) = (Some(sample.asked), Some(sample.time_ms));
        }
    }

    /// The time that the shards are yet to note, if that is due.
    pub(super) fn take_news(&mut self, is_due: bool) -> Option<u64> {
        self.news.take_if(|_| is_due)
    }

    /// Takes in the time that the standby's shards have noted, and the primary's clock. The primary's link has only these, and the
    /// standby's after its start. The own clock stands in for the primary's only while nothing better is known.
    pub(super) fn hear(&mut self, synced_ms: Option<u64>, primary_ms: Option<u64>) {
        let now_ms = primary_ms.or_else(|| self.reached.is_none().then(crate::time::now_ms));
        let age = synced_ms
            .zip(now_ms)
            .map(|(synced_ms, now_ms)| Duration::from_millis(now_ms.saturating_sub(synced_ms)));
        let noted = age.and_then(|age| Instant::now().checked_sub(age));
        self.reached = self.reached.max(noted).filter(|_| synced_ms.is_some());
    }

    pub(super) fn lag_ms(&self) -> Option<u64> {
        self.reached.map(|reached| u64::try_from(reached.elapsed().as_millis()).unwrap_or(u64::MAX))
    }
}
