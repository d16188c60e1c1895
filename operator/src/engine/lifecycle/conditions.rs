//! Conditions and events for paused clusters, hibernation and deferred updates.

use std::time::Duration;

use jiff::Timestamp;
use kv_core::plan::{ClusterStatus, Condition, ConditionKind, Problem, Reason};
use tokio::time::Instant;

use super::hibernation::Progress;
use crate::crd::{HIBERNATED, KvClusterStatus, PAUSED, RESTARTING, Windows};
use crate::engine::turns::Turn;

/// The reason of the Paused condition, followed by the reasons of Hibernated.
const BY_SPEC: &str = "PausedBySpec";
const STOPPING: &str = "StoppingNodes";
const STOPPED: &str = "NodesStopped";
const STARTING: &str = "StartingNodes";

/// Reasons of Ready and Progressing while entering and leaving hibernation.
const HIBERNATING: &str = "Hibernating";
const WAKING: &str = "Waking";

/// How long missing nodes are tolerated after hibernation. Allows for scheduling, pulling images, attaching
/// volumes and loading data.
pub(super) const WAKING_TIME: Duration = Duration::from_secs(300);

/// Identifies the Paused and Hibernated conditions by their reasons, because adding a variant to
/// [`ConditionKind`] would be a breaking change.
pub(in crate::engine) fn condition_type(condition: &Condition) -> Option<&'static str> {
    match condition.reason.as_str() {
        BY_SPEC => Some(PAUSED),
        STOPPING | STOPPED | STARTING => Some(HIBERNATED),
        _ => None,
    }
}

/// The lifecycle state observed in one reconciliation pass.
#[derive(Debug, Default)]
pub(super) struct Facts {
    pub windows: Windows,
    /// Outdated nodes and proxies whose restart is deferred.
    pub deferred: Vec<String>,
    /// Nodes with a user-requested restart.
    pub restarting: Vec<String>,
    pub pause: Option<Pause>,
    pub hibernation: Option<Progress>,
}

/// A paused cluster.
#[derive(Debug, Default)]
pub(super) struct Pause {
    /// The changes that are deferred until the cluster resumes.
    pub waits: Vec<String>,
    /// Whether a master is being replaced or a slot migration is still in progress.
    pub is_busy: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sleep {
    Awake,
    Hibernating,
    Hibernated,
    Waking(Instant),
}

/// Applies the lifecycle state to the conditions, and tracks what has been reported.
#[derive(Debug)]
pub(in crate::engine) struct Explainer {
    pub(super) facts: Facts,
    was_paused: bool,
    sleep: Sleep,
}

impl Explainer {
    /// `before` is the status left by the cluster's previous engine, if any.
    pub fn of(before: Option<&KvClusterStatus>, now: Instant) -> Self {
        let mut conditions = before.into_iter().flat_map(|status| &status.conditions);
        let was_paused = conditions.clone().any(|one| one.type_ == PAUSED);
        let sleep = match conditions.find(|one| one.type_ == HIBERNATED).map(|one| one.reason.as_str()) {
            None => Sleep::Awake,
            Some(STOPPED) => Sleep::Hibernated,
            Some(STARTING) => Sleep::Waking(now),
            Some(_) => Sleep::Hibernating,
        };
        Self { facts: Facts::default(), was_paused, sleep }
    }

    /// Whether nodes are starting after hibernation. Elections are expected then, and are not reported.
    pub fn is_waking(&self) -> bool {
        matches!(self.sleep, Sleep::Waking(_))
    }

    /// Whether the nodes are stopping or have stopped for hibernation. Until then they may accept writes.
    pub fn stops_nodes(&self) -> bool {
        matches!(self.facts.hibernation, Some(Progress::Stopping | Progress::Stopped))
    }

    /// Whether all nodes and proxies have stopped for hibernation.
    pub fn is_hibernated(&self) -> bool {
        self.sleep == Sleep::Hibernated
    }

    /// When the next update window opens or the current one closes.
    pub fn next_change(&self) -> Option<Instant> {
        let left = self.facts.windows.until()?.duration_since(Timestamp::now());
        Instant::now().checked_add(left.try_into().unwrap_or_default())
    }

