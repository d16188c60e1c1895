//! The monotonic and wall-clock time of an event loop tick.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// The current time, sampled once per tick.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// For measuring durations.
    pub instant: Instant,
    /// Unix time in milliseconds.
    pub unix_ms: u64,
}

impl Clock {
    /// Unix time in seconds, as used for certificate validity.
    #[must_use]
    pub fn unix_seconds(&self) -> i64 {
        (self.unix_ms / 1000).cast_signed()
    }

    /// The milliseconds between `instant` and this time.
    #[doc(hidden)]
    #[inline]
    pub fn millis_since(&self, instant: Instant) -> u64 {
        u64::try_from(self.instant.saturating_duration_since(instant).as_millis()).unwrap_or(u64::MAX)
    }

    /// Reads the current time.
    #[must_use]
    #[inline]
    pub fn now() -> Self {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { instant: Instant::now(), unix_ms: u64::try_from(unix.as_millis()).unwrap_or(u64::MAX) }
    }
}
