//! What the data thread is doing, for the threads that answer in its place.
//!
//! A thread that is busy differs from one that hangs by its state in the kernel: it runs, or waits for a processor. One that
//! waits for a disk or a lock sleeps.

use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kv_core::heartbeat::Busy;

/// From this length on, a tick counts as busy.
const LONG_TICK: Duration = Duration::from_millis(100);

/// How often the state of the thread is read before it counts as sleeping, and the pause in between. A thread that computes
/// sleeps for moments, too, as for a page of memory.
const LOOKS: usize = 5;
const BETWEEN_LOOKS: Duration = Duration::from_millis(1);

/// In the place of the beginning of a tick: the thread waits for events.
const IDLE: u64 = u64::MAX;

/// A command that may take long.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Running {
    pub name: &'static str,
    /// The id and the address of its client; `None` for the replication stream.
    pub client: Option<(u64, SocketAddr)>,
}

/// How the data thread is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// It waits for events, or has just begun a tick.
    Responsive,
    /// It has been computing for a while.
    Busy(Busy),
    /// It has been computing for longer than `kv-busy-after`.
    Overdue(Busy),
    /// It sleeps in the middle of a tick.
    Blocked,
}

impl State {
    /// Whether others may count on the node.
    pub fn is_alive(&self) -> bool {
        matches!(self, Self::Responsive | Self::Busy(_))
    }
}

/// What the data thread is doing. Only that thread changes it.
#[derive(Debug)]
pub(crate) struct Activity {
    started: Instant,
    /// When the present tick began, in milliseconds after `started`, or [`IDLE`].
    tick: AtomicU64,
    busy_after_ms: AtomicU64,
    running: Mutex<Option<Running>>,
    /// The kernel's record of the thread. Without it, no long tick counts as busy.
    stat: OnceLock<File>,
}

impl Default for Activity {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            tick: AtomicU64::new(0),
            busy_after_ms: AtomicU64::new(0),
            running: Mutex::new(None),
            stat: OnceLock::new(),
        }
    }
}

impl Activity {
    /// Makes the calling thread the one that is watched.
    pub fn watch_this_thread(&self) {
        match File::open("/proc/thread-self/stat") {
            Ok(file) => drop(self.stat.set(file)),
            Err(error) => crate::warning!(
                "Cannot read /proc/thread-self/stat ({error}): during a long command this node counts as silent"
            ),
        }
    }

    pub fn set_busy_after(&self, milliseconds: u64) {
        self.busy_after_ms.store(milliseconds, Relaxed);
    }

    /// `kv-busy-after`.
    pub fn busy_after(&self) -> Duration {
        Duration::from_millis(self.busy_after_ms.load(Relaxed))
    }

    #[inline]
    pub fn begin_tick(&self, now: Instant) {
        let since = now.saturating_duration_since(self.started);
        self.tick.store(since.as_secs() * 1000 + u64::from(since.subsec_millis()), Relaxed);
    }

    #[inline]
    pub fn end_tick(&self) {
        self.tick.store(IDLE, Relaxed);
    }

    /// Sets the command that runs, and returns the one before.
    pub fn set_running(&self, running: Option<Running>) -> Option<Running> {
        std::mem::replace(&mut self.running.lock().unwrap_or_else(PoisonError::into_inner), running)
    }

    /// For how long the present tick has lasted; `None` between ticks.
    pub fn tick_length(&self) -> Option<Duration> {
        let began = Some(self.tick.load(Relaxed)).filter(|began| *began != IDLE)?;
        Some(self.started.elapsed().saturating_sub(Duration::from_millis(began)))
    }

    /// How the data thread is. If it is blocked, the call takes a few milliseconds.
    pub fn state(&self) -> State {
        for _ in 0..LOOKS {
            let Some(length) = self.tick_length() else { return State::Responsive };
            if self.computes() {
                return match length {
                    _ if length < LONG_TICK => State::Responsive,
                    _ if length < self.busy_after() => State::Busy(self.describe(length)),
                    _ => State::Overdue(self.describe(length)),
                };
            }
            thread::sleep(BETWEEN_LOOKS);
        }
        State::Blocked
    }

    fn computes(&self) -> bool {
        // The line begins `pid (name) state`, and only the name can have brackets.
        let mut line = [0; 64];
        let is_read = self.stat.get().is_some_and(|file| file.read_at(&mut line, 0).is_ok());
        is_read && line.rsplit(|byte| *byte == b')').next().is_some_and(|rest| rest.starts_with(b" R"))
    }

    fn describe(&self, length: Duration) -> Busy {
        let running = *self.running.lock().unwrap_or_else(PoisonError::into_inner);
        let mut busy = Busy::default();
        busy.for_ms = u64::try_from(length.as_millis()).unwrap_or(u64::MAX);
        busy.command = running.map(|running| running.name.to_ascii_uppercase());
        busy.client = running.and_then(|running| running.client).map(|(id, peer)| (id, peer.to_string()));
        busy
    }
}
