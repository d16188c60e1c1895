//! Bounds what a failover can lose, as `spec.replication.acknowledge.maxLag` requires.
//!
//! The master notes when it appended each batch of writes, and forgets a batch once enough replicas have it.
//! It admits a write only while the oldest remaining batch is younger than the limit. All writes that an election can
//! lose were therefore admitted within one period of that length.
//!
//! A batch counts as being as old as its first write, so the lag is overestimated by up to a tenth of the limit, and
//! never underestimated.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// How many batches fit in the limit. Each batch ends with a request for acknowledgments, because replicas send one
/// only once a second otherwise.
const BATCHES_PER_LIMIT: u32 = 10;

/// Expiration and eviction continue while writes are refused. Beyond this number, their writes join the last batch.
const MAX_BATCHES: usize = 32;

/// How long a wait counts as [`Admission::Wait`].
const BRIEF: Duration = Duration::from_millis(100);

/// The settings of the bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MaxLag {
    /// How old the oldest unreplicated write may be.
    pub limit: Duration,
    /// How long writes wait once the limit is exceeded.
    pub timeout: Duration,
}

/// What happens to a write that arrives now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The write runs.
    Run,
    /// The write waits, probably for an acknowledgment that is on its way.
    Wait,
    /// The write waits, and may have to wait for the whole timeout.
    WaitLong,
    /// The write is refused, because the limit has been exceeded for the whole timeout.
    Refuse,
}

/// The state of the master's replication stream.
#[derive(Clone, Copy, Debug)]
pub struct Offsets {
    /// The offset just after the last change to the data.
    pub written: u64,
    /// See [`kv_protocol::max_lag::replicated`].
    pub replicated: u64,
    /// Whether a request for acknowledgments can be appended to the stream now.
    pub may_request: bool,
}

/// What the caller must do after [`LagBound::update`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LagUpdate {
    /// Append a request for acknowledgments to the stream.
    pub requests_ack: bool,
    /// Retry the waiting writes, because their [`Admission`] has changed.
    pub retries_writes: bool,
}

/// Writes that too few replicas have.
#[derive(Clone, Copy, Debug)]
struct Batch {
    /// When the first write was appended.
    since: Instant,
    /// The offset just after the last write.
    end: u64,
}

/// A master's unreplicated writes, and whether it may accept more.
#[derive(Clone, Debug, Default)]
pub struct LagBound {
    max: Option<MaxLag>,
    /// The oldest batch is first.
    batches: VecDeque<Batch>,
    /// The offset up to which writes have been added to batches.
    tracked: u64,
    /// When the last batch ends, if it is still open.
    closes_at: Option<Instant>,
    /// Whether the next batch includes writes from before a restart.
    is_restored: bool,
    /// When the oldest batch exceeds the limit.
    deadline: Option<Instant>,
    /// The first and the latest update that found the deadline passed. Only updates advance the timeout, so a master
    /// that was busy reads the acknowledgments that have arrived before it refuses a write.
    exceeded: Option<(Instant, Instant)>,
}

impl LagBound {
    /// The settings, or `None` if there is no bound.
    #[inline]
    #[must_use]
    pub fn max(&self) -> Option<MaxLag> {
        self.max
    }

    /// Changes the settings. Returns whether the caller must retry the waiting writes.
    pub fn configure(&mut self, max: Option<MaxLag>) -> bool {
        let has_changed = std::mem::replace(&mut self.max, max) != max;
        if max.is_none() {
            self.reset(false);
        }
        self.deadline = self.oldest_deadline();
        has_changed
    }

    /// Forgets all writes, because the node's data now comes from another node or, if `is_restored`, from its disk.
    /// The age of restored writes is unknown, so they count as having exceeded the limit.
    pub fn reset(&mut self, is_restored: bool) {
        *self = Self { max: self.max, is_restored, ..Self::default() };
    }

    /// Decides whether a write may run.
    #[inline]
    #[must_use]
    pub fn admission(&self, now: Instant) -> Admission {
        match self.deadline {
            Some(deadline) if now >= deadline => self.admission_beyond_limit(),
            _ => Admission::Run,
        }
    }

    #[cold]
    fn admission_beyond_limit(&self) -> Admission {
        match self.exceeded.zip(self.max) {
            Some(((since, latest), max)) if latest >= since + max.timeout => Admission::Refuse,
            Some(((since, latest), _)) if latest >= since + BRIEF => Admission::WaitLong,
            _ => Admission::Wait,
        }
    }

    /// The age of the oldest write that too few replicas have.
    #[must_use]
    pub fn lag(&self, now: Instant) -> Duration {
        self.batches.front().map_or(Duration::ZERO, |batch| now.saturating_duration_since(batch.since))
    }

    /// When [`LagBound::update`] is due even if no offset changes.
    #[inline]
    #[must_use]
    pub fn next_update(&self) -> Option<Instant> {
        let max = self.max?;
        let stages = self.exceeded.into_iter().flat_map(|(since, latest)| {
            [since + BRIEF, since + max.timeout].into_iter().filter(move |at| *at > latest)
        });
        stages.chain(self.closes_at).min()
    }

    /// Records the stream's progress. Call this after running writes, and before sending their replies.
    pub fn update(&mut self, offsets: Offsets, now: Instant) -> LagUpdate {
        let Some(max) = self.max else { return LagUpdate::default() };
        let before = self.admission(now);
        // Close first, so that the writes of a long command do not inherit the age of the writes before it.
        let is_due = self.closes_at.take_if(|at| now >= *at).is_some();
        self.add_writes(max, offsets.written, now);
        while self.batches.pop_front_if(|batch| batch.end <= offsets.replicated).is_some() {}
        if self.batches.is_empty() {
            self.closes_at = None;
        } else if is_due && !offsets.may_request {
            self.closes_at = Some(now + max.limit / BATCHES_PER_LIMIT);
        }
        self.deadline = self.oldest_deadline();
        let since = self.exceeded.map_or(now, |(since, _)| since);
        self.exceeded = self.deadline.is_some_and(|deadline| now >= deadline).then_some((since, now));
        LagUpdate {
            requests_ack: is_due && offsets.may_request && !self.batches.is_empty(),
            retries_writes: before != Admission::Run && before != self.admission(now),
        }
    }

    fn add_writes(&mut self, max: MaxLag, written: u64, now: Instant) {
        if written <= self.tracked {
            return;
        }
        self.tracked = written;
        let joins_last = self.closes_at.is_some() || self.batches.len() >= MAX_BATCHES;
        match self.batches.back_mut() {
            Some(last) if joins_last => last.end = written,
            _ => {
                let age = if std::mem::take(&mut self.is_restored) { max.limit } else { Duration::ZERO };
                self.batches.push_back(Batch { since: now.checked_sub(age).unwrap_or(now), end: written });
            }
        }
        self.closes_at.get_or_insert(now + max.limit / BATCHES_PER_LIMIT);
    }

    fn oldest_deadline(&self) -> Option<Instant> {
        Some(self.batches.front()?.since + self.max?.limit)
    }
}
