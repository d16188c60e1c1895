//! Computes the status of a KvBackup from its previous status and the `kv-backup` report, without I/O.
//!
//! A backup is requested only after its KvBackup has been stored as Running, and it becomes Running only if
//! the store has no backup with that name, and a deleted KvBackup has not just requested one. Any backup that later
//! appears under the name must therefore be this one, so no timestamps need to be compared.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kv_api::kv_backup::{COMPLETE, FAILED, KvBackup, KvBackupStatus, Phase};
use kv_archive::Report;
use kv_engine::{hindrance, percent};
use kv_protocol::backup::catalog::Manifest;

use crate::backup::BackupState;

/// State of the KvCluster that a KvBackup refers to.
#[derive(Debug)]
pub(super) enum Target {
    Missing,
    Hibernated,
    Restoring,
    /// No `spec.backup` is in effect.
    WithoutStore,
    Archived(Box<BackupState>),
}

/// A phase, with its reason and message.
type Verdict = (Phase, String, String);

/// Returns the new status of a KvBackup, or `None` if it is unchanged.
pub(super) fn next(backup: &KvBackup, target: &Target, now: Timestamp) -> Option<KvBackupStatus> {
    let mut status = backup.status.clone().unwrap_or_default();
    let (phase, reason, message) = match status.phase {
        Phase::Pending | Phase::Running => unfinished(backup, target, &mut status),
        Phase::Completed | Phase::Expired => finished(&backup.name_any(), target, &status)?,
        Phase::Failed => return None,
    };
    let condition = |type_: &str, holds: bool| {
        let value = if holds { "True" } else { "False" };
        let old = status.conditions.iter().find(|old| old.type_ == type_ && old.status == value);
        Condition {
            type_: type_.into(),
            status: value.into(),
            reason: reason.clone(),
            message: message.clone(),
            last_transition_time: old.map_or(Time(now), |old| old.last_transition_time.clone()),
            observed_generation: backup.metadata.generation,
        }
    };
    let mut conditions = vec![condition(COMPLETE, matches!(phase, Phase::Completed | Phase::Expired))];
    conditions.extend((phase == Phase::Failed).then(|| condition(FAILED, true)));
    Some(KvBackupStatus { phase, conditions, ..status }).filter(|next| Some(next) != backup.status.as_ref())
}

fn unfinished(backup: &KvBackup, target: &Target, status: &mut KvBackupStatus) -> Verdict {
    let (name, cluster, phase) = (backup.name_any(), &backup.spec.cluster, status.phase);
    let waits = |reason: &str, message: String| (phase, reason.to_owned(), message);
    let fails = |reason: &str, message: String| (Phase::Failed, reason.to_owned(), message);
    let deleted =
        || fails("ClusterDeleted", format!("the KvCluster {cluster} was deleted during the backup"));
    status.progress = None;
    let state = match target {
        Target::Missing if phase == Phase::Running => return deleted(),
        Target::Missing => {
            return waits("ClusterNotFound", format!("there is no KvCluster {cluster} in this namespace"));
        }
        Target::Hibernated => {
            return waits(
                "Hibernated",
                format!("the KvCluster {cluster} is Hibernated; set spec.state to Running"),
            );
        }
        Target::Restoring => return waits("Restoring", format!("the KvCluster {cluster} is being restored")),
        Target::WithoutStore => {
            return waits(
                "NoStore",
                format!("the KvCluster {cluster} has no spec.backup in effect; set spec.backup.store"),
            );
        }
        Target::Archived(state) => state,
    };
    let report = match state.present() {
        Ok(report) => report,
        Err(why) => return waits("NoReport", why.to_owned()),
    };
    // Only a report tells which archive an adopted cluster writes.
    if status.cluster.as_ref().is_some_and(|begun| *begun != state.cluster) {
        return deleted();
    }
    if let Some(unreadable) = report.problems.get(&format!("backup {name}")) {
        return fails("NameInUse", unreadable.message.clone());
    }
    let hindered = hindrance(report).map(|problem| waits(&problem.reason, problem.message.clone()));
    if report.archive.is_none() {
        return hindered
            .unwrap_or_else(|| waits("NoReport", "kv-backup has not read the store yet".to_owned()));
    }
    let progress =
        report.running.as_ref().filter(|(running, _)| *running == name).map(|(_, progress)| progress);
    match (phase, find(report, &name), progress) {
        (Phase::Pending, Some(former), _) => {
            let time = time(former).map(|time| format!(", taken at {}", time.0)).unwrap_or_default();
            fails("NameInUse", format!("the store already has a backup {name}{time}; choose another name"))
        }
        (Phase::Pending, None, _) if progress.is_some() || state.recently_requested.contains(&name) => {
            waits("NameInUse", format!("an earlier backup named {name} is in progress"))
        }
        (Phase::Pending, None, _) => {
            status.cluster = Some(state.cluster.clone());
            (Phase::Running, "Queued".to_owned(), QUEUED.to_owned())
        }
        (_, Some(made), _) => {
            (status.time, status.keys, status.bytes) = (time(made), Some(made.keys), Some(made.bytes));
            status.progress = Some("100%".to_owned());
            completed()
        }
        (_, None, Some(progress)) => {
            status.progress = Some(format!("{}%", percent(*progress)));
            hindered
                .unwrap_or_else(|| waits("Copying", "the snapshots are being copied to the store".to_owned()))
        }
        (_, None, None) => hindered.unwrap_or_else(|| waits("Queued", QUEUED.to_owned())),
    }
}

const QUEUED: &str = "the backup will start once the cluster is available and no other backup is in progress";