    /// Updates the conditions in `status`. Returns the events and the Paused and Hibernated conditions.
    /// `problems` are failures that the planner does not know about.
    pub fn explain(
        &mut self,
        status: &mut ClusterStatus,
        problems: &[Problem],
        now: Instant,
    ) -> (Vec<Turn>, Vec<Condition>) {
        let before = self.sleep;
        self.sleep = match (&self.facts.hibernation, before) {
            (Some(Progress::Stopped), _) => Sleep::Hibernated,
            (Some(_), _) => Sleep::Hibernating,
            (None, Sleep::Awake) => Sleep::Awake,
            (None, _) if is_awake(status) => Sleep::Awake,
            (None, Sleep::Waking(since)) if now - since >= WAKING_TIME => Sleep::Awake,
            (None, Sleep::Waking(_)) => before,
            (None, Sleep::Hibernating | Sleep::Hibernated) => Sleep::Waking(now),
        };
        self.facts.explain_updates(status);
        if self.facts.pause.is_some() || self.facts.hibernation.is_some() {
            let held = Reason::RebalancingPaused.to_string();
            status.conditions.iter_mut().for_each(|one| one.message = one.message.replace(&held, SLOTS_WAIT));
        }
        let paused = self.facts.pause.as_ref().map(|pause| pause.explain(status));
        let hibernated = match &self.facts.hibernation {
            Some(progress) => Some(explain_hibernation(progress, status, problems)),
            None => self.is_waking().then(|| explain_waking(status, problems)),
        };
        let mut events = Vec::new();
        let mut tell = |reason: &str, message: &str| {
            events.push(Turn { warning: false, reason: reason.to_owned(), message: message.to_owned() });
        };
        match (std::mem::replace(&mut self.was_paused, paused.is_some()), &paused) {
            (false, Some(paused)) => tell(PAUSED, &paused.message),
            (true, None) => {
                tell("Resumed", "the cluster is no longer paused, and spec changes are applied again")
            }
            _ => {}
        }
        match self.sleep {
            sleep if sleep == before => {}
            Sleep::Awake => {}
            Sleep::Hibernating => tell(HIBERNATING, NODES_STOP),
            Sleep::Hibernated => tell(HIBERNATED, NOTHING_RUNS),
            Sleep::Waking(_) => tell(WAKING, NODES_START),
        }
        (events, paused.into_iter().chain(hibernated).collect())
    }
}

const NOTHING_RUNS: &str =
    "all nodes are stopped, and the data is on the volumes; set spec.state to Running to wake the cluster";
const SLOTS_WAIT: &str = "slot migration is paused until spec.state is Running";
const NODES_STOP: &str = "the nodes will save their data and then stop";
const NODES_START: &str = "the nodes are starting from their volumes";

fn is_awake(status: &ClusterStatus) -> bool {
    let is_unsure = |one: &Condition| match one.kind {
        ConditionKind::Degraded => one.status,
        ConditionKind::Secure => one.reason == "NotSeen",
        _ => false,
    };
    status.ready_nodes >= status.total_nodes && !status.conditions.iter().any(is_unsure)
}

fn find(status: &mut ClusterStatus, kind: ConditionKind) -> Option<&mut Condition> {
    status.conditions.iter_mut().find(|condition| condition.kind == kind)
}

fn set(status: &mut ClusterStatus, kind: ConditionKind, holds: bool, reason: &str, message: &str) {
    if let Some(condition) = find(status, kind) {
        *condition =
            Condition { kind, status: holds, reason: reason.to_owned(), message: message.to_owned() };
    }
}

/// Builds a Paused or Hibernated condition. See [`condition_type`].
fn own(status: bool, reason: &str, message: &str) -> Condition {
    Condition {
        kind: ConditionKind::Adopting,
        status,
        reason: reason.to_owned(),
        message: message.to_owned(),
    }
}

/// Sets Degraded from `problems` alone, ignoring missing nodes.
fn degrade_by(status: &mut ClusterStatus, problems: &[Problem], reason: &str, message: &str) {
    let messages: Vec<_> = problems.iter().map(|problem| problem.message.as_str()).collect();
    match problems.first() {
        Some(first) => set(status, ConditionKind::Degraded, true, &first.reason, &messages.join("; ")),
        None => set(status, ConditionKind::Degraded, false, reason, message),
    }
}

/// Lists the first few names and counts the rest.
pub(super) fn some(names: &[String]) -> String {
    const SHOWN: usize = 3;
    let shown = names.iter().take(SHOWN).cloned().collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

impl Facts {
    /// Reason and message of the UpToDate condition if a restart is requested or deferred.
    fn restarts(&self) -> Option<(&'static str, String)> {
        let deferred = some(&self.deferred);
        if !self.restarting.is_empty() {
            Some((RESTARTING, format!("a restart was requested: {}", some(&self.restarting))))
        } else if self.deferred.is_empty() {
            None
        } else if self.pause.is_some() || self.hibernation.is_some() {
            Some((PAUSED, format!("the restart of {deferred} is deferred until spec.state is Running")))
        } else {
            Some((
                "WaitingForWindow",
                format!("the update of {deferred} is waiting for spec.updates.windows"),
            ))
        }
    }

    fn window(&self) -> Option<String> {
        match &self.windows {
            Windows::Always => None,
            Windows::Open(_) => Some("an update window is open".to_owned()),
            Windows::Closed(None) => Some("no further update window is scheduled".to_owned()),
            Windows::Closed(Some(next)) => Some(format!("the next update window opens at {next}")),
        }
    }

    fn explain_updates(&self, status: &mut ClusterStatus) {
        let Some(condition) = find(status, ConditionKind::UpToDate) else { return };
        if let Some((reason, message)) = self.restarts() {
            (condition.status, condition.reason, condition.message) = (false, reason.to_owned(), message);
        }
        if let Some(window) = self.window() {
            condition.message = format!("{}; {window}", condition.message);
        }
    }

    /// Explains why changes are deferred, for a plan preview.
    #[cfg(feature = "kubernetes")]
    pub(super) fn waits(&self) -> Vec<String> {
        match (&self.hibernation, &self.pause) {
            (Some(Progress::Stopped), _) => vec![NOTHING_RUNS.to_owned()],
            (Some(_), _) => vec![NODES_STOP.to_owned()],
            (None, Some(pause)) => vec![pause.message()],
            (None, None) => {
                let closed = self.window().filter(|_| self.windows.is_closed());
                let closed = closed.map(|window| format!("rolling updates are deferred; {window}"));
                self.restarts().map(|(_, message)| message).into_iter().chain(closed).collect()
            }
        }
    }
}

impl Pause {
    fn message(&self) -> String {
        match self.waits.as_slice() {
            [] => "changes are deferred until spec.state is Running; failover still works".to_owned(),
            waits => format!("waiting until spec.state is Running: {}", waits.join("; ")),
        }
    }

    /// A paused cluster is Ready only if no changes are deferred. Otherwise tools would consider the spec
    /// rolled out.
    fn explain(&self, status: &mut ClusterStatus) -> Condition {
        let message = self.message();
        if !self.waits.is_empty() && find(status, ConditionKind::Ready).is_some_and(|ready| ready.status) {
            set(status, ConditionKind::Ready, false, PAUSED, &message);
        }
        if !self.is_busy {
            set(status, ConditionKind::Progressing, false, PAUSED, &message);
        }
        own(true, BY_SPEC, &message)
    }
}

fn explain_hibernation(progress: &Progress, status: &mut ClusterStatus, problems: &[Problem]) -> Condition {
    let message = match progress {
        Progress::Settling => "waiting for changes in progress to finish".to_owned(),
        Progress::Saving(wait) => format!("writes are paused; {wait}"),
        Progress::Blocked(why) => format!(
            "cannot stop the nodes without losing writes: {why}; to fix this in the spec, also set \
             spec.state to Running"
        ),
        Progress::Stopping => "nodes and proxies are stopping".to_owned(),
        Progress::Stopped => NOTHING_RUNS.to_owned(),
    };
    let is_over = *progress == Progress::Stopped;
    let reason = if is_over { HIBERNATED } else { HIBERNATING };
    set(status, ConditionKind::Ready, false, reason, &message);
    set(status, ConditionKind::Progressing, !is_over, reason, &message);
    match progress {
        Progress::Settling => {}
        Progress::Blocked(_) => set(status, ConditionKind::Degraded, true, "CannotHibernate", &message),
        Progress::Saving(_) | Progress::Stopping | Progress::Stopped => {
            use ConditionKind::{Degraded, Progressing, Ready, Rebalancing, UpToDate};
            degrade_by(status, problems, reason, &message);
            // Without this condition, rebalancing would appear to be complete.
            set(status, Rebalancing, false, Reason::RebalancingPaused.code(), SLOTS_WAIT);
            status
                .conditions
                .retain(|one| [Ready, Progressing, Degraded, UpToDate, Rebalancing].contains(&one.kind));
        }
    }
    if is_over {
        // The shards keep their last known masters, slots and sizes.
        status.shards.iter_mut().for_each(|shard| shard.nodes.clear());
        (status.total_nodes, status.masters) = (0, "0/0".to_owned());
    }
    own(is_over, if is_over { STOPPED } else { STOPPING }, &message)
}

fn explain_waking(status: &mut ClusterStatus, problems: &[Problem]) -> Condition {
    // A problem's reason is more informative than Waking.
    for condition in status.conditions.iter_mut().filter(|_| problems.is_empty()) {
        if matches!(
            (condition.kind, condition.status),
            (ConditionKind::Ready, false) | (ConditionKind::Progressing, true)
        ) {
            WAKING.clone_into(&mut condition.reason);
        }
    }
    degrade_by(status, problems, WAKING, NODES_START);
    status
        .conditions
        .retain(|one| one.status || ![ConditionKind::Durable, ConditionKind::Secure].contains(&one.kind));
    own(false, STARTING, NODES_START)
}
