//! Filters out CPU steal time. A hypervisor can pause a virtual core for tens of milliseconds, stopping both
//! server and client. These pauses would dominate tail latencies, so requests that overlap them are excluded.

use std::fs;
use std::ops::Range;
use std::time::{Duration, Instant};

use crate::cluster::{Error, Result};

/// Sampling interval. The kernel counts steal time in hundredths of a second.
const EVERY: Duration = Duration::from_millis(20);

/// The intervals in which CPU time was stolen.
pub(super) struct Steal {
    ticks: u64,
    looked: Instant,
    moments: Vec<(Instant, Instant)>,
}

impl Steal {
    pub(super) fn new(now: Instant) -> Self {
        Self { ticks: ticks(), looked: now, moments: Vec::new() }
    }

    /// Samples the steal counter if the interval has elapsed.
    pub(super) fn sample(&mut self, now: Instant) {
        if now.duration_since(self.looked) >= EVERY {
            self.note(ticks(), now);
        }
    }

    fn note(&mut self, ticks: u64, now: Instant) {
        if ticks > self.ticks {
            // The pause may have started before the previous sample, without yet amounting to a full tick.
            self.moments.push((self.looked.checked_sub(EVERY).unwrap_or(self.looked), now));
        }
        (self.ticks, self.looked) = (ticks, now);
    }

    /// Also excludes the requests that overlap these intervals.
    pub(super) fn exclude(&mut self, intervals: Vec<Range<Instant>>) {
        self.moments.extend(intervals.into_iter().map(|interval| (interval.start, interval.end)));
        self.moments.sort_unstable();
        self.moments.dedup_by(|later, earlier| {
            let overlaps = later.0 <= earlier.1;
            if overlaps {
                earlier.1 = earlier.1.max(later.1);
            }
            overlaps
        });
    }

    /// Request latencies in milliseconds, filtered by [`without`](Self::without). If too few remain, prints a
    /// warning and returns all of them.
    pub(super) fn times(&self, requests: &[(Instant, Duration)]) -> Vec<f64> {
        self.without(requests).unwrap_or_else(|error| {
            eprintln!("latencies include CPU steal time: {error}");
            requests.iter().map(|(_, took)| took.as_secs_f64() * 1e3).collect()
        })
    }

    /// The latencies in milliseconds of the requests that overlap no steal interval. Each request is a start
    /// time and a duration.
    ///
    /// # Errors
    /// If fewer than half remain, which means that the host is too busy for benchmarking.
    pub(super) fn without(&self, requests: &[(Instant, Duration)]) -> Result<Vec<f64>> {
        let is_whole = |&&(due, took): &&(Instant, Duration)| {
            let after = self.moments.partition_point(|(_, until)| *until < due);
            self.moments.get(after).is_none_or(|(from, _)| due + took < *from)
        };
        let times: Vec<_> =
            requests.iter().filter(is_whole).map(|(_, took)| took.as_secs_f64() * 1e3).collect();
        if times.len() * 2 < requests.len() {
            let why = "other workloads have delayed more than half of the requests";
            return Err(Error::Unexpected(why.into()));
        }
        Ok(times)
    }
}

/// Total steal ticks across all cores, or 0 if unavailable.
fn ticks() -> u64 {
    stolen(&fs::read_to_string("/proc/stat").unwrap_or_default()).unwrap_or(0)
}

/// Parses the steal time, which is the eighth number on the first line of /proc/stat.
fn stolen(stat: &str) -> Option<u64> {
    stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().nth(7)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn requests_of_stolen_moments_are_left_out() {
        let began = Instant::now() + Duration::from_secs(1);
        let mut steal = Steal { ticks: 5, looked: began, moments: Vec::new() };
        steal.note(5, began + 100 * MS);
        steal.note(7, began + 120 * MS); // which may have begun at 80
        steal.note(7, began + 140 * MS);
        let at = |ms: u32, took: u32| (began + ms * MS, took * MS);
        let requests = [at(10, 1), at(79, 2), at(100, 1), at(120, 1), at(121, 2), at(130, 3)];
        assert_eq!(steal.without(&requests).unwrap(), [1.0, 2.0, 3.0]);
        assert!(steal.without(&[at(100, 1), at(110, 1), at(10, 1)]).is_err());
        assert_eq!(steal.times(&[at(100, 3), at(110, 2), at(10, 1)]), [3.0, 2.0, 1.0]);
    }

    #[test]
    fn other_intervals_may_be_nested_and_unordered() {
        let began = Instant::now();
        let mut steal = Steal { ticks: 0, looked: began, moments: vec![(began + 20 * MS, began + 60 * MS)] };
        steal.exclude(
            [(30, 31), (32, 33), (5, 6)].map(|(from, to)| began + from * MS..began + to * MS).into(),
        );
        let requests =
            [(1, 1), (4, 3), (10, 2), (50, 5), (70, 4)].map(|(at, took)| (began + at * MS, took * MS));
        assert_eq!(steal.without(&requests).unwrap(), [1.0, 2.0, 4.0]);
    }

    #[test]
    fn it_is_found_in_what_the_kernel_tells() {
        assert_eq!(stolen("cpu  333454 0 42273 34493 607 0 6592 3055 0 0\ncpu0 1 2 3\n"), Some(3055));
        assert_eq!(stolen("cpu  333454 0 42273\n"), None);
        assert_eq!(stolen(""), None);
    }
}
