//! Tracks this operator's leadership term (its "tenure"), to verify that it is still the leader.
//!
//! A host's own clock does not show how long the host was suspended, so the operator relies on the nodes'
//! clocks instead. Any report that a node sent before the last renewal was sent while no other operator was
//! the leader.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// Minimum duration of a leadership term after a renewal. Other operators wait a few seconds longer before
/// taking over, to allow for clock drift.
pub const LASTS: Duration = Duration::from_secs(7);

/// An operator's leadership term.
#[derive(Debug)]
pub struct Tenure {
    times: Mutex<Times>,
    due: Notify,
}

/// The times of the last renewal attempt and the last successful renewal.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// When the last renewal was requested. It may not have succeeded yet.
    pub asked: Instant,
    /// When the last successful renewal was requested.
    pub renewed: Instant,
}

impl Tenure {
    /// Creates a leadership term that starts now.
    #[must_use]
    pub fn new() -> Self {
        let now = Instant::now();
        Self { times: Mutex::new(Times { asked: now, renewed: now }), due: Notify::new() }
    }

    /// Records the start of a renewal attempt. Returns the time to pass to [`Tenure::renew`].
    #[must_use]
    pub fn ask(&self) -> Instant {
        let now = Instant::now();
        self.lock().asked = now;
        now
    }

    /// Records that the renewal requested at `asked` has succeeded.
    pub fn renew(&self, asked: Instant) {
        self.lock().renewed = asked;
    }

    /// Returns the times of the last renewal attempt and the last successful renewal.
    #[must_use]
    pub fn times(&self) -> Times {
        *self.lock()
    }

    /// Requests an early renewal.
    pub fn hasten(&self) {
        self.due.notify_one();
    }

    /// Waits until somebody calls [`Tenure::hasten`].
    pub async fn hastened(&self) {
        self.due.notified().await;
    }

    fn lock(&self) -> MutexGuard<'_, Times> {
        self.times.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Default for Tenure {
    fn default() -> Self {
        Self::new()
    }
}
