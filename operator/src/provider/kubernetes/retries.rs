//! Remembers failed writes for each object, and when to try again. Pure.
//!
//! An object that cannot be written must not delay the others, nor be tried without a pause. Successful writes are
//! remembered as well: a change is not repeated at once if the watch is late, or if somebody else keeps undoing it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long an object is left alone after its first failure. Each further failure doubles the time.
const FIRST: Duration = Duration::from_secs(1);

/// The longest that an object is left alone.
const LONGEST: Duration = Duration::from_secs(60);

/// For how long a written change must have stayed to count as settled. Tools that undo changes may take minutes for it.
const SETTLED: Duration = Duration::from_secs(300);

/// How often the same change must have been undone before users are told. A single time may be a user who tries
/// something.
const CONTEST: u32 = 3;

/// Kind and name of an object.
pub type Object = (&'static str, String);

/// The failed and the recent writes.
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
    /// Whether the same change is needed again, or does not show yet.
    needed: bool,
    /// Whether the object has been seen as it was written.
    stood: bool,
    /// How often the same change was undone.
    undone: u32,
    /// The error to report if somebody keeps undoing the change.
    contest: Option<E>,
}

#[derive(Debug)]
struct Failed<E> {
    /// A digest of the change. Another change of the object may be tried at once.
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
    /// Whether the change `what` of an object may be tried now.
    pub fn may_try(&self, object: &Object, what: &str, now: Instant) -> bool {
        self.failed.get(object).is_none_or(|failed| failed.what != what || failed.not_before <= now)
            && self.written.get(object).is_none_or(|done| done.what != what || done.not_before <= now)
    }

    /// Takes in a successful write. If the same change is needed again, it is written after a pause, which doubles each
    /// time. `contest` is the error to report if somebody keeps undoing the change.
    pub fn wrote(&mut self, object: Object, what: String, contest: Option<E>, now: Instant) {
        let before = self.written.get(&object).filter(|done| done.what == what);
        let wait = before.map_or(FIRST, |done| (done.wait * 2).min(LONGEST));
        let undone = before.map_or(0, |done| done.undone + u32::from(done.stood));
        let not_before = now + wait;
        let done = Written { what, wait, not_before, needed: true, stood: false, undone, contest };
        self.written.insert(object, done);
    }

    /// Takes in the result of an attempt.
    pub fn note(&mut self, object: Object, what: String, outcome: Result<(), E>, now: Instant) {
        let Err(error) = outcome else {
            self.failed.remove(&object);
            return;
        };
        let before = self.failed.get(&object).filter(|failed| failed.what == what);
        let wait = before.map_or(FIRST, |failed| (failed.wait * 2).min(LONGEST));
        self.failed.insert(object, Failed { what, wait, not_before: now + wait, error });
    }

    /// Takes in which objects need a change, and forgets those that have needed none for long.
    pub fn keep(&mut self, needed: impl Fn(&Object) -> bool, now: Instant) {
        self.failed.retain(|object, _| needed(object));
        self.written.retain(|object, done| {
            done.needed = needed(object);
            done.stood |= !done.needed;
            done.needed || now < done.not_before + SETTLED
        });
    }

    /// The failures to report, in order of the objects: changes that could not be written, and changes that somebody
    /// keeps undoing.
    pub fn errors(&self, now: Instant) -> Vec<E> {
        let undone = |done: &&Written<E>| done.undone >= CONTEST && now < done.not_before + SETTLED;
        let contests = self.written.values().filter(undone).filter_map(|done| done.contest.clone());
        self.failed.values().map(|failed| failed.error.clone()).chain(contests).collect()
    }

    /// When the next object may be tried again.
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
        retries.keep(|_| false, now); // it shows
        assert_eq!((retries.next(), retries.errors(now)), (None, vec![]));
    }

    #[test]
    fn what_is_undone_time_after_time_is_told_and_written_ever_later() {
        let (mut retries, start) = (Retries::<&str>::default(), Instant::now());
        let mut now = start;
        for (undone, told) in [(0, 0), (1, 0), (2, 0), (3, 1), (4, 1)] {
            retries.wrote(object("a"), "same".into(), Some("undone"), now);
            retries.keep(|_| false, now); // it shows
            retries.keep(|_| true, now); // and was undone at once
            assert_eq!(retries.errors(now).len(), told, "{undone}");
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
