//! The HTTP health endpoints: `/livez`, `/readyz` and `/metrics`. They are served from a separate thread, so
//! they can report a stuck data thread.

mod commands;
mod metrics;

use std::future::ready;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use kv_wire::health::{self, Page, verdict};

pub(crate) use commands::{CommandCounts, Durations};
pub use metrics::Metric;

use crate::heartbeat::{Heartbeats, State};
use crate::warning;

/// The data thread is considered stuck if it has not completed a tick for this long.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// The node is reported as not ready if the data thread has not completed a tick for this long.
const LATE_AFTER: Duration = Duration::from_secs(3);

/// The state of the data thread that other threads can read.
#[derive(Debug)]
pub struct Shared {
    started: Instant,
    /// When the data thread last completed a tick, in milliseconds since `started`.
    beat: AtomicU64,
    status: Mutex<Status>,
    commands: Mutex<Vec<CommandCounts>>,
    pub(crate) heartbeats: Arc<Heartbeats>,
}

/// The last status that the data thread has reported.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// Why the node is not ready; `None` if it is.
    pub not_ready: Option<String>,
    /// Data is being loaded, so the event loop is not ticking.
    pub loading: bool,
    /// The metrics.
    pub metrics: Vec<Metric>,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            beat: AtomicU64::new(0),
            status: Mutex::new(Status {
                not_ready: Some("starting".into()),
                loading: true,
                metrics: Vec::new(),
            }),
            commands: Mutex::default(),
            heartbeats: Arc::default(),
        }
    }
}

impl Shared {
    /// Records that the data thread has completed a tick.
    pub fn beat(&self) {
        let now = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.beat.store(now, Ordering::Relaxed);
    }

    /// Sets the status.
    pub fn publish(&self, status: Status) {
        if let Ok(mut slot) = self.status.lock() {
            *slot = status;
        }
    }

    /// Publishes the per-command counters.
    pub(crate) fn publish_commands(&self, commands: Vec<CommandCounts>) {
        if let Ok(mut slot) = self.commands.lock() {
            *slot = commands;
        }
    }

    fn status(&self) -> Status {
        self.status.lock().map(|status| status.clone()).unwrap_or_default()
    }

    fn silent_for(&self) -> Duration {
        self.started.elapsed().saturating_sub(Duration::from_millis(self.beat.load(Ordering::Relaxed)))
    }

    /// Returns a failure message if the data thread has not ticked for longer than `limit`. A thread that is
    /// busy computing is allowed `kv-busy-after` plus `grace`.
    fn silent_over(&self, status: &Status, limit: Duration, grace: Duration) -> Option<String> {
        let (silent, activity) = (self.silent_for(), &self.heartbeats.activity);
        if status.loading || silent <= limit {
            return None;
        }
        let seconds = silent.as_secs();
        match activity.state() {
            State::Busy(_) => None,
            State::Overdue(_) if silent <= activity.busy_after() + grace => None,
            State::Overdue(_) => Some(format!("the data thread has been busy for {seconds} s")),
            State::Responsive | State::Blocked => {
                Some(format!("the data thread has been unresponsive for {seconds} s"))
            }
        }
    }

    fn answer(&self, path: &str) -> Page {
        let status = self.status();
        match path {
            "/livez" => verdict(self.silent_over(&status, STUCK_AFTER, STUCK_AFTER)),
            "/readyz" => verdict(self.silent_over(&status, LATE_AFTER, Duration::ZERO).or(status.not_ready)),
            "/metrics" => (200, self.metrics(status.metrics)),
            _ => (404, "try /livez, /readyz or /metrics\n".to_owned()),
        }
    }

    fn metrics(&self, mut metrics: Vec<Metric>) -> String {
        let silent = Metric {
            name: "kv_data_thread_silent_seconds",
            kind: "gauge",
            help: "Time since the data thread last completed an event loop iteration.",
            labels: Vec::new(),
            value: self.silent_for().as_secs_f64(),
        };
        metrics.push(silent);
        metrics::text(metrics, self.commands.lock().map(|commands| commands.clone()).unwrap_or_default())
    }
}

/// Starts serving HTTP on the first of these addresses that can be bound.
///
/// # Errors
/// Fails if none can be bound.
pub fn serve(addresses: &[SocketAddr], shared: Arc<Shared>) -> io::Result<()> {
    let listener = TcpListener::bind(addresses).map_err(|error| {
        io::Error::other(format!("cannot serve health checks on {addresses:?} (kv-health-port): {error}"))
    })?;
    listener.set_nonblocking(true)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let listener = runtime.block_on(async { tokio::net::TcpListener::from_std(listener) })?;
    let answer = move |path: String| ready(shared.answer(&path));
    let serve = health::serve(listener, answer, |text| warning!("{text}"));
    thread::Builder::new().name("kv-health".into()).spawn(move || runtime.block_on(serve)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready() -> Status {
        Status { not_ready: None, loading: false, metrics: Vec::new() }
    }

    #[test]
    fn readiness_and_life_are_told_apart() {
        let shared = Shared::default();
        shared.beat();
        assert_eq!(shared.answer("/livez").0, 200);
        assert_eq!(shared.answer("/readyz"), (503, "starting\n".into()));
        shared.publish(ready());
        assert_eq!(shared.answer("/readyz").0, 200);
        assert_eq!(shared.answer("/nothing").0, 404);
    }

    #[test]
    fn a_stuck_data_thread_is_neither_alive_nor_ready() {
        let mut shared = Shared::default();
        let Some(earlier) = Instant::now().checked_sub(STUCK_AFTER * 2) else { return };
        shared.started = earlier;
        assert_eq!(shared.answer("/livez").0, 200, "loading may take long");
        shared.publish(ready());
        assert_eq!(shared.answer("/livez").0, 503);
        assert_eq!(shared.answer("/readyz").0, 503);
        shared.beat();
        assert_eq!(shared.answer("/livez").0, 200);
    }

    #[test]
    fn a_busy_data_thread_is_ready_until_busy_after_and_alive_for_longer() {
        let mut shared = Shared::default();
        let Some(earlier) = Instant::now().checked_sub(Duration::from_secs(20)) else { return };
        shared.started = earlier;
        shared.publish(ready());
        // The test thread samples its own state, so it always appears to be running.
        let activity = &shared.heartbeats.activity;
        activity.watch_this_thread();
        while activity.tick_length() < Some(Duration::from_millis(200)) {
            thread::yield_now();
        }
        let probes = |busy_after_ms| {
            activity.set_busy_after(busy_after_ms);
            (shared.answer("/readyz").0, shared.answer("/livez").0)
        };
        assert_eq!(probes(3_600_000), (200, 200));
        assert_eq!(probes(100), (503, 503));
    }

    #[test]
    fn metrics_have_the_form_of_prometheus() {
        let shared = Shared::default();
        let metric = |db: &str, value| Metric {
            name: "kv_keys",
            kind: "gauge",
            help: "Keys.",
            labels: vec![("db", db.to_owned())],
            value,
        };
        shared.publish(Status { metrics: vec![metric("0", 2.0), metric("1", 3.0)], ..ready() });
        let text = shared.answer("/metrics").1;
        let head = "# HELP kv_keys Keys.\n# TYPE kv_keys gauge\nkv_keys{db=\"0\"} 2\nkv_keys{db=\"1\"} 3\n";
        assert!(text.starts_with(head), "{text}");
    }
}
