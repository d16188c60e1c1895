//! The pause between two slices of background work, in which clients have the data thread to themselves.

use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub(super) struct Rest {
    /// The command count at the end of the last slice.
    commands: u64,
    until: Option<Instant>,
}

impl Rest {
    /// Called after each slice. Pauses only if a command has run since the previous slice.
    pub(super) fn begin(&mut self, commands: u64, length: Duration) {
        self.until =
            (std::mem::replace(&mut self.commands, commands) != commands).then(|| Instant::now() + length);
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| now >= until)
    }
}
