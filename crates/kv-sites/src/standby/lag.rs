//! Measures a standby site's lag: the age of the newest state of the primary that it has fully applied.
//!
//! The standby's replicator samples the end offsets of the primary's streams, and then watches for the local
//! shards to reach them. This needs no synchronized clocks.

use std::time::{Duration, Instant};

use kv_protocol::sites::{Reach, Status, has_all, is_whole, synced_ms};

use crate::samples::Samples;
use crate::unix_ms;

/// A sample of the primary's state.
struct Sample {
    ends: Vec<Reach>,
    /// The sample time according to the primary's clock.
    time_ms: u64,
    requested_at: Instant,
}

#[derive(Default)]
pub(super) struct Lag {
    samples: Samples<Sample>,
    /// The time of the newest sample that the standby is known to have reached.
    reached: Option<Instant>,
    /// That sample's time according to the primary's clock. Cleared once sent to the shards.
    news: Option<u64>,
}

impl Lag {
    /// Records a sample of the primary, whose masters were queried at `requested_at`.
    pub(super) fn sample(&mut self, primary: &[Status], requested_at: Instant) {
        let Some(time_ms) = primary.iter().map(|master| master.now_ms).min().filter(|_| is_whole(primary))
        else {
            return;
        };
        let ends = primary.iter().map(|master| master.reach(master.head.end)).collect();
        self.samples.push(Sample { ends, time_ms, requested_at });
    }

    /// Advances to the newest sample that the standby has reached.
    pub(super) fn compare(&mut self, standby: &[Status]) {
        if let Some(sample) = self.samples.take(|sample| has_all(standby, &sample.ends)) {
            (self.reached, self.news) = (Some(sample.requested_at), Some(sample.time_ms));
        } else if synced_ms(standby).is_none() {
            // A shard may have lost its data since the last sample was reached.
            self.news = None;
        }
    }

    /// If `is_due`, takes the sync time that has not yet been sent to the shards.
    pub(super) fn take_news(&mut self, is_due: bool) -> Option<u64> {
        self.news.take_if(|_| is_due)
    }

    /// Estimates the lag from the sync time recorded by the standby's shards and from the primary's clock.
    /// This is all that the primary's replicator, or a freshly started standby replicator, has to go on. The
    /// local clock substitutes for the primary's only if nothing better is known.
    pub(super) fn hear(&mut self, synced_ms: Option<u64>, primary_ms: Option<u64>) {
        let now_ms = primary_ms.or_else(|| self.reached.is_none().then(unix_ms));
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
