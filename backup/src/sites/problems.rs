//! Tracks the current failure of each replicator component.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kv_core::backup::orders::Problem;

use crate::error::Error;
use crate::state::lock;

/// How long a failure must persist before it is reported. Longer than a failover or a step by the peer's
/// replicator.
const GRACE: Duration = Duration::from_secs(3);

/// Minimum interval between message changes for a reported problem with the same reason. Limits status
/// updates.
const REWORDING: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Problems(Mutex<BTreeMap<Part, Failing>>);

struct Failing {
    problem: Problem,
    since: Instant,
    /// When the message last changed.
    worded: Instant,
}

/// The replicator's components, in priority order. Only the first failing one is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    Sites,
    Peer,
    Own,
    Copy(u16),
    Stream(u16),
    Orders,
    Extras,
}

impl Problems {
    /// Records a component's latest success or failure.
    pub(super) fn note(&self, part: Part, failure: Option<&Error>) {
        let (mut problems, now) = (lock(&self.0), Instant::now());
        let Some(problem) = failure.map(Error::problem) else { return drop(problems.remove(&part)) };
        let known = problems.get(&part);
        let stays = |known: &Failing| {
            let is_told = known.since.elapsed() >= GRACE && known.worded.elapsed() < REWORDING;
            known.problem == problem || (known.problem.reason == problem.reason && is_told)
        };
        if !known.is_some_and(stays) {
            tracing::info!("sites: {}", problem.message);
            let since = known.map_or(now, |known| known.since);
            problems.insert(part, Failing { problem, since, worded: now });
        }
    }

    /// Clears the problems of a follower that has stopped.
    pub(super) fn forget(&self, shard: u16) {
        lock(&self.0).retain(|part, _| ![Part::Copy(shard), Part::Stream(shard)].contains(part));
    }

    /// The problem to report.
    pub(super) fn first(&self) -> Option<Problem> {
        lock(&self.0).values().find(|one| one.since.elapsed() >= GRACE).map(|one| one.problem.clone())
    }
}
