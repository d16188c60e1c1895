//! `spec.scheduling`: scheduling constraints for a cluster's pods. The fields and their validation match the
//! pod spec.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Scheduling constraints for the pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Scheduling {
    /// Labels that a Kubernetes node must have to run the pods, such as `kubernetes.io/arch: amd64`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 32))]
    pub node_selector: BTreeMap<String, String>,

    /// Tolerations that allow the pods to run on tainted Kubernetes nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub tolerations: Vec<Toleration>,

    /// PriorityClass of the pods. They can preempt lower-priority pods when a Kubernetes node is full.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub priority_class_name: Option<String>,
}

/// Taints that the pods tolerate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [
    {
        "rule": "has(self.key) || self.operator == 'Exists'",
        "message": "a toleration without a key must have the operator Exists",
    },
    {
        "rule": "!has(self.value) || self.operator == 'Equal'",
        "message": "a toleration with a value must have the operator Equal",
    },
    {
        "rule": "!has(self.tolerationSeconds) || (has(self.effect) && self.effect == 'NoExecute')",
        "message": "a toleration with tolerationSeconds must have the effect NoExecute",
    },
]))]
pub struct Toleration {
    /// Taint key to match. If unset, all keys match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 317))]
    pub key: Option<String>,

    /// Equal: tolerates taints with this `value`. Exists: tolerates taints with any value.
    #[serde(default)]
    pub operator: TolerationOperator,

    /// Taint value to match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63))]
    pub value: Option<String>,

    /// Taint effect to match. If unset, all effects match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effect: Option<TaintEffect>,

    /// How many seconds a pod keeps running after a matching taint is added to its Kubernetes node. If unset,
    /// the taint is tolerated forever.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub toleration_seconds: Option<i64>,
}

/// How the value of a taint is compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum TolerationOperator {
    /// The value must be equal.
    #[default]
    Equal,
    /// The value does not matter.
    Exists,
}

/// How a taint affects pods that do not tolerate it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum TaintEffect {
    /// Pods are not scheduled on the Kubernetes node.
    NoSchedule,
    /// Pods are scheduled elsewhere if possible.
    PreferNoSchedule,
    /// Pods are not scheduled on the Kubernetes node, and running pods are evicted.
    NoExecute,
}
