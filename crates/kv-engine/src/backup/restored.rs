//! Computes the Restored condition and the restore events, without I/O.

use kv_api::HAS_DATA;
use kv_api::annotations::restore::{Record, Stage};
use kv_plan::condition::{Condition, ConditionType};
use kv_plan::{Observed, Plan, Problem};
use kv_protocol::control::LinkState;

use super::attendant::PollResult;
use super::restorable::BACKUP_NOT_RUNNING;
use super::restore::{Phase, Restoring, reports, restore_report, without_advice};
use super::{PROGRAM, moment, percent};
use crate::sight::SILENT_MS;
use crate::transitions::Transition;

/// Reason of the Degraded condition while a restore is failing.
pub const RESTORE_FAILS: &str = "RestoreFails";

const REFUSAL: &str = "spec.restore was not applied because the nodes already have data, for example on retained volumes: \
     remove spec.restore to keep that data, or restore into a KvCluster with another name or with empty \
     volumes";

const NOT_NEEDED: &str = "nothing was restored because the cluster already had data or is a standby site";

const ABANDONED: &str = "there is no such archive, but the nodes have begun to load another one: correct \
     spec.restore, or delete the KvCluster and its volumes to start empty";

const FIRST_BACKUP: &str =
    "all shards have their data, and will accept writes once the cluster's own first backup is complete";

/// The reported state of a restore.
#[derive(Clone, Debug)]
pub(crate) struct Restored {
    pub condition: Condition,
    /// The failure that makes the cluster Degraded.
    pub problem: Option<Problem>,
    /// Whether to append the planner's explanation of why shards are not bootstrapped yet.
    pub awaits_nodes: bool,
}

impl Restored {
    /// Returns `None` if no restore is specified or in progress. `is_overdue` is true once the masters have
    /// had time to connect.
    pub(super) fn of(
        restoring: &Restoring,
        heard: &PollResult,
        is_overdue: bool,
        observed: &Observed,
        plan: &Plan,
    ) -> Option<Self> {
        let restore = restoring.under_way().or(restoring.requested.as_ref())?;
        let record = restoring.record.as_ref();
        let what = record.map(describe).unwrap_or_default();
        let report = restore_report(heard);
        let is_refused = restoring.phase == Phase::Refused && !restore.is_optional();
        let is_unfounded = plan.shards.iter().any(|shard| shard.config.is_none());
        let is_answered = report.is_some_and(|report| report.origin.is_some() || report.has_no_archive);
        let (reason, mut message) =
            match (restoring.phase, report.map(|report| (report.keys, report.progress))) {
                (Phase::Refused, _) if is_refused => (HAS_DATA, REFUSAL.to_owned()),
                (Phase::Refused, _) => ("NotNeeded", NOT_NEEDED.to_owned()),
                (Phase::Finished, _) => outcome(record?),
                (Phase::Archiving, _) => ("TakingFirstBackup", FIRST_BACKUP.to_owned()),
                (Phase::Finishing, _) => {
                    ("Finishing", "all shards have their data and are about to accept writes".to_owned())
                }
                (_, None) => ("Starting", format!("the restore is waiting for {PROGRAM} to start")),
                (Phase::Choosing, _) if is_answered && is_unfounded => {
                    ("Starting", "the restore is waiting for the nodes to start".to_owned())
                }
                (Phase::Choosing, _) if report.is_some_and(|report| report.has_no_archive) => {
                    ("NoSuchMoment", ABANDONED.to_owned())
                }
                (Phase::Choosing, _) if !restore.rdb_files.is_empty() => {
                    ("FindingBackup", format!("looking for the RDB files in {}", restore.store.url))
                }
                (Phase::Choosing, _) => {
                    ("FindingBackup", format!("looking for {} in {}", restore.cluster, restore.store.url))
                }
                (Phase::Loading, Some((None, progress))) => {
                    ("ReadingBackup", format!("read {}% of {what}", percent(progress)))
                }
                (Phase::Loading, Some((Some(keys), _))) => {
                    let (loaded, all) = (restoring.loaded(observed, plan), restoring.shards);
                    (
                        "LoadingData",
                        format!("{loaded} of {all} shards have loaded their part of {keys} restored keys"),
                    )
                }
            };
        let is_late = |record: &Record| record.stage >= Stage::Loaded && record.restore.id() != restore.id();
        if !restore.is_optional() && record.is_some_and(is_late) {
            message.push_str("; a change to spec.restore was ignored because the data was already loaded");
        }
        let origin = record.and_then(|record| record.origin.as_ref());
        let inherits = !restoring.has_own_groups && origin.is_some_and(|origin| !origin.groups.is_empty());
        if inherits && restoring.phase == Phase::Finished {
            message
                .push_str("; the restored key groups remain in effect and should be added to spec.keyGroups");
        }
        for warning in
            record.filter(|_| restoring.phase != Phase::Choosing).iter().flat_map(|one| &one.warnings)
        {
            message = format!("{message}; warning: {warning}");
        }
        let has_ended = matches!(restoring.phase, Phase::Finished | Phase::Refused) && !is_refused;
        let mut condition = Condition::new(ConditionType::Restored, has_ended, reason, message);
        let fault = match heard {
            _ if restoring.under_way().is_none() => None,
            PollResult::Fault(why) => Some((BACKUP_NOT_RUNNING.to_owned(), why.clone())),
            _ => report
                .and_then(|report| report.problem.clone())
                .map(|problem| (problem.reason, problem.message))
                .or_else(|| Some(("LoadFails".to_owned(), is_overdue.then(|| of_masters(observed))??))),
        };
        let mut problem =
            is_refused.then(|| Problem { reason: HAS_DATA.to_owned(), message: REFUSAL.to_owned() });
        if let Some((reason, why)) = fault {
            condition.message = format!("the restore failed and is being retried: {why}");
            condition.reason = reason;
            problem = Some(Problem { reason: RESTORE_FAILS.to_owned(), message: condition.message.clone() });
        }
        let awaits_nodes = is_unfounded
            && is_answered
            && ["Starting", "ReadingBackup", "LoadingData"].contains(&condition.reason.as_str());
        Some(Self { condition, problem, awaits_nodes })
    }
}

