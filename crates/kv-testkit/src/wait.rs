//! Waits for events by polling.

use std::time::{Duration, Instant};

/// How long a test waits for any event before it fails: 300 seconds, or `KV_TEST_TIMEOUT`.
pub fn timeout() -> Duration {
    let seconds = std::env::var("KV_TEST_TIMEOUT").ok().and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or(300))
}

/// Waits until `check` holds.
#[track_caller]
pub fn until(what: &str, mut check: impl FnMut() -> bool) {
    eventually(what, || check().then_some(()));
}

/// Polls until `check` returns `Some`.
#[track_caller]
pub fn eventually<T>(what: &str, check: impl FnMut() -> Option<T>) -> T {
    eventually_every(Duration::from_millis(10), what, check)
}

/// Like [`eventually`], for checks that are too expensive to run 100 times a second.
#[track_caller]
pub fn eventually_every<T>(interval: Duration, what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + timeout();
    loop {
        if let Some(found) = check() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting for: {what}");
        std::thread::sleep(interval);
    }
}
