//! Time helpers. The rest of the crate represents times as milliseconds since the Unix epoch.

use jiff::Timestamp;

pub(crate) fn now_ms() -> u64 {
    u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0)
}

fn timestamp(ms: u64) -> Timestamp {
    i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or(Timestamp::MAX)
}

/// Formats a time as RFC 3339.
pub(crate) fn shown(ms: u64) -> String {
    format!("{:.3}", timestamp(ms))
}

/// The name of a backup that begins at this time.
pub(crate) fn name(ms: u64) -> String {
    timestamp(ms).strftime("%Y%m%d-%H%M%S").to_string()
}
