//! The `KvBackup` resource: the request for one backup, and what has become of it.

use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::schema;
use crate::object::{Condition, Time};

/// The type of the condition that is true once the backup is in the store.
pub(crate) const COMPLETE: &str = "Complete";

/// The type of the condition that is true if the backup will never be made.
pub(crate) const FAILED: &str = "Failed";

/// The wanted backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, CustomResource)]
#[kube(
    group = "kvcluster.io",
    version = "v1alpha1",
    kind = "KvBackup",
    plural = "kvbackups",
    shortname = "kvb",
    namespaced,
    status = "KvBackupStatus",
    doc = "One backup of a KvCluster. It has the name of this object in the store of spec.backup, and stays there until retention \
           deletes it, even if this object is deleted.",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Progress", type_ = "string", json_path = ".status.progress"),
    printcolumn(name = "Time", type_ = "string", json_path = ".status.time"),
    printcolumn(name = "Keys", type_ = "integer", json_path = ".status.keys"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Bytes", type_ = "integer", json_path = ".status.bytes", priority = "1"),
    printcolumn(
        name = "Message",
        type_ = "string",
        json_path = ".status.conditions[?(@.type==\"Complete\")].message",
        priority = "1"
    )
)]
pub(crate) struct KvBackupSpec {
    /// The name of a KvCluster in the same namespace. It needs spec.backup.
    #[schemars(length(max = 40), regex(pattern = r"^[a-z]([-a-z0-9]*[a-z0-9])?$"))]
    #[schemars(extend("x-kubernetes-validations" = [
        { "rule": "self == oldSelf", "message": "spec.cluster cannot be changed: create another KvBackup" },
    ]))]
    pub cluster: String,
}

/// What has become of the request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct KvBackupStatus {
    /// Pending: the cluster cannot take the request yet. Running: the backup is being made, and is tried again after a failure.
    /// Completed: it can be restored. Expired: the store no longer has it. Failed: it will not be made.
    pub phase: Phase,

    /// How much of the snapshots is in the store, such as `40%`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,

    /// Whose backup it is, as `NAME/UID`: the value for spec.restore.cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,

    /// The moment that the backup holds.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::optional_time")]
    pub time: Option<Time>,

    /// The number of its keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<u64>,

    /// The size of its snapshots before compression.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,

    /// Complete: the backup was made; until then, the message says what it waits for. Failed: it will not be made.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    #[schemars(schema_with = "schema::conditions")]
    pub conditions: Vec<Condition>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) enum Phase {
    #[default]
    Pending,
    Running,
    Completed,
    Expired,
    Failed,
}
