//! Per-object backoff for writes. This module performs no I/O.
//!
//! An object that cannot be written must not delay the others or be retried in a tight loop. Successful
//! writes are also tracked, so that a change is not repeated immediately if the watch lags or another writer
//! keeps reverting it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Initial backoff. It doubles with each further failure.
const FIRST: Duration = Duration::from_secs(1);

/// Maximum backoff.
const LONGEST: Duration = Duration::from_secs(60);

/// How long a change must persist to be considered settled. Tools that revert changes may take minutes to do
/// so.
const SETTLED: Duration = Duration::from_secs(300);

/// Number of times a change must be reverted before that is reported. A single revert may just be a user
/// experimenting.
const CONTEST: u32 = 3;

/// Kind and name of an object.
pub type Object = (&'static str, String);

/// Tracks failed and recent writes.
#[derive(Debug)]
pub struct Retries<E> {
    failed: BTreeMap<Object, Failed<E>>,
    written: BTreeMap<Object, Written<E>>,
}

/// A successful write.
#[derive(Debug)]
struct Written<E> {
    what: String,
    wait: Duration,
    not_before: Instant,
    /// Whether the same change is needed again, or is not visible in the watch yet.
    needed: bool,
    /// Whether the written state has been observed.
    stood: bool,
    /// Number of times the same change has been reverted.
    undone: u32,
    /// The error to report if another writer keeps reverting the change.
    contest: Option<E>,
}

#[derive(Debug)]
struct Failed<E> {
    /// Digest of the change. A different change to the object can be tried immediately.
    what: String,
    wait: Duration,
    not_before: Instant,
    error: E,
}

impl<E> Default for Retries<E> {
    fn default() -> Self {
        Self { failed: BTreeMap::new(), written: BTreeMap::new() }
    }
}

impl<E: Clone> Retries<E> {
    /// Whether the change `what` may be applied to `object` now.
    pub fn may_try(&self, object: &Object, what: &str, now: Instant) -> bool {
        self.failed.get(object).is_none_or(|failed| failed.what != what || failed.not_before <= now)
            && self.written.get(object).is_none_or(|done| done.what != what || done.not_before <= now)
    }

    /// Records a successful write. Repeating the same change is subject to exponential backoff. `contest` is
    /// the error to report if the change keeps being reverted.
    pub fn wrote(&mut self, object: Object, what: String, contest: Option<E>, now: Instant) {
        let before = self.written.get(&object).filter(|done| done.what == what);
        let wait = before.map_or(FIRST, |done| (done.wait * 2).min(LONGEST));
        let undone = before.map_or(0, |done| done.undone + u32::from(done.stood));
        let not_before = now + wait;
        let done = Written { what, wait, not_before, needed: true, stood: false, undone, contest };
        self.written.insert(object, done);
    }

    /// Records the result of an attempt.
    pub fn note(&mut self, object: Object, what: String, outcome: Result<(), E>, now: Instant) {
        let Err(error) = outcome else {
            self.failed.remove(&object);
            return;
        };
        let before = self.failed.get(&object).filter(|failed| failed.what == what);
        let wait = before.map_or(FIRST, |failed| (failed.wait * 2).min(LONGEST));
        self.failed.insert(object, Failed { what, wait, not_before: now + wait, error });
    }

    /// Records which objects still need a change, and forgets those that have settled.
    pub fn keep(&mut self, needed: impl Fn(&Object) -> bool, now: Instant) {
        self.failed.retain(|object, _| needed(object));
        self.written.retain(|object, done| {
            done.needed = needed(object);
            done.stood |= !done.needed;
            done.needed || now < done.not_before + SETTLED
        });
    }

    /// Forgets the writes that have settled, like [`Self::keep`] when the needed changes are the same as before.
    pub(crate) fn forget_settled(&mut self, now: Instant) {
        let written = std::mem::take(&mut self.written).into_iter();
        self.written = written.filter(|(_, done)| done.needed || now < done.not_before + SETTLED).collect();
    }

    /// Returns the errors to report, sorted by object: failed writes, then changes that keep being reverted.
    pub fn errors(&self, now: Instant) -> Vec<E> {
        let undone = |done: &&Written<E>| done.undone >= CONTEST && now < done.not_before + SETTLED;
        let contests = self.written.values().filter(undone).filter_map(|done| done.contest.clone());
        self.failed.values().map(|failed| failed.error.clone()).chain(contests).collect()
    }

    /// Returns the time of the earliest pending retry.
    pub fn next(&self) -> Option<Instant> {
        let written = self.written.values().filter(|done| done.needed).map(|done| done.not_before);
        self.failed.values().map(|failed| failed.not_before).chain(written).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(name: &str) -> Object {
        ("Service", name.to_owned())
    }

    #[test]
    fn waits_double_up_to_a_minute_and_end_with_success() {
        let (mut retries, mut now) = (Retries::default(), Instant::now());
        let mut waits = Vec::new();
        for _ in 0..8 {
            retries.note(object("a"), "same".into(), Err("no"), now);
            assert!(!retries.may_try(&object("a"), "same", now));
            let next = retries.next().unwrap();
            waits.push((next - now).as_secs());
            now = next;
            assert!(retries.may_try(&object("a"), "same", now));
        }
        assert_eq!(waits, [1, 2, 4, 8, 16, 32, 60, 60]);
        retries.note(object("a"), "same".into(), Ok(()), now);
        assert_eq!((retries.errors(now), retries.next()), (vec![], None));
    }

    #[test]
    fn what_was_written_and_does_not_show_is_written_again_ever_later() {
        let (mut retries, mut now) = (Retries::<&str>::default(), Instant::now());
        for seconds in [1, 2, 4] {
            retries.wrote(object("a"), "same".into(), Some("undone"), now);
            assert!(!retries.may_try(&object("a"), "same", now));
            assert!(retries.may_try(&object("a"), "another", now));
            assert_eq!(retries.next(), Some(now + Duration::from_secs(seconds)));
            now += Duration::from_secs(seconds);
            assert!(retries.may_try(&object("a"), "same", now));
        }
        retries.keep(|_| false, now); // the watch shows the write
        assert_eq!((retries.next(), retries.errors(now)), (None, vec![]));
    }

    #[test]
    fn what_is_undone_time_after_time_is_told_and_written_ever_later() {
        let (mut retries, start) = (Retries::<&str>::default(), Instant::now());
        let mut now = start;
        for (undone, reported) in [(0, 0), (1, 0), (2, 0), (3, 1), (4, 1)] {
            retries.wrote(object("a"), "same".into(), Some("undone"), now);
            retries.keep(|_| false, now); // the watch shows the write
            retries.keep(|_| true, now); // and it is reverted immediately
            assert_eq!(retries.errors(now).len(), reported, "{undone}");
            assert!(!retries.may_try(&object("a"), "same", now));
            now = retries.next().unwrap();
        }
        assert_eq!((now - start).as_secs(), 1 + 2 + 4 + 8 + 16);
        retries.keep(|_| false, now);
        assert_eq!(retries.errors(now).len(), 1);
        now += SETTLED;
        assert_eq!(retries.errors(now).len(), 0, "it has stood for long");
        retries.keep(|_| false, now);
        retries.wrote(object("a"), "same".into(), Some("undone"), now);
        assert_eq!(retries.next(), Some(now + FIRST));
    }

    #[test]
    fn other_objects_and_other_changes_are_tried_at_once() {
        let (mut retries, now) = (Retries::default(), Instant::now());
        retries.note(object("a"), "bad".into(), Err("no"), now);
        retries.note(object("b"), "bad".into(), Err("neither"), now);
        assert!(retries.may_try(&object("c"), "bad", now));
        assert!(retries.may_try(&object("a"), "fixed", now));
        assert_eq!(retries.errors(now), ["no", "neither"]);
        retries.keep(|kept| *kept == object("b"), now);
        assert_eq!(retries.errors(now), ["neither"]);
    }
}
