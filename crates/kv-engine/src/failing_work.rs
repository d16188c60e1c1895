//! Detects background work that keeps failing, which makes the cluster Degraded. Performs no I/O.
//!
//! Such work is retried, and looks healthy during each attempt. Its last error is therefore remembered until
//! the work has finished, or has run for a long time without another error.

use std::collections::BTreeMap;
use std::time::Duration;

use kv_plan::condition::{Condition, ConditionType};
use kv_plan::{Observed, Plan, Problem};
use kv_types::slot::SlotSet;
use tokio::time::Instant;

/// An error is forgotten after this long.
const RETENTION: Duration = Duration::from_secs(300);

/// The reasons of SitesInSync that mean that this site's own work has failed. The other reasons describe
/// progress, or the state of a peer that may not even exist yet.
const SITE_ERRORS: [&str; 6] =
    ["NoRoomForData", "SlotNotMerged", "LinkNotRunning", "NodeFails", "FileFails", "InternalError"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Work {
    /// The slot migration to this shard.
    Migration(u16),
    Backup,
    SiteReplication,
}

impl Work {
    /// How long errors must recur before they are reported. A failover or a restart causes shorter failures.
    const fn grace_period(self) -> Duration {
        match self {
            Self::Migration(_) => Duration::from_secs(10),
            Self::Backup | Self::SiteReplication => Duration::from_secs(60),
        }
    }
}

#[derive(Debug)]
struct Failure {
    first: Instant,
    last: Instant,
    problem: Problem,
}

/// The recent failures of unfinished work.
#[derive(Debug, Default)]
pub(super) struct FailingWork {
    failures: BTreeMap<Work, Failure>,
    /// The slots of the last failed migration, by target shard.
    batches: BTreeMap<u16, SlotSet>,
}

impl FailingWork {
    /// Records the errors that the masters report for their slot imports.
    pub fn observe_migrations(&mut self, observed: &Observed, plan: &Plan, now: Instant) {
        let nodes = observed.shards.iter().flat_map(|shard| &shard.nodes);
        for report in nodes.filter_map(|node| node.report.as_ref()) {
            let Some(import) = &report.import else { continue };
            let Some(error) = &import.error else { continue };
            let (slots, from, to) = (&import.slots, import.from, report.shard);
            let reason = if error.starts_with("OOM") { "NoRoomForSlots" } else { "MigrationFails" };
            let message = format!(
                "the migration of slots {slots} from shard {from} to shard {to} keeps failing: {error}"
            );
            self.batches.insert(to, slots.clone());
            self.record(Work::Migration(to), Problem { reason: reason.to_owned(), message }, now);
        }
        let pending = || plan.moves.iter().chain(&plan.under_way);
        self.batches.retain(|to, slots| pending().any(|one| one.to == *to && one.slots.is_superset(slots)));
        self.failures
            .retain(|work, _| !matches!(work, Work::Migration(to) if !self.batches.contains_key(to)));
    }

    /// Records the errors in the Restorable and SitesInSync conditions.
    pub fn observe_conditions(&mut self, conditions: &[Condition], now: Instant) {
        for (work, kind, name) in [
            (Work::Backup, ConditionType::Restorable, "backups keep failing"),
            (Work::SiteReplication, ConditionType::SitesInSync, "cross-site replication keeps failing"),
        ] {
            let Some(condition) = conditions.iter().find(|one| one.kind == kind && !one.status) else {
                self.failures.remove(&work);
                continue;
            };
            let reason = condition.reason.as_str();
            let is_error =
                if work == Work::Backup { reason != "NoBackupYet" } else { SITE_ERRORS.contains(&reason) };
            if is_error {
                let message = format!("{name}: {}", condition.message);
                self.record(work, Problem { reason: reason.to_owned(), message }, now);
            }
        }
    }

    fn record(&mut self, work: Work, problem: Problem, now: Instant) {
        let first = self.failures.get(&work).map_or(now, |failure| failure.first);
        self.failures.insert(work, Failure { first, last: now, problem });
    }

    /// The last error of all work that has been failing for longer than its grace period.
    pub fn problems(&self, now: Instant) -> Vec<Problem> {
        let is_due = |(work, failure): &(&Work, &Failure)| {
            failure.last >= failure.first + work.grace_period() && now < failure.last + RETENTION
        };
        self.failures.iter().filter(is_due).map(|(_, failure)| failure.problem.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recurring_error_is_reported_during_retries_until_the_work_succeeds() {
        let (mut work, start) = (FailingWork::default(), Instant::now());
        for (seconds, reason, expected) in [
            (0, "PeerUnreachable", None),
            (100, "NodeFails", None),
            (200, "Copying", None),
            (210, "NoRoomForData", Some("NoRoomForData")),
            (220, "Copying", Some("NoRoomForData")),
            (600, "Copying", None),
            (610, "NodeFails", Some("NodeFails")),
            (620, "InSync", None),
            (630, "NodeFails", None),
        ] {
            let now = start + Duration::from_secs(seconds);
            let condition = Condition::new(ConditionType::SitesInSync, reason == "InSync", reason, "");
            work.observe_conditions(&[condition], now);
            let problems = work.problems(now);
            assert_eq!(problems.first().map(|one| one.reason.as_str()), expected, "at {seconds} s");
        }
    }
}
