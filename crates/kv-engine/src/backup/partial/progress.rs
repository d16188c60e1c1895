//! The state machine of a partial restore. Performs no I/O.
//!
//! Each phase is first written to the [`Status`], and takes effect only after it has been read back, so any
//! operator can resume at any point.

use kv_api::annotations::partial_restore::{Action, Phase, Request, Status, Subject};
use kv_archive::{
    Counts, PartialActivity, PartialMethod, PartialOrder, PartialScope, PartialStep, PartialTime,
};
use kv_types::key_groups::KeyGroups;
use kv_types::slot::SlotSet;

use crate::moment;

/// The state of the shard that a request names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum ShardState {
    /// The request names no shard, or one that does not exist.
    #[default]
    Missing,
    /// All nodes respond, but none has the shard's data. `slots` is `None` if they are unknown.
    Lost {
        slots: Option<SlotSet>,
        capacity: u64,
    },
    /// The master replicates from `kv-backup`.
    Loading {
        slots: SlotSet,
        capacity: u64,
        is_loaded: bool,
    },
    Serving {
        slots: SlotSet,
        keys: u64,
    },
    /// The shard has no master, but may still have its data.
    Unavailable,
}

/// What is known about `kv-backup`'s work on the current order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Worker {
    #[default]
    Unknown,
    /// No process exists, for this reason.
    Absent(String),
    /// A process may exist, but does not reply.
    Unreachable(String),
    /// The release does not know partial restores.
    Outdated,
    /// The activity, and why it is being retried.
    Working(PartialActivity, Option<String>),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    pub shard: ShardState,
    pub groups: KeyGroups,
    pub worker: Worker,
}

/// A request and its stored status.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    pub request: Request,
    pub status: Status,
}

impl Progress {
    /// The step that `kv-backup` should be working on.
    pub fn step(&self) -> PartialStep {
        match self.status.phase {
            phase if phase.is_over() || self.request.action == Action::Cancel => PartialStep::Stop,
            Phase::Restoring | Phase::Loaded => PartialStep::Restore,
            _ => PartialStep::Preview,
        }
    }

    /// The shard that is to be bootstrapped from `kv-backup`, instead of waiting for its volumes.
    pub fn restored_shard(&self) -> Option<u16> {
        self.status.loading_shard().filter(|_| self.step() == PartialStep::Restore)
    }

    pub fn order(&self, password: String) -> Option<PartialOrder> {
        let (step, status) = (self.step(), &self.status);
        let preview = status.preview.as_ref().filter(|_| step != PartialStep::Preview);
        let time = match (self.request.confirmed_ms, self.request.time, &self.request.subject) {
            (Some(time_ms), ..) => PartialTime::At(time_ms),
            // A shard that is serving without its data has had recovery points since the loss.
            (_, PartialTime::Latest, Subject::Shard(shard)) if status.loading_shard().is_none() => {
                PartialTime::BeforeLoss(*shard)
            }
            (_, time, _) => time,
        };
        Some(PartialOrder {
            id: self.request.id.clone(),
            step,
            scope: status.scope.clone()?,
            time,
            origin: preview.map(|preview| preview.origin.clone()),
            password,
        })
    }

    /// Whether the request can be removed, because the restore is over and has left nothing to clean up.
    pub fn is_settled(&self, worker: &Worker) -> bool {
        let is_clean = matches!(worker, Worker::Outdated | Worker::Working(PartialActivity::Stopped(_), _));
        self.status.phase.is_over() && (self.status.scope.is_none() || is_clean)
    }

    /// The status in another phase, or with another message.
    pub fn with(&self, phase: Phase, message: impl Into<String>) -> Status {
        Status { phase, message: message.into(), problem: None, ..self.status.clone() }
    }

    /// The status to store next.
    pub fn next(&self, facts: &Facts) -> Status {
        let Self { request, status } = self;
        if status.phase.is_over() {
            return status.clone();
        }
        if let Some(end) = self.end_of_load(&facts.shard) {
            return end;
        }
        match (request.action, &status.scope) {
            (Action::Cancel, _) => self.cancel(&facts.worker),
            (_, None) => self.choose_scope(facts),
            (Action::Confirm, _) if status.phase == Phase::Previewed => {
                self.with(Phase::Restoring, format!("restoring {}", self.description()))
            }
            _ => self.follow(facts),
        }
    }

    fn description(&self) -> String {
        match (&self.request.subject, &self.status.preview) {
            (subject @ Subject::EmptyShard(_), _) | (subject, None) => subject.to_string(),
            (subject, Some(preview)) => format!("{subject} as of {}", moment(preview.origin.time_ms)),
        }
    }

    /// The final status if the shard that is being loaded has started serving, or has other slots than expected.
    fn end_of_load(&self, state: &ShardState) -> Option<Status> {
        let (shard, scope) = self.status.loading_shard().zip(self.status.scope.as_ref())?;
        match state {
            ShardState::Serving { .. } if self.status.phase == Phase::Loaded => {
                let keys = self.status.preview.as_ref().map_or(0, |preview| preview.keys);
                Some(self.with(Phase::Finished, format!("restored {}: {keys} keys", self.description())))
            }
            ShardState::Serving { .. } => {
                Some(self.with(Phase::Failed, format!("shard {shard} is serving again, and was not changed")))
            }
            ShardState::Lost { slots: Some(slots), .. } | ShardState::Loading { slots, .. }
                if *slots != scope.slots =>
            {
                let message = format!("the slots of shard {shard} have changed; run the restore again");
                Some(self.with(Phase::Failed, message))
            }
            _ => None,
        }
    }

