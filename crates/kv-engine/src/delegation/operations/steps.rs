//! The next step of the operation at the front of a queue.

use jiff::Timestamp;
use kv_api::annotations::operation::Submitted;
use kv_api::annotations::rebuild::{self, REFUSED, Refusal};
use kv_api::annotations::switchover_request::{self, NoSuccessor};
use kv_api::kv_operation::{KvOperation, Phase, Task};
use kv_api::lifecycle::Restarts;
use kv_api::{KvClusterStatus, NodeHealth, NodeStatus, ShardStatus, WantedState};
use kv_archive::{Drill, Report};

use super::{Observation, annotation};
use crate::delegation::problem;
use crate::moment;

pub(super) const REFUSED_REASON: &str = "OperationRefused";

const IN_PROGRESS: &str = "OperationInProgress";

/// Seconds that an operation waits for its shard to recover from the previous operation, or for `kv-backup`.
const SETTLE_SECONDS: i64 = 60;

/// Seconds after which a switchover or rebuild request is withdrawn if the engine has not acted on it.
const REQUEST_SECONDS: i64 = 300;

#[derive(Debug)]
pub(super) enum Step {
    Submit(Submitted),
    Drill { since_ms: u64, progress: kv_plan::Problem },
    Report(Phase, kv_plan::Problem),
}

pub(super) struct Context<'a> {
    pub operation: &'a KvOperation,
    pub seen: &'a Observation,
    /// The request that the operation has submitted.
    pub record: Option<&'a Submitted>,
    pub now: Timestamp,
}

fn running(message: String) -> Step {
    Step::Report(Phase::Running, problem(IN_PROGRESS, message))
}

fn completed(message: String) -> Step {
    Step::Report(Phase::Completed, problem("OperationCompleted", message))
}

fn failed(reason: &str, message: impl Into<String>) -> Step {
    Step::Report(Phase::Failed, problem(reason, message))
}

