//! Throttles snapshot writing and loading, so that tests can act while they are in progress. Controlled by
//! `rdb-key-save-delay` and `key-load-delay`, which the Redis test suite uses.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use kv_types::directive::{Settings, Value};

/// Minimum time to write each key.
pub static SAVING: Pace = Pace(AtomicI64::new(0));

/// Minimum time to load each key.
pub static LOADING: Pace = Pace(AtomicI64::new(0));

/// Microseconds per key. A negative number means keys per microsecond.
#[derive(Debug)]
pub struct Pace(AtomicI64);

/// The names of the directives. `CONFIG GET` shows them only when asked for the exact name.
pub const DIRECTIVES: [&str; 2] = ["rdb-key-save-delay", "key-load-delay"];

/// Sets the save and load delays from the configuration. This also affects snapshots that are being written or read.
pub fn apply(settings: &Settings) {
    for (pace, name) in [&SAVING, &LOADING].into_iter().zip(DIRECTIVES) {
        if let Some(Value::Integer(number)) = settings.get(name) {
            pace.0.store(*number, Ordering::Relaxed);
        }
    }
}

impl Pace {
    /// Sleeps until the delay for `keys` keys has elapsed since `began`.
    pub fn keep(&self, began: Instant, keys: u64) {
        /// Sleep in short intervals, because the setting may change in the meantime.
        const MAX: Duration = Duration::from_millis(10);
        loop {
            let least = self.of(keys);
            if least.is_zero() {
                return;
            }
            let left = least.saturating_sub(began.elapsed());
            if left.is_zero() {
                return;
            }
            std::thread::sleep(left.min(MAX));
        }
    }

    /// The total delay for `keys` keys.
    pub fn of(&self, keys: u64) -> Duration {
        let pace = self.0.load(Ordering::Relaxed);
        let by = pace.unsigned_abs();
        Duration::from_micros(if pace < 0 { keys / by } else { keys.saturating_mul(by) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_take_microseconds_or_a_part_of_one() {
        for (pace, expected) in [(0, 0), (3, 3000), (-10, 100), (i64::MIN, 0)] {
            assert_eq!(Pace(AtomicI64::new(pace)).of(1000), Duration::from_micros(expected), "{pace}");
        }
    }
}
