//! What fails, by the part of the work.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kv_core::backup::orders::Problem;

use crate::error::Error;
use crate::state::lock;

/// For how long something must fail before that is reported. A failover or a step of the other link takes less.
const GRACE: Duration = Duration::from_secs(3);

/// For how long a problem that is reported keeps its words while it has the same reason, so that the status stays quiet.
const REWORDING: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Problems(Mutex<BTreeMap<Part, Failing>>);

struct Failing {
    problem: Problem,
    since: Instant,
    /// When it got its present words.
    worded: Instant,
}

/// The parts of the work. The problem of the first one is reported.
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
    /// Takes in how a part of the work has ended.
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

    /// Forgets the problems of a follower that has ended.
    pub(super) fn forget(&self, shard: u16) {
        lock(&self.0).retain(|part, _| ![Part::Copy(shard), Part::Stream(shard)].contains(part));
    }

    /// The problem to report.
    pub(super) fn first(&self) -> Option<Problem> {
        lock(&self.0).values().find(|one| one.since.elapsed() >= GRACE).map(|one| one.problem.clone())
    }
}
