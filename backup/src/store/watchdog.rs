//! Distinguishes a slow request from a hung one. The HTTP client reports every byte that it transfers, and a request
//! times out only if nothing is transferred.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::state::lock;

/// How long an attempt may transfer nothing.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Sent bytes may still be in socket buffers or in a proxy, where their progress is invisible. The timeout is extended
/// by the time that up to `MAX_BUFFERED` bytes take at `SLOWEST_RATE` bytes per second.
const MAX_BUFFERED: usize = 4 << 20;
const SLOWEST_RATE: usize = 64 << 10;

/// Time is counted in ticks, so that it does not pass while the caller is too busy to poll the request.
const TICK: Duration = Duration::from_secs(1);

tokio::task_local! {
    static CURRENT: Arc<Watchdog>;
}

/// Observes the attempts of one request.
#[derive(Default)]
pub(super) struct Watchdog(Mutex<Observed>);

#[derive(Clone, Copy, Default)]
pub(super) struct Observed {
    /// Time since the last activity. `None` until the attempt uses HTTP, so file access never times out.
    idle: Option<Duration>,
    /// Bytes sent since the last response.
    buffered: usize,
    /// Time spent in all attempts.
    pub waited: Duration,
    /// When data last moved. The start of a request does not count, because a hung server also accepts that.
    pub progressed: Option<Instant>,
    /// Whether a server has responded, even if with an error.
    pub has_response: bool,
}

impl Watchdog {
    /// The watchdog of the attempt that is being polled.
    pub(super) fn current() -> Arc<Self> {
        CURRENT.try_with(Arc::clone).unwrap_or_default()
    }

    pub(super) fn observed(&self) -> Observed {
        *lock(&self.0)
    }

    pub(super) fn note_request(&self) {
        lock(&self.0).idle = Some(Duration::ZERO);
    }

    pub(super) fn note_sent(&self, bytes: usize) {
        let mut observed = lock(&self.0);
        if observed.buffered > 0 {
            observed.progressed = Some(Instant::now());
        }
        observed.idle = Some(Duration::ZERO);
        observed.buffered += bytes;
    }

    pub(super) fn note_response(&self) {
        let mut observed = lock(&self.0);
        (observed.idle, observed.buffered, observed.has_response) = (Some(Duration::ZERO), 0, true);
    }

    pub(super) fn note_received(&self) {
        let mut observed = lock(&self.0);
        (observed.idle, observed.progressed) = (Some(Duration::ZERO), Some(Instant::now()));
    }

    /// Runs `attempt` with the timeout multiplied by `factor`. If it times out, returns how long it was idle.
    pub(super) async fn watch<T>(
        self: &Arc<Self>,
        factor: u32,
        attempt: impl Future<Output = T>,
    ) -> Result<T, Duration> {
        {
            let mut observed = lock(&self.0);
            (observed.idle, observed.buffered) = (None, 0);
        }
        let mut attempt = pin!(CURRENT.scope(Arc::clone(self), attempt));
        loop {
            tokio::select! {
                biased;
                outcome = &mut attempt => return Ok(outcome),
                () = sleep(TICK) => self.tick(factor)?,
            }
        }
    }

    fn tick(&self, factor: u32) -> Result<(), Duration> {
        let mut observed = lock(&self.0);
        observed.waited += TICK;
        observed.idle = observed.idle.map(|idle| idle + TICK);
        let draining = Duration::from_secs((observed.buffered.min(MAX_BUFFERED) / SLOWEST_RATE) as u64);
        observed.idle.filter(|idle| *idle >= (TIMEOUT + draining) * factor).map_or(Ok(()), Err)
    }
}
