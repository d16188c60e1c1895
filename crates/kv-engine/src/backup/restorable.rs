//! Computes the Restorable condition and the events for backups and restore tests, without I/O.

use kv_api::{KvClusterStatus, RESTORABLE, Stream};
use kv_archive::{COMPACTION, Problem, RESOURCES, RETENTION, Report, VERIFICATION, blocks_archiving};
use kv_plan::condition::{Condition, ConditionType};

use super::attendant::PollResult;
use super::{moment, percent};
use crate::transitions::Transition;

/// Reason used when `kv-backup` is not running or not responding.
pub const BACKUP_NOT_RUNNING: &str = "BackupNotRunning";

/// Reason used until the first backup completes. This is not a failure.
const NO_BACKUP: &str = "NoBackupYet";

/// The lag at which archiving is considered behind.
pub(super) const MAX_LAG_MS: u64 = 60_000;

/// The most relevant problem that keeps the archive from being up to date.
pub fn hindrance(report: &Report) -> Option<&Problem> {
    let mut others = report.problems.iter().filter(|(part, _)| blocks_archiving(part));
    report.problems.get("store").or(others.next().map(|(_, problem)| problem))
}

/// The most recently reported state.
#[derive(Debug, Default)]
pub(super) struct Restorable {
    condition: Option<Condition>,
    /// The last report that listed the store's contents.
    report: Option<Box<Report>>,
}

impl Restorable {
    /// Resumes from the previous engine's status, so that an operator restart does not change the condition.
    pub fn of(before: Option<&KvClusterStatus>) -> Self {
        let found =
            before.into_iter().flat_map(|status| &status.conditions).find(|one| one.type_ == RESTORABLE);
        let condition = found.map(|one| {
            Condition::new(ConditionType::Restorable, one.status == "True", &one.reason, one.message.clone())
        });
        Self { condition, report: None }
    }

    /// The condition while a restore is under way.
    pub fn awaiting_restore() -> Condition {
        Condition::new(
            ConditionType::Restorable,
            false,
            NO_BACKUP,
            "the first backup will start when the restore has finished".to_owned(),
        )
    }

    /// Processes the latest result from `kv-backup`. Returns the condition and any events.
    pub fn observe(&mut self, heard: &PollResult, stream: Stream) -> (Condition, Vec<Transition>) {
        let (found, mut events) = match heard {
            PollResult::Nothing => (None, Vec::new()),
            PollResult::Fault(why) => (
                Some(Condition::new(ConditionType::Restorable, false, BACKUP_NOT_RUNNING, why.clone())),
                Vec::new(),
            ),
            PollResult::Report(report) => (judge(report, stream), self.news(report)),
        };
        let starting = || {
            Condition::new(
                ConditionType::Restorable,
                false,
                NO_BACKUP,
                "the first backup is about to begin".to_owned(),
            )
        };
        let now = found.or_else(|| self.condition.clone()).unwrap_or_else(starting);
        let fault = |condition: &Condition| {
            Some(condition.reason.clone()).filter(|reason| !condition.status && reason != NO_BACKUP)
        };
        match (self.condition.replace(now.clone()).as_ref().and_then(fault), fault(&now)) {
            (before, Some(reason)) if before.as_ref() != Some(&reason) => {
                events.push(transition(true, &reason, now.message.clone()))
            }
            (Some(_), None) if now.status => events.push(transition(false, RESTORABLE, now.message.clone())),
            _ => {}
        }
        (now, events)
    }

    /// The events for what has happened since the last report.
    fn news(&mut self, report: &Report) -> Vec<Transition> {
        let Some(contents) = &report.archive else { return Vec::new() };
        let Some(before) = self.report.replace(Box::new(report.clone())) else { return Vec::new() };
        // The list also changes when the newest backup turns out to be damaged.
        let known = before
            .archive
            .as_ref()
            .and_then(|before| before.backups.last())
            .map(|backup| backup.last_segment);
        let made = contents.backups.last().filter(|backup| known < Some(backup.last_segment)).map(|backup| {
            let (name, keys, time) = (&backup.name, backup.keys, moment(backup.time_ms));
            transition(
                false,
                "BackupCompleted",
                format!("backup {name} is complete: {keys} keys, as of {time}"),
            )
        });
        let drill =
            report.drill.as_ref().filter(|drill| drill.problem.is_none() && before.drill != report.drill);
        let passed = drill.map(|drill| {
            transition(false, "DrillPassed", format!("a drill restored and verified {} keys", drill.keys))
        });
        let kept = report.problems.get(RETENTION).filter(|_| !before.problems.contains_key(RETENTION));
        let kept = kept.map(|problem| transition(true, "RetentionFailed", problem.message.clone()));
        made.into_iter().chain(passed).chain(kept).collect()
    }
}

fn transition(warning: bool, reason: &str, message: String) -> Transition {
    Transition { warning, reason: reason.to_owned(), message }
}

/// The condition for a report; `None` while the store is being read.
fn judge(report: &Report, stream: Stream) -> Option<Condition> {
    let newest = report.archive.as_ref().map(|contents| contents.backups.last());
    let passed = report.drill.as_ref().and_then(|drill| drill.passed_ms);
    let failed =
        report.drill.as_ref().and_then(|drill| Some((moment(drill.time_ms), drill.problem.as_ref()?)));
    let lags = stream == Stream::Continuous && report.lag_ms >= Some(MAX_LAG_MS);
    let damage = report.problems.get(VERIFICATION).or(report.problems.get(RESOURCES));
    let (holds, reason, first) = match (hindrance(report).or(damage), failed) {
        (Some(problem), _) => (false, problem.reason.as_str(), Some(problem.message.clone())),
        _ if newest?.is_none() => (false, NO_BACKUP, Some("there is no backup yet".to_owned())),
        (None, Some((time, why))) => {
            (false, "DrillFailed", Some(format!("the drill at {time} failed: {}", why.message)))
        }
        _ if report.has_gap && stream == Stream::Continuous => (
            false,
            "ArchiveBehind",
            Some("a shard's log has a gap, so recent writes cannot be restored until its next snapshot is complete".to_owned()),
        ),
        _ if lags => (false, "ArchiveBehind", Some("archiving is at least a minute behind".to_owned())),
        _ => (
            true,
            if passed.is_some() { "DrillPassed" } else { "BackedUp" },
            (stream == Stream::Continuous).then(|| "writes are archived every second".to_owned()),
        ),
    };
    let parts = [
        first,
        newest.flatten().map(|backup| {
            format!("the last backup is {}, taken at {:.0}", backup.name, moment(backup.time_ms))
        }),
        passed.map(|time| format!("the last successful drill was at {:.0}", moment(time))),
        report
            .running
            .as_ref()
            .map(|(name, progress)| format!("backup {name} is in progress: {}%", percent(*progress))),
        report
            .problems
            .get(RETENTION)
            .map(|problem| format!("cannot delete old backups: {}", problem.message)),
        report.problems.get(COMPACTION).map(|problem| format!("cannot compact the log: {}", problem.message)),
    ];
    Some(Condition::new(
        ConditionType::Restorable,
        holds,
        reason,
        parts.into_iter().flatten().collect::<Vec<_>>().join("; "),
    ))
}
