//! A writer's log (its "book"): every write attempt, with timestamps and outcome.

use std::collections::BTreeMap;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// A monotonic clock in Unix microseconds, so that timestamps are comparable between processes on one host.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    started: Instant,
    started_unix_us: u64,
}

impl Clock {
    /// Creates a clock that starts at the current system time and then advances monotonically.
    #[must_use]
    pub fn start() -> Self {
        let unix = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Self { started: Instant::now(), started_unix_us: micros(unix.as_micros()) }
    }

    /// Microseconds since the Unix epoch.
    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.started_unix_us.saturating_add(micros(self.started.elapsed().as_micros()))
    }
}

fn micros(value: u128) -> u64 {
    u64::try_from(value).unwrap_or(u64::MAX)
}

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The server acknowledged the write, so it must be present.
    Acked,
    /// The server rejected the write or refused the connection, so the write must be absent.
    Refused,
    /// Connecting timed out, because of a failed node or a busy host. The write must be absent.
    NotSent,
    /// The write was sent but got no reply, so it may be present.
    Unknown,
}

impl Outcome {
    /// Whether the write definitely had no effect.
    pub(super) fn is_void(self) -> bool {
        matches!(self, Self::Refused | Self::NotSent)
    }
}

/// One write attempt. Its sequence number is its index in the book.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// When the write started.
    pub began_us: u64,
    /// When the write's outcome became known.
    pub ended_us: u64,
    /// The outcome of the write.
    pub outcome: Outcome,
}

/// A writer's access pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// `RPUSH` of a unique element to these keys, round-robin. Detects missing, duplicated and reordered
    /// writes. Never retried, because a retry could itself create a duplicate.
    Append(Vec<String>),
    /// `SET` of a new key with this prefix, spread over all slots.
    Fresh(String),
    /// `SET` of a unique value to these keys, round-robin. Detects missing and stale writes.
    Register(Vec<String>),
}

/// The log of one writer.
#[derive(Clone, Debug)]
pub struct Book {
    /// The writer's name; part of each value.
    pub lane: String,
    /// The shard index, ordered by first slot, if the writer targets a single shard.
    pub shard: Option<usize>,
    /// The access pattern.
    pub kind: Kind,
    /// The write attempts, in order.
    pub attempts: Vec<Attempt>,
    /// Error counts by error code.
    pub errors: BTreeMap<String, u64>,
}

impl Book {
    /// Creates an empty write log.
    #[must_use]
    pub fn new(lane: impl Into<String>, shard: Option<usize>, kind: Kind) -> Self {
        Self { lane: lane.into(), shard, kind, attempts: Vec::new(), errors: BTreeMap::new() }
    }

    /// The key of write number `seq`.
    #[must_use]
    pub fn key(&self, seq: usize) -> String {
        match &self.kind {
            Kind::Append(keys) | Kind::Register(keys) => {
                keys.get(seq.checked_rem(keys.len()).unwrap_or(0)).cloned().unwrap_or_default()
            }
            Kind::Fresh(prefix) => format!("{prefix}{seq}"),
        }
    }

    /// The unique value of write number `seq`.
    #[must_use]
    pub fn value(&self, seq: usize) -> String {
        format!("{}:{seq}", self.lane)
    }

    /// Records the next write's outcome and any error code.
    pub fn enter(&mut self, attempt: Attempt, error: Option<String>) {
        self.attempts.push(attempt);
        if let Some(code) = error {
            *self.errors.entry(code).or_default() += 1;
        }
    }

    /// How many writes had this outcome.
    #[must_use]
    pub fn count(&self, outcome: Outcome) -> u64 {
        self.attempts.iter().filter(|attempt| attempt.outcome == outcome).count() as u64
    }
}
