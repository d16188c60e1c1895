//! A sliding window over a measurement, in constant memory.

use std::collections::VecDeque;

/// Number of buckets that the window's duration is divided into.
const BUCKETS: u64 = 60;

#[derive(Clone, Debug, Default)]
pub(super) struct Window {
    buckets: VecDeque<Bucket>,
    /// Time and value of the latest measurement.
    latest: (u64, f64),
}

#[derive(Clone, Copy, Debug)]
struct Bucket {
    start_ms: u64,
    first: f64,
    peak: f64,
    sum: f64,
    count: u32,
}

impl Window {
    /// Adds a measurement, and drops those that are not needed to cover the last `duration_ms`.
    pub fn add(&mut self, now_ms: u64, value: f64, duration_ms: u64) {
        // After a step of the clock or a long gap, the old measurements say nothing about the window.
        if now_ms < self.latest.0 || now_ms - self.latest.0 > duration_ms {
            self.clear();
        }
        self.latest = (now_ms, value);
        match self.buckets.back_mut().filter(|last| now_ms - last.start_ms < duration_ms / BUCKETS) {
            Some(last) => {
                (last.peak, last.sum, last.count) = (last.peak.max(value), last.sum + value, last.count + 1)
            }
            None => self.buckets.push_back(Bucket {
                start_ms: now_ms,
                first: value,
                peak: value,
                sum: value,
                count: 1,
            }),
        }
        while self.buckets.get(1).is_some_and(|second| now_ms - second.start_ms >= duration_ms) {
            self.buckets.pop_front();
        }
    }

    pub fn clear(&mut self) {
        self.buckets.clear();
    }

    /// Whether the measurements span at least this time.
    pub fn covers(&self, duration_ms: u64) -> bool {
        self.buckets.front().is_some_and(|first| self.latest.0 - first.start_ms >= duration_ms)
    }

    pub fn peak(&self) -> f64 {
        self.buckets.iter().map(|bucket| bucket.peak).fold(0.0, f64::max)
    }

    /// Whether the value has stayed above `threshold`, apart from dips shorter than a bucket.
    pub fn stays_above(&self, threshold: f64) -> bool {
        self.buckets.iter().all(|bucket| bucket.peak > threshold)
    }

    pub fn mean(&self) -> f64 {
        let count: u32 = self.buckets.iter().map(|bucket| bucket.count).sum();
        self.buckets.iter().map(|bucket| bucket.sum).sum::<f64>() / f64::from(count.max(1))
    }

    /// The average increase per second over the last `duration_ms`, or 0 if the value has not increased. A shorter
    /// history counts as if the value had been constant before.
    pub fn growth(&self, duration_ms: u64) -> f64 {
        let (now_ms, value) = self.latest;
        let old = self.buckets.iter().rev().find(|bucket| now_ms - bucket.start_ms >= duration_ms);
        old.or(self.buckets.front()).map_or(0.0, |old| {
            (value - old.first).max(0.0) * 1000.0 / (now_ms - old.start_ms).max(duration_ms).max(1) as f64
        })
    }
}
