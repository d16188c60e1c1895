//! Adapts tests to the tier and to the host.

use std::io::Write;

/// Returns `long` if `KV_TEST_LONG` is set, as in `make test-long`, and `short` otherwise.
pub fn short_or_long<T>(short: T, long: T) -> T {
    if std::env::var_os("KV_TEST_LONG").is_some() { long } else { short }
}

/// Reports that the calling test omits checks. `scripts/test/skipped` lists these reports after a run.
pub fn skip(reason: &str) {
    let text = format!("\nNOT RUN: {}: {reason}\n", std::thread::current().name().unwrap_or_default());
    // Bypass the test harness's output capture.
    std::io::stderr().write_all(text.as_bytes()).unwrap();
}

/// Like [`skip`], but fails if `CI` is set. Use it for requirements that a CI host must meet.
#[track_caller]
pub fn skip_outside_ci(reason: &str) {
    assert!(std::env::var_os("CI").is_none(), "{reason}");
    skip(reason);
}