impl Context<'_> {
    /// `shard` is the shard of the task, if it has one.
    pub fn step(&self, task: Task<'_>, shard: u16) -> Step {
        let unknown = KvClusterStatus::default();
        let status = self.seen.cluster.status.as_ref().unwrap_or(&unknown);
        if status.is_hibernated() {
            return failed("Hibernated", "the cluster is Hibernated; set spec.state to Running first");
        }
        match (task, self.record) {
            (Task::Drill, _) => self.drill(),
            (_, None) if self.operation.phase() == Phase::Running => failed(
                "RequestLost",
                "the KvCluster or its annotations were replaced, so the result is unknown; check the cluster's status",
            ),
            (Task::Switchover { to, .. }, None) => self.begin_switchover(status, shard, to),
            (Task::Switchover { .. }, Some(record)) => self
                .await_switchover(status, shard, record)
                .unwrap_or_else(|| completed(format!("shard {shard}: {} is the master", record.value))),
            (Task::Restart(node), None) => self.begin_restart(node),
            (Task::Restart(node), Some(record)) => self.await_restart(status, node, record),
            (Task::Rebuild(node), None) => self.begin_rebuild(status, shard, node),
            (Task::Rebuild(node), Some(record)) if record.annotation == rebuild::annotation(shard) => {
                self.await_rebuild(status, node, record)
            }
            (Task::Rebuild(node), Some(record)) => self
                .await_switchover(status, shard, record)
                .unwrap_or_else(|| self.begin_rebuild(status, shard, node)),
        }
    }

    fn submit(&self, annotation: String, value: String, node_id: Option<String>) -> Step {
        let uid = self.operation.metadata.uid.clone().unwrap_or_default();
        Step::Submit(Submitted { uid, annotation, value, time: self.now.as_second(), node_id })
    }

    fn value(&self, name: &str) -> Option<&str> {
        annotation(&self.seen.cluster, name)
    }

    /// Waits for an obstacle to clear, and fails if it does not.
    fn wait_briefly(&self, message: String) -> Step {
        let started = self.operation.status.as_ref().and_then(|status| status.start_time.as_ref());
        let since = self.record.map(|record| record.time).or(started.map(|time| time.0.as_second()));
        match since {
            Some(since) if self.now.as_second().saturating_sub(since) > SETTLE_SECONDS => {
                failed(REFUSED_REASON, message)
            }
            _ if self.record.is_some() => running(message),
            _ => Step::Report(Phase::Pending, problem("WaitingForCluster", message)),
        }
    }

    /// Fails immediately, unless a previous step or operation may have caused the obstacle.
    fn refuse(&self, message: String) -> Step {
        let is_new = self.operation.status.is_none() && self.record.is_none();
        if is_new { failed(REFUSED_REASON, message) } else { self.wait_briefly(message) }
    }

    fn is_overdue(&self, record: &Submitted) -> bool {
        self.now.as_second().saturating_sub(record.time) > REQUEST_SECONDS
    }

    fn begin_switchover(&self, status: &KvClusterStatus, shard: u16, to: Option<&str>) -> Step {
        let name = switchover_request::annotation(shard);
        match (switchover_request::successor(status, shard, to), self.value(&name)) {
            (Err(error @ NoSuccessor::NoReplica(_)), _) => self.refuse(error.to_string()),
            (Err(error), _) => failed(REFUSED_REASON, error.to_string()),
            (Ok(_), Some(other)) => {
                self.wait_briefly(format!("shard {shard}: a switchover to {other} is still pending"))
            }
            (Ok(node), None) => self.submit(name, node, None),
        }
    }

    /// Returns `None` once the requested node is the master.
    fn await_switchover(&self, status: &KvClusterStatus, shard: u16, record: &Submitted) -> Option<Step> {
        let node = &record.value;
        Some(match self.value(&record.annotation) {
            None if switchover_request::leads(status, shard, node) => return None,
            Some(other) if other != node => failed(
                "Superseded",
                format!("shard {shard}: the switchover to {node} was superseded by a request for {other}"),
            ),
            _ if self.is_overdue(record) => failed(
                "TimedOut",
                format!(
                    "{node} did not become master of shard {shard} within {REQUEST_SECONDS} s{}",
                    obstacle(status)
                ),
            ),
            _ => running(format!("shard {shard}: switching over to {node}")),
        })
    }

    fn begin_restart(&self, node: &str) -> Step {
        let (cluster, state) = (&self.operation.spec.cluster, self.seen.cluster.spec.state);
        if state != WantedState::Running {
            let message =
                format!("{cluster} is {state:?}, so it cannot be restarted; set spec.state to Running");
            return failed(REFUSED_REASON, message);
        }
        match self.seen.instances.get(node) {
            Some(instance) => {
                self.submit(Restarts::annotation(cluster, Some(node)), instance.started.to_string(), None)
            }
            None => self.refuse(format!("{cluster} has no running node {node}")),
        }
    }

    fn await_restart(&self, status: &KvClusterStatus, node: &str, record: &Submitted) -> Step {
        let (before, instance) = (record.value.parse::<Timestamp>().ok(), self.seen.instances.get(node));
        let is_new = instance.is_some_and(|instance| Some(instance.started) > before && instance.is_ready);
        match find(status, node) {
            Some((_, listed)) if is_new && listed.state == NodeHealth::Ready => {
                completed(format!("{node} has restarted"))
            }
            None if instance.is_none() && is_settled(status) => {
                failed(REFUSED_REASON, format!("{node} was removed"))
            }
            _ if self.value(&record.annotation).is_none()
                && instance.is_some_and(|instance| Some(instance.started) == before) =>
            {
                failed("RequestLost", format!("the request to restart {node} was removed from the KvCluster"))
            }
            _ => running(format!(
                "{node} will restart once its shard is in sync; a master is switched over first"
            )),
        }
    }

    fn begin_rebuild(&self, status: &KvClusterStatus, index: u16, node: &str) -> Step {
        let cannot = |why: &dyn std::fmt::Display| format!("cannot rebuild {node}: {why}");
        if self.seen.cluster.spec.state != WantedState::Running {
            return failed(REFUSED_REASON, cannot(&"spec.state is not Running"));
        }
        let Some((shard, listed)) = find(status, node) else {
            return failed(REFUSED_REASON, cannot(&Refusal::NoNode));
        };
        let spec = match self.seen.cluster.sized().validate() {
            Ok(spec) => spec,
            Err(fields) => return failed(REFUSED_REASON, cannot(&kv_api::describe(&fields))),
        };
        if let Err(refusal) = rebuild::check(shard, spec.acknowledge, node) {
            return self.refuse(cannot(&refusal));
        }
        let name = rebuild::annotation(index);
        match self.value(&name).filter(|other| !other.starts_with(REFUSED)) {
            Some(other) => {
                self.wait_briefly(cannot(&format!("a rebuild of {other} in the same shard is still pending")))
            }
            None if shard.master.as_deref() == Some(node) => self.begin_switchover(status, index, None),
            None => self.submit(name, node.to_owned(), listed.id.clone()),
        }
    }

    fn await_rebuild(&self, status: &KvClusterStatus, node: &str, record: &Submitted) -> Step {
        let request = self.value(&record.annotation);
        if let Some(why) = request.and_then(|value| value.strip_prefix(REFUSED)) {
            return failed(REFUSED_REASON, format!("cannot rebuild {node}: {why}"));
        }
        // The status of a very large cluster omits the IDs of healthy nodes.
        let is_new = |listed: &NodeStatus| match listed.id {
            Some(_) => listed.id != record.node_id,
            None => self
                .seen
                .instances
                .get(node)
                .is_some_and(|instance| instance.started.as_second() >= record.time),
        };
        let is_pending = request == Some(node);
        match find(status, node) {
            _ if is_pending && self.is_overdue(record) => failed(
                "TimedOut",
                format!("the rebuild of {node} did not start within {REQUEST_SECONDS} s{}", obstacle(status)),
            ),
            Some((_, listed)) if !is_pending && listed.state == NodeHealth::Ready && is_new(listed) => {
                completed(format!("{node} has been rebuilt and is in sync"))
            }
            None if !self.seen.instances.contains_key(node) && is_settled(status) => {
                failed(REFUSED_REASON, format!("{node} was removed"))
            }
            _ => running(format!(
                "{node} is being rebuilt with an empty volume and will resync from its master"
            )),
        }
    }

    fn drill(&self) -> Step {
        if self.seen.cluster.spec.backup.is_none() {
            return failed("NoStore", "the cluster has no backups to test; set spec.backup first");
        }
        let drill = |since_ms, message| Step::Drill { since_ms, progress: problem(IN_PROGRESS, message) };
        let restoring =
            "restoring the latest recovery point in kv-backup, and verifying the result".to_owned();
        match (self.operation.status.as_ref().and_then(|status| status.drill_since_ms), &self.seen.backups) {
            (None, Err(why)) => self.wait_briefly(why.clone()),
            (None, Ok(report)) => match next_drill_ms(report) {
                Some(since_ms) => drill(since_ms, restoring),
                None => self.wait_briefly(
                    "there is no intact backup to test; see the Restorable condition".to_owned(),
                ),
            },
            (Some(since_ms), Err(why)) => drill(since_ms, why.clone()),
            (Some(since_ms), Ok(report)) => {
                match report.drill.as_ref().filter(|last| last.time_ms >= since_ms) {
                    None => drill(since_ms, restoring),
                    Some(result) if result.problem.is_some() => failed("DrillFailed", drill_result(result)),
                    Some(result) => completed(drill_result(result)),
                }
            }
        }
    }
}

