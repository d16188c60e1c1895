//! Decides the next step of a cluster's KvOperations. This module performs no I/O.
//!
//! An operation submits the same requests as the command line: annotations on the KvCluster, which the engine checks and
//! carries out. Each shard runs one operation at a time, the oldest first. Restore tests have a queue of their own.
//!
//! An operation runs at most once. Its request is submitted together with a [`Submitted`] record, and the record is removed
//! only when the operation's status is final or the object is gone.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use kv_api::KvCluster;
use kv_api::annotations::operation::{self, Submitted};
use kv_api::annotations::rebuild::REFUSED;
use kv_api::kv_operation::{KvOperation, KvOperationStatus, Phase, Task};
use kv_api::object::Time;
use kv_archive::Report;
use kv_plan::Problem;

use super::{cluster_not_found, condition, problem};
use crate::INVALID_SPEC;

mod steps;
#[cfg(test)]
mod tests;

use steps::{Context, Step};
pub use steps::{drill_result, next_drill_ms};

/// Maximum number of unfinished operations per cluster.
const MAX_UNFINISHED: usize = 64;

/// Seconds after which a queued operation fails, so that it cannot run when nobody expects it any more.
const MAX_QUEUED_SECONDS: i64 = 3600;

/// The process or pod of a node or of a proxy.
#[derive(Clone, Copy, Debug)]
pub struct Instance {
    pub started: Timestamp,
    /// Whether the provider reports the instance as ready for clients.
    pub is_ready: bool,
}

/// The current state of a cluster.
#[derive(Debug)]
pub struct Observation {
    /// The KvCluster with its status. It must be read after the previous [`Plan::annotations`] were written.
    pub cluster: KvCluster,
    /// The running nodes by name.
    pub instances: BTreeMap<String, Instance>,
    /// The report of `kv-backup`, or why there is none.
    pub backups: Result<Report, String>,
}

/// The writes that are due.
#[derive(Debug, Default)]
pub struct Plan<'a> {
    /// The KvCluster's annotations to set or remove. They must be written in one update, and only if the annotations are
    /// still as observed.
    pub annotations: BTreeMap<String, Option<String>>,
    /// The statuses that have changed. Each must be written only if the operation is still as observed.
    pub statuses: Vec<(&'a KvOperation, KvOperationStatus)>,
    /// The argument for [`Delegation::request_drill`](super::Delegation::request_drill).
    pub drill_since_ms: Option<u64>,
}

/// Whether there is anything to plan. `cluster` may be from a cache.
pub fn has_work(operations: &[&KvOperation], cluster: Option<&KvCluster>) -> bool {
    operations.iter().any(|operation| !operation.phase().is_final())
        || cluster.is_some_and(|cluster| !records(cluster).is_empty())
}

/// Plans the next step of all operations of a cluster. `seen` is `None` if the KvCluster does not exist.
pub fn plan<'a>(operations: &[&'a KvOperation], seen: Option<&Observation>, now: Timestamp) -> Plan<'a> {
    let mut plan = Plan::default();
    let mut open: Vec<_> =
        operations.iter().copied().filter(|operation| !operation.phase().is_final()).collect();
    let Some(seen) = seen else {
        for operation in open {
            plan.set_status(operation, Phase::Failed, cluster_not_found(&operation.spec.cluster), now);
        }
        return plan;
    };
    let records = records(&seen.cluster);
    let has_record = |operation: &KvOperation| records.values().any(|record| is_of(record, operation));
    open.sort_by_key(|operation| {
        let has_begun = has_record(operation) || operation.phase() == Phase::Running;
        (!has_begun, operation.metadata.creation_timestamp.clone(), operation.metadata.name.clone())
    });
    for (shard, record) in &records {
        if !open.iter().any(|operation| is_of(record, operation)) {
            plan.withdraw(&seen.cluster, *shard, record);
        }
    }
    let mut queues = BTreeSet::new();
    for (position, operation) in open.into_iter().enumerate() {
        let (task, shard) = match admit(operation, position) {
            Ok(admitted) => admitted,
            Err(why) => {
                plan.set_status(operation, Phase::Failed, why, now);
                continue;
            }
        };
        if !queues.insert(shard) {
            plan.set_queued(operation, now);
            continue;
        }
        let record = shard.and_then(|shard| records.get(&shard));
        // The record of the previous operation is being removed.
        if record.is_none_or(|record| is_of(record, operation)) {
            let step = Context { operation, seen, record, now }.step(task, shard.unwrap_or_default());
            plan.take(operation, shard.unwrap_or_default(), step, now);
        }
    }
    plan
}

