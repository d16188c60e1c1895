//! The released status types. [`ConditionKind`] lacks the newer condition types, so those borrow another kind
//! and are recognized by their reasons.

use crate::condition::{self, ConditionType};
use crate::spec::ClusterSpec;
use crate::{
    Diagnostics, GroupsPlan, Memory, MoveStatus, Observed, Overview, Plan, Problem, Reason, ShardStatus,
    assess,
};

/// A condition in a cluster's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// The condition type.
    pub kind: ConditionKind,
    /// Whether the condition is true.
    pub status: bool,
    /// Machine-readable reason in CamelCase.
    pub reason: String,
    /// Human-readable explanation, with advice for the user.
    pub message: String,
}

/// The conditions of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConditionKind {
    /// Every shard serves, every node is in sync, and nothing is left to do.
    Ready,
    /// A change is in progress or pending.
    Progressing,
    /// Something that should be working has failed.
    Degraded,
    /// Every node was started from the current spec.
    UpToDate,
    /// No host runs more than half of a shard's nodes, so every shard survives the loss of one host. Present
    /// only if all hosts are known and shards have replicas.
    Spread,
    /// The cluster and all its nodes have external addresses. Only shown if the spec asks for them.
    Exposed,
    /// Acknowledged writes are as safe as specified. Only shown if the spec asks for more than one copy.
    Durable,
    /// A shard is replicating from `spec.source` or cutting over from it. Absent otherwise.
    Adopting,
    /// Slots are being migrated between shards. Present only while migrations are needed; false while
    /// `spec.rebalance.paused` or `stabilizationWindow` delays them.
    Rebalancing,
    /// The nodes accept only TLS and have presented a valid certificate in a handshake. Present only with
    /// `spec.tls`.
    Secure,
}

/// The types that are encoded as `TYPE/REASON`.
const PREFIXED: [ConditionType; 6] = [
    ConditionType::Restorable,
    ConditionType::Restored,
    ConditionType::SitesInSync,
    ConditionType::Autoscaling,
    ConditionType::RiskySpec,
    ConditionType::SourceFenced,
];

#[doc(hidden)]
impl From<condition::Condition> for Condition {
    fn from(condition::Condition { kind, status, reason, message }: condition::Condition) -> Self {
        let reason = if PREFIXED.contains(&kind) { format!("{}/{reason}", kind.as_str()) } else { reason };
        let kind = match kind {
            ConditionType::Ready => ConditionKind::Ready,
            ConditionType::Progressing => ConditionKind::Progressing,
            ConditionType::Degraded => ConditionKind::Degraded,
            ConditionType::UpToDate => ConditionKind::UpToDate,
            ConditionType::Spread => ConditionKind::Spread,
            ConditionType::Exposed => ConditionKind::Exposed,
            ConditionType::Durable => ConditionKind::Durable,
            ConditionType::Rebalancing | ConditionType::Shardable => ConditionKind::Rebalancing,
            ConditionType::Secure => ConditionKind::Secure,
            _ => ConditionKind::Adopting,
        };
        Self { kind, status, reason, message }
    }
}

#[doc(hidden)]
impl From<Condition> for condition::Condition {
    fn from(Condition { kind, status, reason, message }: Condition) -> Self {
        if let Some((prefix, reason)) = reason.split_once('/')
            && let Some(kind) = PREFIXED.into_iter().find(|kind| kind.as_str() == prefix)
        {
            return Self::new(kind, status, reason, message);
        }
        let kind = match (kind, reason.as_str()) {
            (_, "PausedBySpec") => ConditionType::Paused,
            (_, "StoppingNodes" | "NodesStopped" | "StartingNodes") => ConditionType::Hibernated,
            (_, "KeysCombined" | "ProxySplitsCommands" | "CrossSlotRequestsRefused") => {
                ConditionType::Shardable
            }
            (ConditionKind::Ready, _) => ConditionType::Ready,
            (ConditionKind::Progressing, _) => ConditionType::Progressing,
            (ConditionKind::Degraded, _) => ConditionType::Degraded,
            (ConditionKind::UpToDate, _) => ConditionType::UpToDate,
            (ConditionKind::Spread, _) => ConditionType::Spread,
            (ConditionKind::Exposed, _) => ConditionType::Exposed,
            (ConditionKind::Durable, _) => ConditionType::Durable,
            (ConditionKind::Adopting, _) => ConditionType::Adopting,
            (ConditionKind::Rebalancing, _) => ConditionType::Rebalancing,
            (ConditionKind::Secure, _) => ConditionType::Secure,
        };
        Self { kind, status, reason, message }
    }
}

