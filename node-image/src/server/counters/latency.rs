//! Records latency spikes on the data thread, for the LATENCY command.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// How many samples are kept for each event.
const SAMPLES: usize = 160;

/// Latency samples for one event type.
#[derive(Debug, Default)]
pub struct Samples {
    /// Pairs of Unix time in seconds and latency in milliseconds, oldest first. At most one per second.
    pub kept: VecDeque<(u64, u64)>,
    /// Maximum latency so far, in milliseconds.
    pub longest: u64,
    /// Sum of all samples so far, in milliseconds.
    pub sum: u64,
    /// Total number of samples so far.
    pub count: u64,
}

/// Latency spikes above `latency-monitor-threshold`, by event type.
#[derive(Debug, Default)]
pub struct Latency(pub BTreeMap<&'static str, Samples>);

impl Latency {
    /// Records a latency spike.
    pub fn note(&mut self, event: &'static str, unix_seconds: u64, took: Duration) {
        let millis = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        let history = self.0.entry(event).or_default();
        history.longest = history.longest.max(millis);
        history.sum = history.sum.saturating_add(millis);
        history.count += 1;
        match history.kept.back_mut() {
            Some((seconds, longest)) if *seconds == unix_seconds => *longest = millis.max(*longest),
            _ => history.kept.push_back((unix_seconds, millis)),
        }
        if history.kept.len() > SAMPLES {
            history.kept.pop_front();
        }
    }

    /// Deletes these events, or all events if `names` is empty. Returns how many were deleted.
    pub fn reset(&mut self, names: &[&[u8]]) -> usize {
        let before = self.0.len();
        self.0.retain(|event, _| {
            !names.is_empty() && !names.iter().any(|name| name.eq_ignore_ascii_case(event.as_bytes()))
        });
        before - self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_sample_a_second_is_kept_and_the_longest_of_all() {
        let mut latency = Latency::default();
        let ms = Duration::from_millis;
        latency.note("command", 1, ms(30));
        latency.note("command", 1, ms(20));
        (2..1000).for_each(|second| latency.note("command", second, ms(5)));
        latency.note("fast-command", 1, ms(7));
        let history = &latency.0["command"];
        assert_eq!((history.kept.len(), history.longest), (SAMPLES, 30));
        assert_eq!((history.sum, history.count), (50 + 998 * 5, 1000));
        assert_eq!(latency.reset(&[b"none"]), 0);
        assert_eq!(latency.reset(&[b"Command"]), 1);
        assert_eq!(latency.reset(&[]), 1);
    }
}
