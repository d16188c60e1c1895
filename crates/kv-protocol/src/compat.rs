//! The released messages between the operator and `kv-backup`. Their JSON is a subset of the current messages in
//! `kv-archive`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kv_types::id::ClusterUid;
use kv_types::key_groups::KeyGroups;
use kv_types::slot::SlotSet;
use serde::{Deserialize, Serialize};

use crate::backup::catalog::Manifest;
use crate::backup::orders::{Problem, Progress};
use crate::sites::{LinkSettings, SiteReport};

/// The configuration of `kv-backup run`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Settings {
    /// The name of the cluster.
    pub cluster: String,
    /// The cluster UID that the nodes are configured with.
    pub uid: ClusterUid,
    /// The address and port to listen on. `[::]:PORT` includes IPv4, and falls back to it.
    pub listen: String,
    /// Seed nodes to query for the cluster map, as `HOST:PORT`. A host name may resolve to several addresses.
    pub nodes: Vec<String>,
    /// The file with the control password. It is read for each connection.
    pub password_file: PathBuf,
    /// Path of the `kv-tls-file`, reread for every connection. If it is missing or empty, plaintext is used.
    pub tls_file: Option<PathBuf>,
    /// Scratch directory for restores and restore tests (drills). The directory's contents are deleted.
    pub scratch: PathBuf,
    /// Path of the `kv-node` binary, used for restore tests.
    pub node_program: PathBuf,
    /// `spec.backup`.
    pub backup: Option<BackupSettings>,
    /// `spec.restore`.
    pub restore: Option<RestoreSettings>,
    /// `spec.sites`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sites: Option<LinkSettings>,
}

/// How a cluster is archived.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupSettings {
    /// The destination store.
    pub store: StoreSettings,
    /// Whether the stream is archived between backups, too.
    pub has_stream: bool,
    /// Retention period in milliseconds.
    pub retention_ms: u64,
}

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

/// An object store's location and credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StoreSettings {
    /// `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or `file:///FOLDER`.
    pub url: String,
    /// Custom endpoint to use instead of the cloud provider's default.
    pub endpoint: Option<String>,
    /// The region of an S3 bucket.
    pub region: Option<String>,
    /// CA bundle for verifying the endpoint's certificate.
    pub ca_file: Option<PathBuf>,
    /// Directory where the credentials Secret is mounted.
    pub credentials_dir: Option<PathBuf>,
    /// Whether to use the workload identity of the pod or host instead of a Secret.
    pub workload_identity: bool,
    /// Directory where the encryption Secret is mounted. The file `key` is used for encryption; any of the
    /// files can be used for decryption.
    pub keys_dir: Option<PathBuf>,
}

/// The desired state, as sent by the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Orders {
    /// Backups to create if they do not exist. A failed backup is retried for as long as it is listed.
    pub backups: Vec<String>,
    /// When the next backup is due. Ignored if a backup from this time or later exists.
    pub backup_due_ms: Option<u64>,
    /// When the next restore test is due. Ignored if a test has run since that time.
    pub drill_due_ms: Option<u64>,
    /// The restore that is under way.
    pub restore: Option<RestoreOrder>,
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
    /// The password of each [`restore_user`](crate::backup::orders::restore_user).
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

/// The status of `kv-backup`. Never contains keys, values or passwords.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// The archive's contents, or `None` until the store has been read.
    pub archive: Option<Contents>,
    /// How many milliseconds of writes would be lost if the cluster were lost now. `None` if nothing can be
    /// restored yet.
    pub lag_ms: Option<u64>,
    /// Name and progress of the running backup.
    pub running: Option<(String, Progress)>,
    /// Problems that keep the archive from being up to date, keyed by the failing component.
    pub problems: BTreeMap<String, Problem>,
    /// The last finished restore test.
    pub drill: Option<Drill>,
    /// The restore that is under way.
    pub restore: Option<RestoreReport>,
    /// Cross-site replication status. `None` if not configured, or until the local masters have replied.
    pub sites: Option<SiteReport>,
}

/// What can be restored from an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Contents {
    /// The backups, oldest first.
    pub backups: Vec<Manifest>,
    /// Start and end of the recovery window, as Unix time in milliseconds.
    pub span: Option<(u64, u64)>,
    /// The most recent gaps in the recovery window. Times within a gap cannot be restored.
    pub gaps: Vec<(u64, u64)>,
}

/// The outcome of a restore test (drill).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Drill {
    /// Start time, as Unix time in milliseconds.
    pub time_ms: u64,
    /// Why the restore test failed; `None` if it passed.
    pub problem: Option<Problem>,
    /// Start time of the last successful restore test.
    pub passed_ms: Option<u64>,
    /// Number of keys that the restore test restored.
    pub keys: u64,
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
