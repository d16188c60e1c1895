//! Settings for the slow log and latency tracking.

use std::time::Duration;

use kv_types::directive;

use crate::command::{CommandSpec, Flags};

/// Which commands are timed, and which of them count as slow.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// `slowlog-log-slower-than`; `None` if disabled.
    pub above: Option<Duration>,
    /// `slowlog-max-len`.
    pub entries: usize,
    /// `latency-monitor-threshold`; `None` if disabled.
    pub held_up: Option<Duration>,
    /// Commands with any of these flags are not timed.
    pub untimed: Flags,
    /// `latency-tracking`
    pub tracks: bool,
}

impl Timing {
    /// Reads the settings from the directives.
    #[must_use]
    pub fn new(settings: &directive::Settings) -> Self {
        /// Constant-time commands exceed this only when the whole node stalls. Reading the clock twice would
        /// slow them by 5%, so they are not timed unless a threshold is lower than this.
        const QUICK: Duration = Duration::from_millis(1);
        let above = match settings.get("slowlog-log-slower-than") {
            Some(directive::Value::Integer(micros)) => u64::try_from(*micros).ok().map(Duration::from_micros),
            _ => None,
        };
        let threshold = Some(settings.number("latency-monitor-threshold")).filter(|millis| *millis > 0);
        let held_up = threshold.map(Duration::from_millis);
        let untimed = match above.into_iter().chain(held_up).min() {
            None => Flags::all(),
            Some(shortest) if shortest >= QUICK => Flags::FAST.union(Flags::BRIEF),
            Some(_) => Flags::empty(),
        };
        let entries = usize::try_from(settings.number("slowlog-max-len")).unwrap_or(usize::MAX);
        Self { above, entries, held_up, untimed, tracks: settings.bool("latency-tracking") }
    }

    /// Whether all calls of a command are timed.
    #[inline]
    #[must_use]
    pub fn covers(&self, spec: &CommandSpec) -> bool {
        !spec.flags.intersects(self.untimed)
    }
}
