//! The `KvBackup` resource: a request for an on-demand backup, and its status.

use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::schema;
use crate::object::{Condition, Time};

/// Condition type that is true once the backup is in the store.
pub const COMPLETE: &str = "Complete";

/// Condition type that is true if the backup has failed permanently.
pub const FAILED: &str = "Failed";

/// The requested backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, CustomResource)]
#[kube(
    group = "kvcluster.io",
    version = "v1alpha1",
    kind = "KvBackup",
    plural = "kvbackups",
    shortname = "kvb",
    namespaced,
    status = "KvBackupStatus",
    doc = "An on-demand backup of a KvCluster. The backup is saved in the cluster's spec.backup.store under \
         this object's name. It is kept until the retention policy deletes it, even if this object is \
         deleted.",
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
pub struct KvBackupSpec {
    /// Name of a KvCluster in the same namespace. The cluster must have spec.backup set.
    #[schemars(length(max = 40), regex(pattern = r"^[a-z]([-a-z0-9]*[a-z0-9])?$"))]
    #[schemars(extend("x-kubernetes-validations" = [
        { "rule": "self == oldSelf", "message": "spec.cluster cannot be changed: create another KvBackup" },
    ]))]
    pub cluster: String,
}

/// Observed state of the backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct KvBackupStatus {
    /// Pending: the cluster cannot accept the request yet. Running: the backup is in progress, and is retried
    /// after a failure. Completed: the backup can be restored. Expired: the backup is no longer in the store.
    /// Failed: the backup will not be taken.
    pub phase: Phase,

    /// Snapshot upload progress, such as `40%`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,

    /// The backed-up cluster as `NAME/UID`, for use in spec.restore.cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,

    /// The point in time that the backup captures.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::optional_time")]
    pub time: Option<Time>,

    /// Number of keys in the backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<u64>,

    /// Total size of the snapshots before compression, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,

    /// Complete: the backup has been taken. Until then, the message says what it is waiting for. Failed: the
    /// backup will not be taken.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    #[schemars(schema_with = "schema::conditions")]
    pub conditions: Vec<Condition>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Phase {
    #[default]
    Pending,
    Running,
    Completed,
    Expired,
    Failed,
}
