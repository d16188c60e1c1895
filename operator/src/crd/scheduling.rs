//! `spec.scheduling`: which machines the pods of a cluster may run on. The fields, and their checks, are those of a
//! pod.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Which machines the pods run on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Scheduling {
    /// Labels that a machine must have, such as `kubernetes.io/arch: amd64`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 32))]
    pub node_selector: BTreeMap<String, String>,

    /// Taints that the pods tolerate: they may run on machines with these taints.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub tolerations: Vec<Toleration>,

    /// PriorityClass of the pods. On a full machine, pods with a lower priority make way for them.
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
    /// Key of the taints. Absent: any key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 317))]
    pub key: Option<String>,

    /// Equal: tolerates taints with this `value`. Exists: tolerates taints with any value.
    #[serde(default)]
    pub operator: TolerationOperator,

    /// Value of the taints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63))]
    pub value: Option<String>,

    /// Effect of the taints. Absent: any effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effect: Option<TaintEffect>,

    /// How many seconds a pod stays after its machine got such a taint. Absent: forever.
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
    /// They are not placed on the machine.
    NoSchedule,
    /// They are not placed on the machine if there is room elsewhere.
    PreferNoSchedule,
    /// They are not placed on the machine, and those that run there are evicted.
    NoExecute,
}
