//! What the hypervisor takes: a virtual machine's core may stand still for tens of milliseconds, in which neither server nor
//! client runs. Tails of latency would tell of nothing else, so requests of such moments are left out.

use std::fs;
use std::time::{Duration, Instant};

use crate::cluster::{Error, Result};

/// How often the kernel is asked. It counts in hundredths of a second.
const EVERY: Duration = Duration::from_millis(20);

/// Moments in which the machine was not all there.
pub(super) struct Steal {
    ticks: u64,
    looked: Instant,
    moments: Vec<(Instant, Instant)>,
}

impl Steal {
    pub(super) fn new(now: Instant) -> Self {
        Self { ticks: ticks(), looked: now, moments: Vec::new() }
    }

    /// Asks the kernel, if that is due.
    pub(super) fn look(&mut self, now: Instant) {
        if now.duration_since(self.looked) >= EVERY {
            self.note(ticks(), now);
        }
    }

    fn note(&mut self, ticks: u64, now: Instant) {
        if ticks > self.ticks {
            // What was taken may have begun before the last look, and have been less than a tick then.
            self.moments.push((self.looked.checked_sub(EVERY).unwrap_or(self.looked), now));
        }
        (self.ticks, self.looked) = (ticks, now);
    }

    /// The milliseconds that requests took, [`without`](Self::without) those of such moments; where that is not enough to tell
    /// anything, those of all, and it is printed that they tell of the machine as well.
    pub(super) fn times(&self, requests: &[(Instant, Duration)]) -> Vec<f64> {
        self.without(requests).unwrap_or_else(|error| {
            eprintln!("latencies tell of the machine, too: {error}");
            requests.iter().map(|(_, took)| took.as_secs_f64() * 1e3).collect()
        })
    }

    /// The milliseconds of the requests that were under way in no such moment, of those that were due then and took so long.
    ///
    /// # Errors
    /// If that is less than half of them: the machine is too busy to measure on.
    fn without(&self, requests: &[(Instant, Duration)]) -> Result<Vec<f64>> {
        let is_whole = |&&(due, took): &&(Instant, Duration)| {
            let after = self.moments.partition_point(|(_, until)| *until < due);
            self.moments.get(after).is_none_or(|(from, _)| due + took < *from)
        };
        let times: Vec<_> =
            requests.iter().filter(is_whole).map(|(_, took)| took.as_secs_f64() * 1e3).collect();
        if times.len() * 2 < requests.len() {
            let why = "the hypervisor gives this machine's cores to others more than half of the time";
            return Err(Error::Unexpected(why.into()));
        }
        Ok(times)
    }
}

/// Ticks that were taken from all cores so far; 0 where the kernel does not tell.
fn ticks() -> u64 {
    stolen(&fs::read_to_string("/proc/stat").unwrap_or_default()).unwrap_or(0)
}

/// The eighth number of the first line of /proc/stat.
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
    fn it_is_found_in_what_the_kernel_tells() {
        assert_eq!(stolen("cpu  333454 0 42273 34493 607 0 6592 3055 0 0\ncpu0 1 2 3\n"), Some(3055));
        assert_eq!(stolen("cpu  333454 0 42273\n"), None);
        assert_eq!(stolen(""), None);
    }
}
