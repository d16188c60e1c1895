//! The messages of a restore into a new cluster, whose masters replicate from the port of `kv-backup`.

use kv_core::backup::orders::{Problem, Progress};
use kv_core::key_groups::KeyGroups;
use kv_core::slot::SlotSet;
use serde::{Deserialize, Serialize};

use crate::StoreSettings;

/// What to restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RestoreSettings {
    /// The store to restore from.
    pub store: StoreSettings,
    /// The cluster to restore: `NAME` or `NAME/UID`.
    pub cluster: String,
    /// The name of a backup.
    pub backup: Option<String>,
    /// Target Unix time in milliseconds. If neither this nor `backup` is set, the latest recovery point is
    /// restored.
    pub time_ms: Option<u64>,
    /// Patterns of the keys to restore. Empty means all keys.
    pub keys: Vec<String>,
}

/// The operator's instructions for a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RestoreOrder {
    /// The recovery point from an earlier report. If `None`, the recovery point is only looked up. Pinning it
    /// ensures that all shards restore the same point despite restarts.
    pub origin: Option<Origin>,
    /// The slots of each new shard, by index. The restore does not start until they cover all slots.
    pub shards: Vec<SlotSet>,
    /// The key groups of the new cluster.
    pub groups: KeyGroups,
    /// The password of each [`restore_user`](kv_core::backup::orders::restore_user).
    pub password: String,
}

/// Identifies a recovery point in an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Origin {
    /// The archived cluster, as `NAME/UID`.
    pub cluster: String,
    /// The recovery point, as Unix time in milliseconds.
    pub time_ms: u64,
    /// The segment that contains the recovery point.
    pub segment: u64,
    /// The key groups that the cluster had.
    #[serde(default, skip_serializing_if = "KeyGroups::is_empty")]
    pub groups: KeyGroups,
}

/// The status of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RestoreReport {
    /// The recovery point being restored, once it has been found.
    pub origin: Option<Origin>,
    /// How much of the archive was read.
    pub progress: Progress,
    /// The number of keys that the masters can load, once all are ready.
    pub keys: Option<u64>,
    /// Why the last attempt failed. The restore will be retried.
    pub problem: Option<Problem>,
}