/// Returns an operation's task and the shard in whose queue it waits, or why it cannot run.
fn admit(operation: &KvOperation, position: usize) -> Result<(Task<'_>, Option<u16>), Problem> {
    let task = operation.validate().map_err(|fields| problem(INVALID_SPEC, kv_api::describe(&fields)))?;
    if position >= MAX_UNFINISHED {
        let message =
            format!("the cluster already has {MAX_UNFINISHED} unfinished KvOperations; try again later");
        return Err(problem("TooManyOperations", message));
    }
    let shard = match task {
        Task::Switchover { shard, .. } => Some(shard),
        Task::Restart(node) | Task::Rebuild(node) => {
            let cluster = &operation.spec.cluster;
            let shard =
                || node.strip_prefix(cluster)?.strip_prefix('-')?.split_once('-')?.0.parse::<u16>().ok();
            let message = || format!("{cluster} has no node {node}; expected a name such as {cluster}-0-1");
            Some(shard().ok_or_else(|| problem(steps::REFUSED_REASON, message()))?)
        }
        Task::Drill => None,
    };
    Ok((task, shard))
}

fn records(cluster: &KvCluster) -> BTreeMap<u16, Submitted> {
    cluster.metadata.annotations.as_ref().map(operation::submitted).unwrap_or_default()
}

fn is_of(record: &Submitted, operation: &KvOperation) -> bool {
    operation.metadata.uid.as_ref() == Some(&record.uid)
}

fn annotation<'a>(cluster: &'a KvCluster, name: &str) -> Option<&'a str> {
    cluster.metadata.annotations.as_ref()?.get(name).map(String::as_str)
}

impl<'a> Plan<'a> {
    fn take(&mut self, operation: &'a KvOperation, shard: u16, step: Step, now: Timestamp) {
        match step {
            Step::Submit(record) => {
                // A record contains only strings and numbers, so it can always be serialized.
                self.annotations.insert(operation::annotation(shard), serde_json::to_string(&record).ok());
                self.annotations.insert(record.annotation, Some(record.value));
            }
            Step::Drill { since_ms, progress } => {
                // The request follows the status, so that a restarted operator cannot choose a later time.
                self.drill_since_ms = operation.status.as_ref().and_then(|status| status.drill_since_ms);
                let status = status(operation, Phase::Running, progress, now);
                self.push(operation, KvOperationStatus { drill_since_ms: Some(since_ms), ..status });
            }
            Step::Report(phase, why) => self.set_status(operation, phase, why, now),
        }
    }

    /// Removes the record of a finished or deleted operation, and its request if the engine has not consumed it.
    fn withdraw(&mut self, cluster: &KvCluster, shard: u16, record: &Submitted) {
        self.annotations.insert(operation::annotation(shard), None);
        if annotation(cluster, &record.annotation)
            .is_some_and(|value| value == record.value || value.starts_with(REFUSED))
        {
            self.annotations.insert(record.annotation.clone(), None);
        }
    }

    fn set_queued(&mut self, operation: &'a KvOperation, now: Timestamp) {
        let created = operation.metadata.creation_timestamp.as_ref();
        if created.is_some_and(|created| now.as_second() - created.0.as_second() > MAX_QUEUED_SECONDS) {
            let why = problem(
                "TimedOut",
                "an earlier KvOperation has not finished within an hour; delete it if it is stuck",
            );
            return self.set_status(operation, Phase::Failed, why, now);
        }
        let why = problem("Queued", "waiting for an earlier KvOperation to finish");
        self.push(
            operation,
            KvOperationStatus { start_time: None, ..status(operation, operation.phase(), why, now) },
        );
    }

    fn set_status(&mut self, operation: &'a KvOperation, phase: Phase, why: Problem, now: Timestamp) {
        self.push(operation, status(operation, phase, why, now));
    }

    fn push(&mut self, operation: &'a KvOperation, status: KvOperationStatus) {
        if operation.status.as_ref() != Some(&status) {
            self.statuses.push((operation, status));
        }
    }
}

fn status(operation: &KvOperation, phase: Phase, why: Problem, now: Timestamp) -> KvOperationStatus {
    let before = operation.status.clone().unwrap_or_default();
    let condition =
        |kind| condition(kind, why.clone(), operation.metadata.generation, &before.conditions, now);
    let failed = (phase == Phase::Failed).then(|| condition(("Failed", true)));
    KvOperationStatus {
        phase,
        conditions: [condition(("Complete", phase == Phase::Completed))].into_iter().chain(failed).collect(),
        start_time: before.start_time.clone().or(Some(Time(now))),
        completion_time: phase.is_final().then_some(Time(now)),
        drill_since_ms: before.drill_since_ms,
    }
}
