//! Measures the load of the TLS handshake thread, for which probes wait like any other new connection.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use kv_protocol::health::Strain;

use super::strain::StrainMeter;

/// A handshake thread that is busy for this long may be the reason that connections stay in the listen backlog.
const BURST_MS: u64 = 200;

#[derive(Debug, Default)]
pub(crate) struct Handshakes {
    meter: StrainMeter,
    /// When the thread last woke up, or `None` while it is idle.
    busy_since: Mutex<Option<Instant>>,
}

impl Handshakes {
    fn busy_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.busy_since.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Call this on the handshake thread when it wakes up, and before it becomes idle.
    pub fn set_busy(&self, is_busy: bool) {
        self.meter.watch_this_thread();
        let mut busy_since = self.busy_since();
        if let Some(since) = std::mem::replace(&mut *busy_since, is_busy.then(Instant::now)) {
            self.meter.on_tick(since.elapsed());
        }
    }

    /// The strain of the handshake thread.
    pub(super) fn measure(&self) -> Strain {
        let busy_for = self.busy_since().map(|since| since.elapsed());
        self.meter.measure(busy_for.unwrap_or_default())
    }
}

/// The strain of the data thread, combined with that of the handshake thread if its load keeps new clients waiting. A thread
/// gets little CPU time if the other one uses up the container's quota, so the larger share counts.
pub(super) fn combine(data: Strain, handshakes: Strain) -> Strain {
    let is_cause = handshakes.longest_ms > data.longest_ms
        || (handshakes.longest_ms >= BURST_MS && data.cpu_percent.is_some());
    if !is_cause || handshakes.cpu_percent.is_none() {
        return data;
    }
    Strain {
        longest_ms: data.longest_ms.max(handshakes.longest_ms),
        cpu_percent: data.cpu_percent.max(handshakes.cpu_percent),
        ..data
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn handshakes_count_as_load_unless_a_thread_is_blocked() {
        let strain = |(longest_ms, cpu_percent)| Strain { longest_ms, cpu_percent, is_link_full: false };
        for (data, handshakes, expected) in [
            ((30, None), (700, Some(90)), (700, Some(90))),
            ((30, Some(80)), (700, Some(5)), (700, Some(80))),
            ((5000, Some(3)), (4000, Some(22)), (5000, Some(22))),
            ((900, Some(3)), (30, Some(22)), (900, Some(3))),
            ((900, None), (700, Some(90)), (900, None)),
            ((30, Some(80)), (700, None), (30, Some(80))),
        ] {
            assert_eq!(combine(strain(data), strain(handshakes)), strain(expected));
        }
    }

    #[test]
    fn a_burst_is_reported_during_and_after_it() {
        let handshakes = Handshakes::default();
        handshakes.set_busy(true);
        *handshakes.busy_since() = Instant::now().checked_sub(Duration::from_millis(700));
        assert!(handshakes.measure().longest_ms >= 700);
        handshakes.set_busy(false);
        assert!(handshakes.measure().longest_ms >= 700);
    }
}
