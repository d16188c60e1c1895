//! The status of a KvCluster, which users read. The types of shards and nodes are those of the planner.

use crate::object::Condition;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use kv_core::plan::ShardStatus;

use super::{ExternalStatus, MoveStatus, ProxyStatus, Receipt, schema};

/// The condition that names the claims which removed nodes have left.
pub(crate) const UNUSED_VOLUMES: &str = "UnusedVolumes";

/// The conditions of the states that `spec.state` can ask for. Each is also the reason of other conditions in this state.
pub(crate) const PAUSED: &str = "Paused";
pub(crate) const HIBERNATED: &str = "Hibernated";

/// The reason of the condition UpToDate while nodes are left whose restart a user has asked for.
pub(crate) const RESTARTING: &str = "Restarting";

/// The last known state of the cluster. An operator that takes over goes on from it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(transform = phase_in_schema)]
pub struct KvClusterStatus {
    /// The generation of the spec that this status describes; -1 until an operator has seen the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,

    /// Ready: every shard and every proxy serves, every node is in sync, and nothing is left to do. Progressing: the operator changes
    /// something, or waits. Degraded: something does not work as it should. UpToDate: every node was started from the
    /// present spec. Spread: no machine has more than half of a shard's nodes, or all of several proxies. Exposed: the
    /// external addresses work. Durable: acknowledged writes are as safe as specified. UnusedVolumes: removed nodes have left
    /// claims, and the message has a command that deletes them.
    /// Adopting: the cluster follows spec.source. Rebalancing: slots move between shards. Secure: the nodes
    /// accept only TLS, and showed a valid certificate. Shardable: the keys that clients combine on one shard need no key
    /// groups; if false, the message has those that they need, as YAML. Paused: changes wait, as spec.state says.
    /// Hibernated: no node runs, as spec.state says. Restorable: the store of spec.backup is up to date, and no drill has failed since
    /// the last good one. Restored: spec.restore is finished; the message names the moment. SitesInSync: the standby of spec.sites lags by
    /// less than 5 s, or an active-active site behind each other one; the message has the role of this site, the lag, and the receipt of a forced promotion. Stalled: the
    /// newest spec is not valid, and the last valid one stays in force; or it has unknown or lost fields. Reconciling: Progressing
    /// or Degraded, and not Stalled; Flux and Helm wait for as long. Each `reason` is for programs, and each
    /// `message` for people.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    #[schemars(schema_with = "schema::conditions")]
    pub conditions: Vec<Condition>,

    /// A summary of all conditions. Absent while the cluster is hibernated, and nothing is wrong.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<State>,

    /// Number of nodes that serve or copy data as they should.
    pub ready_nodes: u32,

    /// Number of ready nodes, and of wanted ones, such as `6/6`.
    pub ready: String,

    /// Number of shards whose master serves, and of wanted shards, such as `3/3`.
    pub masters: String,

    /// Number of shards that have a master, including shards that are being removed. `kubectl scale` and autoscalers
    /// read it.
    pub current_shards: u32,

    /// Number of shards that the cluster is brought to. It is spec.shards, or more during
    /// spec.rebalance.stabilizationWindow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_shards: Option<u16>,

    /// Selects the pods of the masters, one for each shard. Autoscalers measure these pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,

    /// The topology of the spec in one word, such as `Tree(2)`.
    pub topology: String,

    /// The image of new pods.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub image: String,

    /// Size of the smallest volume of a node. spec.storage.volume.size cannot be less.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    pub volume_size: Option<String>,

    /// Where clients outside the pods' network start. While it is absent, the condition Exposed says what is waited for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external: Option<ExternalStatus>,

    /// The proxies, if the cluster has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxyStatus>,

    /// The shards in order of their index.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["index"]))]
    pub shards: Vec<ShardStatus>,

    /// The progress of slot moves: how many of the slots have moved, such as `1024/6553`. Absent if no slot is to move.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moved: Option<String>,

    /// Present moves of slots, at most 10, and the last 5 finished ones, the latest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<MoveStatus>,

    /// The last changes of master, at most 5, the latest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failovers: Vec<Receipt>,
}

#[cfg(feature = "kubernetes")]
impl KvClusterStatus {
    /// The observed generation in the status that the schema gives a new KvCluster. Tools that use kstatus take an object without a
    /// status for ready.
    pub(super) const UNSEEN: i64 = -1;

    /// Whether an operator has written this status.
    pub(crate) fn is_written(&self) -> bool {
        self.observed_generation != Some(Self::UNSEEN)
    }
}

impl KvClusterStatus {
    /// Whether all nodes have stopped for a hibernation. The shards then show their last known masters.
    pub(crate) fn is_hibernated(&self) -> bool {
        self.conditions.iter().any(|one| one.type_ == HIBERNATED && one.status == "True")
    }

    /// Paused or Hibernated, if the cluster is in this state and nothing is wrong. Tables show it in the place of [`State`], which
    /// earlier releases could not read with further values.
    pub(crate) fn phase(&self) -> Option<&'static str> {
        let holds =
            |kind: &&str| self.conditions.iter().any(|one| one.type_ == *kind && one.status == "True");
        match self.state {
            Some(State::Degraded | State::Failed) => None,
            Some(State::Ready | State::Progressing) => Some(PAUSED).filter(holds),
            None => Some(HIBERNATED).filter(holds),
        }
    }
}

fn phase_in_schema(status: &mut schemars::Schema) {
    if let Some(serde_json::Value::Object(properties)) = status.get_mut("properties") {
        let description = "Paused or Hibernated, while that condition is true and nothing is wrong. `kubectl get` then shows it in the \
                           place of `state`.";
        properties
            .insert("phase".to_owned(), serde_json::json!({ "type": "string", "description": description }));
    }
}

/// A summary of all conditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum State {
    /// Everything is as specified.
    Ready,
    /// The operator changes something, or waits.
    Progressing,
    /// Something does not work as it should, or the newest spec is not valid. The condition Degraded explains it.
    Degraded,
    /// The spec is not valid, and there is no earlier one to run the cluster with.
    Failed,
}

impl State {
    /// Summarises the conditions.
    #[must_use]
    pub fn of(conditions: &[Condition]) -> Self {
        let find = |kind: &str| conditions.iter().find(|condition| condition.type_ == kind);
        let holds = |kind: &str| find(kind).is_some_and(|condition| condition.status == "True");
        // While a cluster runs with its last valid spec, Ready is about that one.
        let invalid = find("Ready").is_some_and(|condition| condition.reason == "InvalidSpec");
        if invalid {
            Self::Failed
        } else if holds("Degraded") {
            Self::Degraded
        } else if holds("Progressing") || !holds("Ready") {
            Self::Progressing
        } else {
            Self::Ready
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_without_any_valid_spec_has_failed() {
        let state = |ready: &str, reason: &str| {
            let condition = |kind: &str, status: &str, reason: &str| {
                serde_json::json!({
                    "type": kind, "status": status, "reason": reason, "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z",
                })
            };
            let conditions =
                vec![condition("Ready", ready, reason), condition("Degraded", "True", "InvalidSpec")];
            State::of(&serde_json::from_value::<Vec<Condition>>(conditions.into()).unwrap())
        };
        assert_eq!(state("True", "AllNodesReady"), State::Degraded);
        assert_eq!(state("False", "InvalidSpec"), State::Failed);
    }
}
