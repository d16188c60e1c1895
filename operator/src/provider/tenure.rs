//! Makes sure that this operator is still the one that acts, where several take turns.
//!
//! If a machine was suspended, its own clock does not say for how long. So the operator goes by the clocks of nodes:
//! what a node reported before the tenure was last renewed, it reported while no other operator acted.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a tenure lasts, at least, after it was renewed. Other operators wait some seconds longer before they act,
/// since clocks may differ.
pub const LASTS: Duration = Duration::from_secs(7);

/// The tenure of one operator.
#[derive(Debug)]
pub struct Tenure {
    times: Mutex<Times>,
    due: Notify,
}

/// When a tenure was renewed, and when that was last requested.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// When the last renewal was requested. It may not have succeeded yet.
    pub asked: Instant,
    /// When the last successful renewal was requested.
    pub renewed: Instant,
}

impl Tenure {
    /// A tenure that is requested now.
    #[must_use]
    pub fn new() -> Self {
        let now = Instant::now();
        Self { times: Mutex::new(Times { asked: now, renewed: now }), due: Notify::new() }
    }

    /// Notes that a renewal is about to be requested. Returns the time, for [`Tenure::renew`].
    #[must_use]
    pub fn ask(&self) -> Instant {
        let now = Instant::now();
        self.lock().asked = now;
        now
    }

    /// Notes that the renewal has succeeded that was requested then.
    pub fn renew(&self, asked: Instant) {
        self.lock().renewed = asked;
    }

    /// When the tenure was renewed, and when that was last requested.
    #[must_use]
    pub fn times(&self) -> Times {
        *self.lock()
    }

    /// Asks for a renewal soon.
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
