//! The status of a KvCluster. It reuses the planner's types for shards and nodes.

use crate::object::Condition;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use kv_plan::ShardStatus;

use super::{ExternalStatus, MoveStatus, ProxyStatus, Receipt, schema};

/// The condition that lists PVCs left behind by removed nodes.
pub const UNUSED_VOLUMES: &str = "UnusedVolumes";

/// Condition types for the values of `spec.state`. Each is also used as the reason of other conditions in
/// that state.
pub const PAUSED: &str = "Paused";
pub const HIBERNATED: &str = "Hibernated";

/// Reason of the UpToDate condition while a user-requested restart is pending.
pub const RESTARTING: &str = "Restarting";

/// The last observed state of the cluster. A newly elected operator resumes from it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(transform = derived_fields_in_schema)]
pub struct KvClusterStatus {
    /// The generation of the spec that this status describes; -1 until an operator has seen the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,

    /// The cluster's conditions. Each has a machine-readable `reason` and a human-readable `message`.
    ///
    /// - Ready: all shards and proxies are available, all nodes are in sync, and no work is pending.
    /// - Progressing: the operator is applying a change or waiting for one.
    /// - Degraded: something is not working correctly.
    /// - UpToDate: every node was started from the current spec.
    /// - Spread: no Kubernetes node runs more than half of a shard's nodes, or all proxies if there are
    ///   several.
    /// - Exposed: the external addresses work.
    /// - Durable: acknowledged writes have the configured durability.
    /// - UnusedVolumes: removed nodes have left PVCs behind. The message includes a command to delete them.
    /// - Adopting: the cluster is replicating from spec.source.
    /// - SourceFenced: after the cutover, the source accepts no writes.
    /// - Rebalancing: slots are migrating between shards.
    /// - Secure: the nodes accept only TLS and presented a valid certificate.
    /// - Shardable: the keys that clients use together need no further key groups. If false, the
    ///   message lists the required settings as YAML.
    /// - Paused: changes are deferred because of spec.state.
    /// - Hibernated: all nodes are stopped because of spec.state.
    /// - Restorable: the store has every object that a restore of the latest writes needs, and no drill has failed
    ///   since the last successful one.
    /// - Restored: spec.restore has finished. The message gives the recovery point.
    /// - SitesInSync: the standby site is less than 5 s behind the primary, or this active-active site is
    ///   less than 5 s behind every peer. The message gives the site's role, the lag and the receipt of any
    ///   forced promotion.
    /// - Stalled: the latest spec is invalid and the last valid spec remains in effect, or the spec has
    ///   unknown or pruned fields.
    /// - Reconciling: the cluster is Progressing or Degraded, and not Stalled. Flux and Helm wait while this
    ///   is true.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    #[schemars(schema_with = "schema::conditions")]
    pub conditions: Vec<Condition>,

    /// A summary of all conditions. Omitted while the cluster is hibernated without problems.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<State>,

    /// Number of nodes that are serving or replicating normally.
    pub ready_nodes: u32,

    /// Ready and desired node counts, such as `6/6`.
    pub ready: String,

    /// Available masters and desired shards, such as `3/3`.
    pub masters: String,

    /// Number of shards that have a master, including shards that are being removed. `kubectl scale` and autoscalers
    /// read it.
    pub current_shards: u32,

    /// Number of shards that the operator is scaling to. Equals spec.shards, but may be higher during
    /// spec.rebalance.stabilizationWindow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_shards: Option<u16>,

    /// Label selector for the master pods, one per shard. Autoscalers read metrics from these pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,

    /// Short form of the replication topology, such as `Tree(2)`.
    pub topology: String,

    /// The image used for new pods.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub image: String,

    /// Size of the smallest node volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 32))]
    pub volume_size: Option<String>,

    /// The initial endpoint for clients outside the pod network. Until it is set, the Exposed condition
    /// explains what is pending.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external: Option<ExternalStatus>,

    /// The proxies, if the cluster has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxyStatus>,

    /// The shards, sorted by index.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["index"]))]
    pub shards: Vec<ShardStatus>,

    /// Rebalancing progress as migrated and total slots, such as `1024/6553`. Omitted if no slots need to
    /// migrate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moved: Option<String>,

    /// Up to 10 active slot migrations and the last 5 finished ones, most recent first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<MoveStatus>,

    /// The last 5 failovers and switchovers, most recent first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failovers: Vec<Receipt>,
}

#[cfg(feature = "kubernetes")]
impl KvClusterStatus {
    /// The `observedGeneration` in the default status of a new KvCluster. The default is needed because
    /// kstatus treats an object without a status as ready.
    pub(super) const UNSEEN: i64 = -1;

    /// Whether an operator has written this status.
    #[doc(hidden)]
    pub fn is_written(&self) -> bool {
        self.observed_generation != Some(Self::UNSEEN)
    }
}

impl KvClusterStatus {
    /// Whether all nodes have stopped for a hibernation. The shards then show their last known masters.
    #[doc(hidden)]
    pub fn is_hibernated(&self) -> bool {
        self.conditions.iter().any(|one| one.type_ == HIBERNATED && one.status == "True")
    }

    /// Paused or Hibernated, if the cluster is in that state without problems. Tables show this instead of
    /// [`State`], which cannot gain variants because earlier releases would fail to parse them.
    #[doc(hidden)]
    pub fn phase(&self) -> Option<&'static str> {
        let holds =
            |kind: &&str| self.conditions.iter().any(|one| one.type_ == *kind && one.status == "True");
        match self.state {
            Some(State::Degraded | State::Failed) => None,
            Some(State::Ready | State::Progressing) => Some(PAUSED).filter(holds),
            None => Some(HIBERNATED).filter(holds),
        }
    }
}

/// Adds the fields that exist only for `kubectl get` and other tools, and that the operator never reads back.
fn derived_fields_in_schema(status: &mut schemars::Schema) {
    if let Some(serde_json::Value::Object(properties)) = status.get_mut("properties") {
        let description = "Paused or Hibernated, while that condition is true and the cluster has no problems. If set, \
             `kubectl get` shows it instead of `state`.";
        properties
            .insert("phase".to_owned(), serde_json::json!({ "type": "string", "description": description }));
        let description = "Age of the latest recovery point, which is how many writes a restore would lose: `<10s`, \
             `<1m`, `<10m`, `<1h`, or whole hours or days. Omitted if nothing can be restored.";
        let age = serde_json::json!({ "type": "string", "description": description });
        properties.insert("recoveryPointAge".to_owned(), age);
        let binding = serde_json::json!({
            "type": "object",
            "description": "The Secret with the connection details, as in the Service Binding specification.",
            "properties": { "name": { "type": "string", "description": "Name of the Secret." } },
        });
        properties.insert("binding".to_owned(), binding);
    }
}

/// A summary of all conditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum State {
    /// The cluster matches its spec.
    Ready,
    /// The operator is applying a change or waiting for one.
    Progressing,
    /// Something is not working correctly, or the latest spec is invalid. See the Degraded condition.
    Degraded,
    /// The spec is invalid, and there is no earlier valid spec to fall back to.
    Failed,
}

impl State {
    /// Derives the overall cluster state from the conditions.
    #[must_use]
    pub fn of(conditions: &[Condition]) -> Self {
        let find = |kind: &str| conditions.iter().find(|condition| condition.type_ == kind);
        let holds = |kind: &str| find(kind).is_some_and(|condition| condition.status == "True");
        // While a cluster runs with its last valid spec, Ready refers to that spec.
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
