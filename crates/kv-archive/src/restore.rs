//! The messages of a restore into a new cluster, whose masters replicate from the port of `kv-backup`.

use kv_protocol::backup::orders::{Problem, Progress};
use kv_types::key_groups::KeyGroups;
use kv_types::slot::SlotSet;
use serde::{Deserialize, Serialize};

use crate::{Exclude, Owner, StoreSettings};

/// The reason of a [`Problem`] after which the operator must ask for a new [`Origin`].
pub const RDB_FILE_CHANGED: &str = "RdbFileChanged";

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
    /// Whether the policy is `IfArchiveExists`: the cluster's own archives take precedence, and it is not an error
    /// if there is no archive.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_optional: bool,
    /// The paths of RDB files in the store. If there are any, they are restored instead of an archive.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rdb_files: Vec<String>,
    /// What to leave out of the RDB files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exclude: Option<Exclude>,
}

/// The operator's instructions for a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RestoreOrder {
    /// Whether the operator expects [`RestoreReport::is_optional`].
    pub is_optional: bool,
    /// Whether the operator expects [`RestoreReport::has_rdb_files`].
    pub has_rdb_files: bool,
    /// The recovery point from an earlier report. If `None`, the recovery point is only looked up. Pinning it
    /// ensures that all shards restore the same point despite restarts.
    pub origin: Option<Origin>,
    /// The slots of each new shard, by index. The restore does not start until they cover all slots.
    pub shards: Vec<SlotSet>,
    /// The key groups of the new cluster.
    pub groups: KeyGroups,
    /// The password of each [`restore_user`](kv_protocol::backup::orders::restore_user).
    pub password: String,
    /// Identifies the cluster's own archives.
    pub owner: Owner,
}

impl RestoreOrder {
    /// Names a feature that this restore needs, but that the sender of `report` has not confirmed.
    #[must_use]
    pub fn unsupported_feature(&self, report: &RestoreReport) -> Option<&'static str> {
        let policy = (self.is_optional && !report.is_optional).then_some("the policy IfArchiveExists");
        policy.or((self.has_rdb_files && !report.has_rdb_files).then_some("spec.restore.rdbFiles"))
    }
}

/// Identifies a recovery point in an archive, or the versions of RDB files.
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
    /// For RDB files, a digest of their sizes and ETags.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rdb_versions: Option<String>,
}

impl Origin {
    /// The origin of RDB files that had these `versions` at `time_ms`.
    #[must_use]
    pub fn of_rdb_files(versions: String, time_ms: u64) -> Self {
        // The new cluster's archive records this as its predecessor. No archive can have such a name.
        Self { cluster: "RDB files".to_owned(), time_ms, rdb_versions: Some(versions), ..Self::default() }
    }
}

/// The status of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RestoreReport {
    /// Confirms [`RestoreSettings::is_optional`], which earlier releases ignore.
    pub is_optional: bool,
    /// Confirms [`RestoreSettings::rdb_files`], which earlier releases ignore.
    pub has_rdb_files: bool,
    /// The recovery point being restored, once it has been found.
    pub origin: Option<Origin>,
    /// How much of the archive was read.
    pub progress: Progress,
    /// The number of keys that the masters can load, once all are ready.
    pub keys: Option<u64>,
    /// Why the last attempt failed. The restore will be retried.
    pub problem: Option<Problem>,
    /// Whether an optional restore has nothing to restore, because the store has answered that there is no archive.
    pub has_no_archive: bool,
    /// What the user should know about the choice of the recovery point.
    pub warnings: Vec<String>,
    /// What became of the archived keys. Set together with `keys`, except by earlier releases.
    pub counts: Option<KeyCounts>,
}

/// What became of the keys of a recovery point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct KeyCounts {
    /// Keys that were restored and had not expired.
    pub restored: u64,
    /// Keys that matched none of the patterns, or were excluded.
    pub filtered: u64,
    /// Keys that matched, but had already expired.
    pub expired: u64,
}

impl KeyCounts {
    /// Explains why no key was restored. Returns `None` if any key was.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let why = match *self {
            Self { restored: 1.., .. } => return None,
            Self { filtered: 0, expired: 0, .. } => "the recovery point has no keys".to_owned(),
            Self { filtered: 0, expired, .. } => format!("all {expired} keys have expired"),
            Self { filtered, expired: 0, .. } => format!("none of the {filtered} keys matches the patterns"),
            Self { expired, .. } => format!("all {expired} keys that match the patterns have expired"),
        };
        Some(format!("no keys were restored because {why}"))
    }
}

impl std::fmt::Display for KeyCounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { restored, filtered, expired } = self;
        write!(f, "{restored} keys restored, {filtered} filtered out, {expired} already expired")
    }
}