/// The earliest start time of a restore test that covers the latest recovery point, or `None` if nothing can be restored.
/// The time is from the clock of `kv-backup`, which may differ from this one.
pub fn next_drill_ms(report: &Report) -> Option<u64> {
    let (_, until_ms) = report.archive.as_ref()?.span?;
    Some(until_ms.max(report.drill.as_ref().map_or(0, |last| last.time_ms.saturating_add(1))))
}

/// Describes a finished restore test.
pub fn drill_result(drill: &Drill) -> String {
    let time = moment(drill.time_ms);
    match &drill.problem {
        None => format!("The drill at {time} passed with {} keys", drill.keys),
        Some(problem) => format!("The drill at {time} failed: {}", problem.message),
    }
}

fn find<'a>(status: &'a KvClusterStatus, node: &str) -> Option<(&'a ShardStatus, &'a NodeStatus)> {
    status
        .shards
        .iter()
        .find_map(|shard| Some((shard, shard.nodes.iter().find(|listed| listed.name == node)?)))
}

/// Whether the cluster has all the nodes that it should have.
fn is_settled(status: &KvClusterStatus) -> bool {
    status.conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// The message of the Ready condition, as the end of a sentence.
fn obstacle(status: &KvClusterStatus) -> String {
    let ready = status.conditions.iter().find(|condition| condition.type_ == "Ready");
    ready.map(|ready| format!(": {}", ready.message)).unwrap_or_default()
}
