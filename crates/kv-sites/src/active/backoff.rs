//! Tracks slots that failed to merge. They are retried after all other slots, with exponential backoff. Does
//! no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kv_protocol::backup::orders::Problem;
use kv_types::slot::{Slot, SlotSet};

/// Initial and maximum retry delay. The delay doubles after each failure.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// The delay is at least this multiple of the attempt's duration, because an attempt blocks the stream.
const REST: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct Backoff(BTreeMap<Slot, Failure>);

#[derive(Debug)]
struct Failure {
    problem: Problem,
    pause: Duration,
    until: Instant,
}

impl Backoff {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Records an attempt that ran for `took` and failed at `now`.
    pub(super) fn put(&mut self, slot: Slot, problem: Problem, took: Duration, now: Instant) {
        let pause = self.0.get(&slot).map_or(PAUSES.0, |last| (2 * last.pause).min(PAUSES.1));
        self.0.insert(slot, Failure { problem, pause, until: now + pause.max(REST * took) });
    }

    /// Forgets slots that have caught up.
    pub(super) fn keep(&mut self, behind: &[SlotSet]) {
        self.0.retain(|slot, _| behind.iter().any(|slots| slots.contains(*slot)));
    }

    /// Picks up to `max` slots to merge next. Also returns the index of their set in `behind`.
    pub(super) fn choose(&self, behind: &[SlotSet], max: usize, now: Instant) -> Option<(usize, Vec<Slot>)> {
        let first = |is_wanted: &dyn Fn(Option<&Failure>) -> bool| {
            behind.iter().enumerate().filter(|(_, slots)| !slots.is_empty()).find_map(|(index, slots)| {
                let wanted: Vec<_> =
                    slots.iter().filter(|slot| is_wanted(self.0.get(slot))).take(max).collect();
                (!wanted.is_empty()).then_some((index, wanted))
            })
        };
        first(&|failure| failure.is_none())
            .or_else(|| first(&|failure| failure.is_some_and(|it| it.until <= now)))
    }

    /// The problem to report for slots that cannot be merged from `site`.
    pub(super) fn problem(&self, site: &str) -> Option<Problem> {
        let (slot, Failure { problem, .. }) = self.0.first_key_value()?;
        if problem.reason == "NoRoomForData" {
            return Some(problem.clone());
        }
        let others = if self.0.len() > 1 { ", among others," } else { "" };
        let message = format!("slot {slot} of {site}{others} cannot be merged: {}", problem.message);
        Some(Problem { reason: "SlotNotMerged".to_owned(), message })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_that_fails_is_named_and_holds_up_no_other() {
        let (mut backoff, start) = (Backoff::default(), Instant::now());
        let (at, quick) = (|seconds| start + Duration::from_secs(seconds), Duration::ZERO);
        let failure = || Problem { reason: "NodeFails".into(), message: "too long".into() };
        let set = |slots: &[Slot]| slots.iter().copied().collect::<SlotSet>();
        assert_eq!(backoff.choose(&[set(&[1, 2, 3]), set(&[9])], 2, start), Some((0, vec![1, 2])));
        backoff.put(1, failure(), quick, start);
        assert_eq!(backoff.choose(&[set(&[1, 2, 3]), set(&[9])], 2, at(5)), Some((0, vec![2, 3])));
        assert_eq!(backoff.choose(&[set(&[1]), set(&[9])], 2, at(5)), Some((1, vec![9])));
        let problem = backoff.problem("us").unwrap();
        assert_eq!(
            (&*problem.reason, &*problem.message),
            ("SlotNotMerged", "slot 1 of us cannot be merged: too long")
        );

        let next =
            |backoff: &Backoff| (0..).find(|time| backoff.choose(&[set(&[1])], 2, at(*time)).is_some());
        assert_eq!(next(&backoff), Some(1));
        backoff.put(1, failure(), quick, start);
        assert_eq!(next(&backoff), Some(2));
        backoff.put(1, failure(), Duration::from_secs(60), start);
        assert_eq!(next(&backoff), Some(600));
        backoff.keep(&[set(&[2])]);
        assert_eq!(backoff.problem("us"), None);
    }
}