/// The status of a cluster. It has no timestamps; the operator tracks condition transitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    /// Ready, Progressing, Degraded and UpToDate, in that order, followed by any other conditions that apply.
    pub conditions: Vec<Condition>,
    /// Number of nodes that are healthy and in their configured role.
    pub ready_nodes: u32,
    /// Number of nodes in the spec, plus any temporary second nodes.
    pub total_nodes: u32,
    /// Number of shards that accept writes out of the number specified, such as `3/3`.
    pub masters: String,
    /// The shards in order of their index.
    pub shards: Vec<ShardStatus>,
    /// The slot migrations in progress.
    pub moves: Vec<MoveStatus>,
}

/// Describes a cluster. `problems` are those that the planner does not see.
#[must_use]
pub fn status(
    spec: &ClusterSpec,
    observed: &Observed,
    plan: &Plan,
    memory: &Memory,
    problems: &[Problem],
) -> ClusterStatus {
    let diagnostics = Diagnostics { problems: problems.to_vec(), ..Diagnostics::default() };
    let assessment = assess(&spec.clone().into(), observed, plan, memory, &diagnostics);
    let conditions = assessment.conditions().into_iter().map(Into::into).collect();
    let Overview { ready_nodes, total_nodes, masters, shards, moves } = assessment.overview;
    ClusterStatus { conditions, ready_nodes, total_nodes, masters, shards, moves }
}

impl GroupsPlan {
    /// Updates the conditions to reflect a key group change. The status must already include
    /// [`GroupsPlan::problem`].
    pub fn explain(&self, status: &mut ClusterStatus) {
        let Some(delay) = &self.delay else { return };
        let paused = Reason::RebalancingPaused;
        let (code, text) = self.word(&paused);
        for condition in &mut status.conditions {
            condition.message = condition.message.replace(&paused.to_string(), &text);
            if condition.reason == paused.code() {
                code.clone_into(&mut condition.reason);
            }
            match (condition.kind, condition.status) {
                (ConditionKind::Progressing, true) => {
                    condition.message = format!("{delay}; {}", condition.message)
                }
                (ConditionKind::Progressing, false) if !delay.is_refusal() => {
                    condition.status = true;
                    (condition.reason, condition.message) = (delay.code().to_owned(), delay.to_string());
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_condition_types_keep_their_released_encoding() {
        for (kind, reason, encoded) in [
            (ConditionType::Ready, "Paused", (ConditionKind::Ready, "Paused")),
            (ConditionType::Paused, "PausedBySpec", (ConditionKind::Adopting, "PausedBySpec")),
            (ConditionType::Hibernated, "NodesStopped", (ConditionKind::Adopting, "NodesStopped")),
            (ConditionType::Restorable, "BackedUp", (ConditionKind::Adopting, "Restorable/BackedUp")),
            (ConditionType::Shardable, "KeysCombined", (ConditionKind::Rebalancing, "KeysCombined")),
        ] {
            let current = condition::Condition::new(kind, true, reason, "message");
            let released = Condition::from(current.clone());
            assert_eq!((released.kind, released.reason.as_str()), encoded);
            assert_eq!(condition::Condition::from(released), current);
        }
    }
}
