//! Exposes the data thread's activity to the threads that answer heartbeats on its behalf.
//!
//! The kernel's thread state distinguishes a busy thread from a hung one: a busy thread is running or waiting
//! for a CPU, whereas a thread blocked on disk I/O or a lock is sleeping.

use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use kv_protocol::heartbeat::Busy;

use super::strain::StrainMeter;

/// A tick that lasts at least this long counts as busy.
const LONG_TICK: Duration = Duration::from_millis(100);

/// Number of times the thread state is sampled before the thread counts as sleeping, and the interval between
/// samples. Even a CPU-bound thread sleeps briefly, for example on a page fault.
const SAMPLES: usize = 5;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

/// Stored instead of the tick's start time while the thread is waiting for events.
const IDLE: u64 = u64::MAX;

/// A potentially long-running command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Running {
    pub name: &'static str,
    /// The client's ID and address, or `None` for the replication stream.
    pub client: Option<(u64, SocketAddr)>,
}

/// State of the data thread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// Waiting for events, or has just started a tick.
    Responsive,
    /// Running a long tick.
    Busy(Busy),
    /// Running a command that has exceeded `kv-busy-after`.
    Overdue(Busy),
    /// Sleeping in the middle of a tick.
    Blocked,
}

impl State {
    /// Whether the node should be reported as alive.
    pub fn is_alive(&self) -> bool {
        matches!(self, Self::Responsive | Self::Busy(_))
    }
}

/// The data thread's current activity. Written only by the data thread.
#[derive(Debug)]
pub(crate) struct Activity {
    started: Instant,
    /// Start time of the current tick in milliseconds since `started`, or [`IDLE`].
    tick: AtomicU64,
    busy_after_ms: AtomicU64,
    running: Mutex<Option<Running>>,
    /// The number of potentially slow commands that have finished in the current tick.
    finished: AtomicU64,
    /// The values of `tick` and `finished` that were last observed, and when they were first observed.
    progress: Mutex<((u64, u64), Instant)>,
    pub strain: StrainMeter,
    data_offset: AtomicU64,
    /// The thread's `stat` file in procfs. If it is unavailable, long ticks never count as busy.
    stat: OnceLock<File>,
}

impl Default for Activity {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            tick: AtomicU64::new(0),
            busy_after_ms: AtomicU64::new(0),
            running: Mutex::new(None),
            finished: AtomicU64::new(0),
            progress: Mutex::new(((IDLE, 0), Instant::now())),
            strain: StrainMeter::default(),
            data_offset: AtomicU64::new(0),
            stat: OnceLock::new(),
        }
    }
}

impl Activity {
    /// Registers the calling thread as the thread to monitor.
    pub fn watch_this_thread(&self) {
        self.strain.watch_this_thread();
        match File::open("/proc/thread-self/stat") {
            Ok(file) => drop(self.stat.set(file)),
            Err(error) => crate::warning!(
                "Cannot read /proc/thread-self/stat ({error}): this node will appear unresponsive during \
                 long commands"
            ),
        }
    }

    pub fn set_busy_after(&self, milliseconds: u64) {
        self.busy_after_ms.store(milliseconds, Relaxed);
    }

    /// Publishes the offset of the last write. Call this before acknowledging that write.
    #[inline]
    pub fn set_data_offset(&self, offset: u64) {
        self.data_offset.store(offset, SeqCst);
    }

    pub fn data_offset(&self) -> u64 {
        self.data_offset.load(SeqCst)
    }

    /// `kv-busy-after`.
    pub fn busy_after(&self) -> Duration {
        Duration::from_millis(self.busy_after_ms.load(Relaxed))
    }

    #[inline]
    pub fn begin_tick(&self, now: Instant) {
        let since = now.saturating_duration_since(self.started);
        self.tick.store(since.as_secs() * 1000 + u64::from(since.subsec_millis()), Relaxed);
        self.finished.store(0, Relaxed);
    }

    #[inline]
    pub fn end_tick(&self) {
        self.tick.store(IDLE, Relaxed);
    }

    /// Records the running command and returns the previous one. `None` means that a command has finished.
    pub fn set_running(&self, running: Option<Running>) -> Option<Running> {
        if running.is_none() {
            self.finished.store(self.finished.load(Relaxed) + 1, Relaxed);
        }
        std::mem::replace(&mut self.running.lock().unwrap_or_else(PoisonError::into_inner), running)
    }

    /// Time elapsed in the current tick, or `None` between ticks.
    pub fn tick_length(&self) -> Option<Duration> {
        let began = Some(self.tick.load(Relaxed)).filter(|began| *began != IDLE)?;
        Some(self.started.elapsed().saturating_sub(Duration::from_millis(began)))
    }

    /// Whether the thread has finished no command for `kv-busy-after`. A pipeline can take longer than that. Reading
    /// the clock after each command would be expensive, so the time counts from the first call that sees it finished.
    pub fn is_overdue(&self) -> bool {
        let Some(length) = self.tick_length() else { return false };
        let (position, now) = ((self.tick.load(Relaxed), self.finished.load(Relaxed)), Instant::now());
        let mut progress = self.progress.lock().unwrap_or_else(PoisonError::into_inner);
        if progress.0 != position {
            *progress = (position, now);
        }
        let stuck_for = if position.1 == 0 { length } else { now.saturating_duration_since(progress.1) };
        stuck_for >= self.busy_after()
    }

    /// Samples the state of the data thread. Takes a few milliseconds if that thread is blocked.
    pub fn state(&self) -> State {
        for _ in 0..SAMPLES {
            let Some(length) = self.tick_length() else { return State::Responsive };
            if self.computes() {
                return match length {
                    _ if length < LONG_TICK => State::Responsive,
                    _ if self.is_overdue() => State::Overdue(self.describe(length)),
                    _ => State::Busy(self.describe(length)),
                };
            }
            thread::sleep(SAMPLE_INTERVAL);
        }
        State::Blocked
    }

    fn computes(&self) -> bool {
        // The line starts with `pid (name) state`, and only the name can contain parentheses.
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
