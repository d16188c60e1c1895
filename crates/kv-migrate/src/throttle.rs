//! Limits how often a large key that keeps changing is read again. Reads no clock.
//!
//! After a large key has been read, further reads are deferred for a while. The delay doubles each time that the key
//! changes during it. A key that does not change during its delay is forgotten.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Smaller keys are read after every change.
const MIN_BYTES: u64 = 64 << 10;

/// The first delay is the time that reading the key would take at this rate.
const BYTES_PER_SECOND: u64 = 1 << 20;
const MAX_DELAY: Duration = Duration::from_secs(300);

struct Delay {
    length: Duration,
    until: Instant,
    /// Whether the key has changed during this delay, and during the one before.
    has_changed: bool,
    is_repeated: bool,
}

#[derive(Default)]
pub(crate) struct Throttle(BTreeMap<Vec<u8>, Delay>);

impl Throttle {
    /// Whether a changed key must wait. If so, [`Self::due`] returns it later.
    pub fn defers(&mut self, key: &[u8], now: Instant) -> bool {
        let delay = self.0.get_mut(key).filter(|delay| now < delay.until);
        delay.map(|delay| delay.has_changed = true).is_some()
    }

    /// Ends all delays, for a cutover.
    pub fn expire(&mut self, now: Instant) {
        self.0.values_mut().for_each(|delay| delay.until = now);
    }

    /// The deferred keys that must be read now.
    pub fn due(&mut self, now: Instant) -> Vec<Vec<u8>> {
        self.0.retain(|_, delay| delay.has_changed || now < delay.until);
        self.0.iter().filter(|(_, delay)| now >= delay.until).map(|(key, _)| key.clone()).collect()
    }

    pub fn note_read(&mut self, key: &[u8], bytes: u64, now: Instant) {
        let last = self.0.remove(key).filter(|last| last.has_changed);
        if bytes >= MIN_BYTES {
            let first = Duration::from_secs(bytes.div_ceil(BYTES_PER_SECOND));
            let length = last.as_ref().map_or(first, |last| first.max(2 * last.length)).min(MAX_DELAY);
            let delay =
                Delay { length, until: now + length, has_changed: false, is_repeated: last.is_some() };
            self.0.insert(key.to_vec(), delay);
        }
    }

    /// A key that keeps changing, so that the cutover will have to read it.
    pub fn busy_key(&self) -> Option<Vec<u8>> {
        self.0.iter().find(|(_, delay)| delay.is_repeated).map(|(key, _)| key.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds at which a key is read, if it changes in the given seconds.
    fn reads(bytes: u64, changes: impl Fn(u64) -> bool, seconds: u64) -> Vec<u64> {
        let (mut throttle, start) = (Throttle::default(), Instant::now());
        let is_read = |second: &u64| {
            let now = start + Duration::from_secs(*second);
            let is_read = !throttle.due(now).is_empty() || (changes(*second) && !throttle.defers(b"k", now));
            is_read.then(|| throttle.note_read(b"k", bytes, now)).is_some()
        };
        (0..seconds).filter(is_read).collect()
    }

    #[test]
    fn only_a_large_key_that_keeps_changing_is_read_ever_less_often() {
        assert_eq!(reads(1000, |_| true, 4), [0, 1, 2, 3]);
        assert_eq!(reads(50 << 20, |_| true, 1000), [0, 50, 150, 350, 650, 950]);
        assert_eq!(reads(5 << 20, |second| second % 10 == 0, 30), [0, 10, 20]);
        assert_eq!(reads(5 << 20, |second| second < 2, 100), [0, 5]);
    }

    #[test]
    fn a_cutover_reads_the_deferred_keys_and_no_others() {
        let (mut throttle, now) = (Throttle::default(), Instant::now());
        [b"a", b"b"].iter().for_each(|key| throttle.note_read(*key, 1 << 30, now));
        assert!(throttle.defers(b"a", now));
        throttle.expire(now);
        assert_eq!(throttle.due(now), [b"a"]);
        assert!(!throttle.defers(b"a", now));
    }
}