/// Returns the status of a finished backup, or `None` while the contents of the store are unknown.
fn finished(name: &str, target: &Target, status: &KvBackupStatus) -> Option<Verdict> {
    let Target::Archived(state) = target else { return None };
    let report = state.present().ok().filter(|report| report.archive.is_some())?;
    if status.cluster.as_ref() != Some(&state.cluster) {
        return None;
    }
    let gone =
        "the store no longer has the backup: retention has deleted it, or spec.backup.store has changed";
    Some(match find(report, name).filter(|found| time(found) == status.time) {
        Some(_) => completed(),
        None => (Phase::Expired, "Expired".to_owned(), gone.to_owned()),
    })
}

fn completed() -> Verdict {
    (Phase::Completed, "Completed".to_owned(), "the backup can be restored".to_owned())
}

fn find<'a>(report: &'a Report, name: &str) -> Option<&'a Manifest> {
    report.archive.as_ref()?.backups.iter().find(|backup| backup.name == name)
}

/// Truncated to whole seconds, the precision that the API server stores.
fn time(backup: &Manifest) -> Option<Time> {
    Timestamp::from_second(i64::try_from(backup.time_ms / 1000).ok()?).ok().map(Time)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use kv_api::kv_backup::KvBackupSpec;
    use kv_api::testing;
    use serde_json::{Value, json};

    use super::*;

    fn reporting(cluster: &str, report: Value) -> Target {
        Target::Archived(Box::new(BackupState {
            cluster: cluster.into(),
            spec: testing::cluster("backup: {store: {url: 'file:///b'}}").spec.backup.unwrap(),
            report: Some((Arc::new(serde_json::from_value(report).unwrap()), Instant::now())),
            silence: None,
            recently_requested: Vec::new(),
        }))
    }

    fn empty() -> Target {
        reporting("shop/1", json!({ "archive": {} }))
    }

    fn having(time_ms: u64) -> Target {
        let backup = Manifest { name: "monday".into(), time_ms, keys: 7, ..Manifest::default() };
        reporting("shop/1", json!({ "archive": { "backups": [backup] } }))
    }

    /// Returns the status after each target, round-tripped through JSON as in the API server. Asserts that
    /// reconciling again changes nothing.
    fn course(targets: &[Target]) -> Vec<String> {
        let mut backup = KvBackup::new("monday", KvBackupSpec { cluster: "shop".into() });
        let step = |target: &Target| {
            if let Some(status) = next(&backup, target, Timestamp::now()) {
                backup.status = serde_json::from_value(json!(status)).unwrap();
            }
            assert_eq!(next(&backup, target, Timestamp::now()), None);
            let status = backup.status.clone().unwrap();
            let holding =
                status.conditions.iter().filter(|one| one.status == "True").map(|one| one.type_.clone());
            let words = [format!("{:?}", status.phase), status.conditions[0].reason.clone()];
            words.into_iter().chain(status.progress.clone()).chain(holding).collect::<Vec<_>>().join(" ")
        };
        targets.iter().map(step).collect()
    }

    #[test]
    fn a_request_waits_for_its_cluster_and_follows_the_backup_until_retention() {
        let refused = json!({ "store": { "reason": "StoreRefuses", "message": "no" } });
        let running = json!(["monday", { "doneBytes": 2, "totalBytes": 5 }]);
        let (targets, expected): (Vec<_>, Vec<_>) = [
            (Target::Missing, "Pending ClusterNotFound"),
            (Target::WithoutStore, "Pending NoStore"),
            (reporting("shop/1", json!({ "problems": refused })), "Pending StoreRefuses"),
            (empty(), "Running Queued"),
            (Target::Hibernated, "Running Hibernated"),
            (reporting("shop/1", json!({ "archive": {}, "running": running })), "Running Copying 40%"),
            (having(1500), "Completed Completed 100% Complete"),
            (reporting("shop/1", json!({})), "Completed Completed 100% Complete"),
            (Target::Missing, "Completed Completed 100% Complete"),
            (reporting("shop/2", json!({ "archive": {} })), "Completed Completed 100% Complete"),
            (empty(), "Expired Expired 100% Complete"),
            (having(9000), "Expired Expired 100% Complete"),
        ]
        .into_iter()
        .unzip();
        assert_eq!(course(&targets), expected);
    }

    #[test]
    fn a_recreated_request_waits_for_the_result_of_the_deleted_one() {
        let outdated = || {
            let Target::Archived(state) = empty() else { unreachable!() };
            Target::Archived(Box::new(BackupState { recently_requested: vec!["monday".into()], ..*state }))
        };
        assert_eq!(course(&[outdated(), having(1500)]), ["Pending NameInUse", "Failed NameInUse Failed"]);
        assert_eq!(course(&[outdated(), empty()]), ["Pending NameInUse", "Running Queued"]);
    }

    #[test]
    fn neither_an_earlier_backup_of_the_name_nor_one_of_a_later_cluster_counts() {
        assert_eq!(course(&[having(1500), empty()]), ["Failed NameInUse Failed"; 2]);
        let unreadable = json!({ "backup monday": { "reason": "WrongKey", "message": "no" } });
        let unreadable = reporting("shop/1", json!({ "archive": {}, "problems": unreadable }));
        assert_eq!(course(&[empty(), unreadable]), ["Running Queued", "Failed NameInUse Failed"]);
        for successor in [Target::Missing, reporting("shop/2", json!({ "archive": {} }))] {
            assert_eq!(course(&[empty(), successor]), ["Running Queued", "Failed ClusterDeleted Failed"]);
        }
    }
}
