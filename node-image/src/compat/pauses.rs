//! The former representation of pauses.

use std::time::Instant;

/// A write pause for a switchover.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    /// When writes resume if the switchover has not happened.
    pub until: Instant,
}

/// A pause requested with `CLIENT PAUSE`.
#[derive(Clone, Copy, Debug)]
pub struct ClientPause {
    /// When the pause began.
    pub since: Instant,
    /// When the pause ends.
    pub until: Instant,
    /// Whether all commands are paused, not only writes.
    pub all: bool,
}
