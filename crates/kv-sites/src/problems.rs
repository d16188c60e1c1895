//! Tracks the current failure of each replicator component.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kv_protocol::backup::orders::Problem;

use crate::error::Error;
use crate::lock;

/// How long a failure must persist before it is reported. Longer than a failover or a step by the peer's
/// replicator.
const GRACE: Duration = Duration::from_secs(3);

/// Minimum interval between message changes for a reported problem with the same reason. Limits status
/// updates.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Problems(Mutex<BTreeMap<Component, Failing>>);

struct Failing {
    problem: Problem,
    since: Instant,
    /// When the reason last changed.
    reason_since: Instant,
    /// When the message last changed.
    changed: Instant,
}

/// The replicator's components, in priority order. Only the first failing one is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Component {
    Sites,
    Peer,
    Local,
    Copy(u16),
    Stream(u16),
    Orders,
    Extras,
}

impl Problems {
    /// Records a component's latest success or failure.
    pub(crate) fn note(&self, component: Component, failure: Option<&Error>) {
        let (mut problems, now) = (lock(&self.0), Instant::now());
        let Some(problem) = failure.map(Error::problem) else { return drop(problems.remove(&component)) };
        let known = problems.get(&component);
        let stays = |known: &Failing| {
            let is_reported = known.since.elapsed() >= GRACE && known.changed.elapsed() < MESSAGE_INTERVAL;
            known.problem == problem || (known.problem.reason == problem.reason && is_reported)
        };
        if !known.is_some_and(stays) {
            tracing::info!("sites: {}", problem.message);
            let since = known.map_or(now, |known| known.since);
            let same_reason = known.filter(|known| known.problem.reason == problem.reason);
            let reason_since = same_reason.map_or(now, |known| known.reason_since);
            problems.insert(component, Failing { problem, since, reason_since, changed: now });
        }
    }

    /// Clears the problems of a follower that has stopped.
    pub(crate) fn forget(&self, shard: u16) {
        lock(&self.0)
            .retain(|component, _| ![Component::Copy(shard), Component::Stream(shard)].contains(component));
    }

    /// A component's problem, once it has had the same reason long enough to be reported.
    pub(crate) fn of(&self, component: Component) -> Option<Problem> {
        lock(&self.0)
            .get(&component)
            .filter(|one| one.reason_since.elapsed() >= GRACE)
            .map(|one| one.problem.clone())
    }

    /// The problem to report.
    pub(crate) fn first(&self) -> Option<Problem> {
        lock(&self.0).values().find(|one| one.since.elapsed() >= GRACE).map(|one| one.problem.clone())
    }
}