    fn cancel(&self, worker: &Worker) -> Status {
        let cancelled = |counts: Option<Counts>| {
            let done = counts.map(|counts| format!(": {}", describe(counts))).unwrap_or_default();
            self.with(Phase::Cancelled, format!("cancelled the restore of {}{done}", self.description()))
        };
        match worker {
            _ if self.status.scope.is_none() => cancelled(None),
            Worker::Working(PartialActivity::Stopped(counts), _) => cancelled(*counts),
            // A new process does nothing until it gets an order.
            Worker::Absent(_) | Worker::Outdated => cancelled(None),
            _ => self.with(self.status.phase, "waiting for kv-backup to stop writing"),
        }
    }

    fn choose_scope(&self, facts: &Facts) -> Status {
        let subject = &self.request.subject;
        let (shard, fail) = (subject.shard().unwrap_or_default(), |why| self.with(Phase::Failed, why));
        let load = |capacity| match subject {
            Subject::EmptyShard(_) => PartialMethod::LoadNothing { shard },
            _ => PartialMethod::Load { shard, capacity },
        };
        let (pattern, write) = match subject {
            Subject::Keys { pattern, replace: true, .. } => (Some(pattern.clone()), PartialMethod::Replace),
            Subject::Keys { pattern, .. } => (Some(pattern.clone()), PartialMethod::Insert),
            _ => (None, PartialMethod::Insert),
        };
        let (slots, method) = match (subject, facts.shard.clone()) {
            (Subject::Keys { shard: None, .. }, _) => (SlotSet::all(), write),
            (_, ShardState::Missing) => return fail(format!("there is no shard {shard}")),
            (_, ShardState::Unavailable) => {
                let why = "has no master, and cannot be restored until all of its nodes respond";
                return self.with(Phase::Pending, format!("shard {shard} {why}"));
            }
            (Subject::Keys { .. }, ShardState::Serving { slots, .. }) => (slots, write),
            (Subject::Keys { .. }, _) => {
                return fail(format!("shard {shard} has lost its data; restore it without --keys"));
            }
            (Subject::Shard(_), ShardState::Serving { slots, keys: 0 }) => (slots, write),
            (_, ShardState::Serving { keys, .. }) => {
                return fail(format!(
                    "shard {shard} has data ({keys} keys), and was not changed; to add the keys that it lacks, \
                     pass --keys '*' and --time as well"
                ));
            }
            (_, ShardState::Lost { slots: None, .. }) => {
                return fail(format!(
                    "the slots of shard {shard} are unknown, because several shards were lost during a slot \
                     migration; start those shards empty, and then restore each with --shard and --time"
                ));
            }
            (_, ShardState::Lost { slots: Some(slots), capacity })
            | (_, ShardState::Loading { slots, capacity, .. }) => (slots, load(capacity)),
        };
        let scope = Some(PartialScope { slots, groups: facts.groups.clone(), pattern, method });
        Status { scope, ..self.with(Phase::Pending, "waiting for kv-backup") }
    }

    /// Follows `kv-backup`'s progress.
    fn follow(&self, facts: &Facts) -> Status {
        let phase = self.status.phase;
        let (activity, problem) = match &facts.worker {
            Worker::Working(activity, problem) => (activity, problem.clone()),
            Worker::Unknown => return self.status.clone(),
            Worker::Absent(why) | Worker::Unreachable(why) => {
                return Status { problem: Some(why.clone()), ..self.status.clone() };
            }
            Worker::Outdated => {
                let why =
                    "the cluster's kv-backup is too old to restore into a running cluster; update spec.image";
                return self.with(Phase::Failed, why);
            }
        };
        let next = match activity {
            _ if phase == Phase::Previewed => return self.status.clone(),
            PartialActivity::Failed(why) => return self.with(Phase::Failed, why),
            PartialActivity::Reading(percent) => {
                self.with(phase.max(Phase::Previewing), format!("reading the archive: {percent}%"))
            }
            PartialActivity::Previewed(preview) => Status {
                preview: Some(preview.clone()),
                ..self.with(Phase::Previewed, "waiting for confirmation")
            },
            PartialActivity::Writing(percent) => self.with(phase, format!("writing the keys: {percent}%")),
            PartialActivity::Written(counts) => {
                self.with(Phase::Finished, format!("restored {}: {}", self.description(), describe(*counts)))
            }
            PartialActivity::Offered => match facts.shard {
                ShardState::Loading { is_loaded: true, .. } => {
                    self.with(Phase::Loaded, "the shard has its data, and is about to accept writes")
                }
                _ => self.with(phase, "the shard's nodes are loading the data"),
            },
            PartialActivity::Stopped(_) => self.status.clone(),
        };
        Status { problem, ..next }
    }
}

fn describe(Counts { restored, existing, expired }: Counts) -> String {
    format!("{restored} restored, {existing} skipped as existing, {expired} expired")
}
