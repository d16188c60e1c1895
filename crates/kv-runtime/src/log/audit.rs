//! The audit log of a node or proxy. Its lines have their own queue, which other messages cannot fill, and do not depend on
//! `loglevel` or `log-format`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Instant, SystemTime};

use kv_audit::{Event, Kind, Outcome, Time};

use super::{CHANGED, log};

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Whether callers should [`record`] events.
#[inline]
#[must_use]
pub fn is_enabled() -> bool {
    IS_ENABLED.load(Ordering::Relaxed)
}

/// Enables or disables the audit log. A change is recorded, so that readers know which periods the log covers.
pub fn set_enabled(is_enabled: bool) {
    if IS_ENABLED.swap(is_enabled, Ordering::Relaxed) != is_enabled {
        record(&Event::new(Kind::Logging, if is_enabled { Outcome::Started } else { Outcome::Stopped }));
    }
}

/// Logs an event, or counts it if a limit is reached. This never waits for the output. It does not check [`is_enabled`], so
/// that the command that disables the log can be recorded.
pub fn record(event: &Event<'_>) {
    if log().audit.push(event, now()) {
        CHANGED.notify_all();
    }
}

pub(super) fn now() -> Time {
    Time { monotonic: Instant::now(), wall: SystemTime::now() }
}