/// The problem of the first master that cannot load its data.
pub(super) fn of_masters(observed: &Observed) -> Option<String> {
    let waiting = reports(observed, SILENT_MS);
    let mut waiting =
        waiting.filter(|report| report.link.as_ref().is_none_or(|link| link.state != LinkState::Syncing));
    waiting.find_map(|report| {
        let problem = report.source.as_ref()?.problem.as_ref()?;
        Some(format!("{} cannot load its data from {PROGRAM}: {}", report.name, without_advice(problem)))
    })
}

/// Describes which data a record restores, and from which cluster.
fn describe(record: &Record) -> String {
    let Record { origin: Some(origin), restore, .. } = record else { return String::new() };
    let part = if restore.keys.is_empty() { "the data" } else { "the selected keys" };
    let backup = restore.backup.as_ref().map_or_else(String::new, |name| format!(" (backup {name})"));
    match restore.rdb_files.as_slice() {
        [] => format!("{part} of {} as of {}{backup}", origin.cluster, moment(origin.time_ms)),
        [file] => format!("{part} of {file} in {}", restore.store.url),
        files => format!("{part} of {} RDB files in {}", files.len(), restore.store.url),
    }
}

/// The reason and message for a finished restore.
fn outcome(record: &Record) -> (&'static str, String) {
    let Record { origin, restore, counts, .. } = record;
    if origin.is_none() {
        let (url, cluster) = (&restore.store.url, &restore.cluster);
        return (
            "NoArchive",
            format!("the cluster started empty because {url} has no archive of {cluster} to restore"),
        );
    }
    let counts = counts.map(|counts| format!(" ({counts})")).unwrap_or_default();
    ("RestoreFinished", format!("{}{counts}", describe(record)))
}

/// The events for the transition from `before` to `record`.
pub(super) fn events(before: Option<&Record>, record: &Record) -> Vec<Transition> {
    let step = match record.stage {
        Stage::Loading if before.is_none_or(|before| before.origin != record.origin) => {
            let message = match record.origin {
                Some(_) => format!("restoring {}", describe(record)),
                None => "restarting the restore because an RDB file has changed".to_owned(),
            };
            Some(("Restoring", message))
        }
        Stage::Finished if before.is_none_or(|before| before.stage != Stage::Finished) => {
            Some(match outcome(record) {
                (reason, what) if record.origin.is_some() => {
                    (reason, format!("restored {what}; the cluster now accepts writes"))
                }
                started_empty => started_empty,
            })
        }
        _ => None,
    };
    let step =
        step.map(|(reason, message)| Transition { warning: false, reason: reason.to_owned(), message });
    let is_new = |warning: &&String| before.is_none_or(|before| !before.warnings.contains(warning));
    let warn = |message: &String| Transition {
        warning: true,
        reason: "RestoreWarning".to_owned(),
        message: message.clone(),
    };
    step.into_iter().chain(record.warnings.iter().filter(is_new).map(warn)).collect()
}
