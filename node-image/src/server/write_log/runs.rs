//! Bookkeeping that AOF rewrites and background saves share.

use std::time::Instant;

/// How many bytes of a snapshot are serialised at a time.
pub(in crate::server) const STEP_BYTES: usize = 64 * 1024;

/// Run counts and durations for a background job.
#[derive(Debug, Default)]
pub(in crate::server) struct Runs {
    /// When the current run started.
    began: Option<Instant>,
    /// The duration of the last run in seconds.
    pub last_seconds: Option<u64>,
    /// How many runs have succeeded.
    pub completed: u64,
    /// How many runs have failed since the last successful one.
    pub failures: u64,
}

impl Runs {
    pub fn begin(&mut self, now: Instant) {
        self.began = Some(now);
    }

    pub fn end(&mut self, now: Instant, ok: bool) {
        self.last_seconds = self.current(now);
        self.began = None;
        self.completed += u64::from(ok);
        self.failures = if ok { 0 } else { self.failures + 1 };
    }

    pub fn current(&self, now: Instant) -> Option<u64> {
        Some(now.saturating_duration_since(self.began?).as_secs())
    }
}

/// Converts a duration for INFO, where -1 means none.
pub(in crate::server) fn info_seconds(seconds: Option<u64>) -> i64 {
    seconds.and_then(|seconds| i64::try_from(seconds).ok()).unwrap_or(-1)
}

/// Formats a status for INFO.
pub(in crate::server) fn status(failed: bool) -> &'static str {
    if failed { "err" } else { "ok" }
}
