//! What the operator and the program `kv-backup` say to each other.
//!
//! The program starts from a file with [`Settings`], and archives the cluster whether an operator runs or not. On its port the control
//! user sends `KV BACKUP orders` ([`Orders`]), or `KV BACKUP` to change nothing. The answer is a [`Report`]. Orders say what should be,
//! so they can be repeated. All three are JSON.
//!
//! For a restore the same port is the source that the masters of the new cluster follow.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::catalog::Manifest;
use crate::id::ClusterUid;
use crate::key_groups::KeyGroups;
use crate::sites::{LinkSettings, SiteReport};
use crate::slot::SlotSet;
use crate::source::Source;

/// The beginning of the name of the Secret in the source of a restore. No real Secret has a colon in its name.
pub const RESTORE_SECRET: &str = "restore:";

/// Whether a source is `kv-backup`.
#[must_use]
pub fn is_restore(source: &Source) -> bool {
    source.secret.as_ref().is_some_and(|name| name.starts_with(RESTORE_SECRET))
}

/// The user as which the nodes of a shard log in at the source of a restore.
#[must_use]
pub fn restore_user(shard: u16) -> String {
    format!("shard-{shard}")
}

/// Whether this can be the name of a backup. Names of Kubernetes objects can.
#[must_use]
pub fn is_name(name: &str) -> bool {
    let is_inner = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    name.len() <= 253 && name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.bytes().all(is_inner)
}

/// The configuration of `kv-backup run`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Settings {
    /// The name of the cluster.
    pub cluster: String,
    /// Its UID, as its nodes have it.
    pub uid: ClusterUid,
    /// The address and port to listen on. `[::]:PORT` includes IPv4, and falls back to it.
    pub listen: String,
    /// Nodes to ask for the map of the cluster, as `HOST:PORT`. A name may have many addresses.
    pub nodes: Vec<String>,
    /// The file with the control password. It is read for each connection.
    pub password_file: PathBuf,
    /// The file of `kv-tls-file`. It is read for each connection, and means plaintext while it is absent or empty.
    pub tls_file: Option<PathBuf>,
    /// A folder for the files of restores and drills. Its contents are deleted.
    pub scratch: PathBuf,
    /// The program `kv-node`, for drills.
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
    /// Where to.
    pub store: StoreSettings,
    /// Whether the stream is archived between backups, too.
    pub has_stream: bool,
    /// For how many milliseconds a time stays restorable.
    pub retention_ms: u64,
}

/// What is restored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RestoreSettings {
    /// Where from.
    pub store: StoreSettings,
    /// Whose backups: `NAME`, or `NAME/UID`.
    pub cluster: String,
    /// The name of a backup.
    pub backup: Option<String>,
    /// A time in milliseconds since 1970. Without a backup and a time, the latest moment is restored.
    pub time_ms: Option<u64>,
    /// Patterns of the keys to restore; none for all keys.
    pub keys: Vec<String>,
}

/// An object store, and how to get in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StoreSettings {
    /// `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or `file:///FOLDER`.
    pub url: String,
    /// The URL of the service, if it is not that of the cloud.
    pub endpoint: Option<String>,
    /// The region of an S3 bucket.
    pub region: Option<String>,
    /// A file with the authorities that sign the certificate of the service.
    pub ca_file: Option<PathBuf>,
    /// The folder of the Secret with the credentials.
    pub credentials_dir: Option<PathBuf>,
    /// Whether the identity of the pod or machine is used instead.
    pub workload_identity: bool,
    /// The folder of the Secret with the keys for encryption. Its file `key` encrypts, and each of its files decrypts.
    pub keys_dir: Option<PathBuf>,
}

/// What the operator wants at present.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Orders {
    /// The names of backups to make, unless they exist. One that fails is tried again while it is named.
    pub backups: Vec<String>,
    /// A backup begins at this time, unless there is one of this time or a later one.
    pub backup_due_ms: Option<u64>,
    /// The same for a drill.
    pub drill_due_ms: Option<u64>,
    /// The restore that is under way.
    pub restore: Option<RestoreOrder>,
}

/// How far a restore is to go.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RestoreOrder {
    /// The moment that an earlier report named. Without it the moment is only looked for. So all shards get the same one, whatever restarts.
    pub origin: Option<Origin>,
    /// The slots of the new shards, by index. Nothing is read while they are not all slots.
    pub shards: Vec<SlotSet>,
    /// The key groups of the new cluster.
    pub groups: KeyGroups,
    /// The password of each [`restore_user`].
    pub password: String,
}

/// A moment in an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Origin {
    /// Whose archive: `NAME/UID`.
    pub cluster: String,
    /// The time of the moment, in milliseconds since 1970.
    pub time_ms: u64,
    /// The segment that has it.
    pub segment: u64,
    /// The key groups that the cluster had.
    #[serde(default, skip_serializing_if = "KeyGroups::is_empty")]
    pub groups: KeyGroups,
}

/// The state of `kv-backup`. It has no keys, values or passwords.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// What the store has; `None` until it was read.
    pub archive: Option<Contents>,
    /// The milliseconds of writes that would be lost with the cluster now; `None` while nothing can be restored.
    pub lag_ms: Option<u64>,
    /// The backup that is being made, by name.
    pub running: Option<(String, Progress)>,
    /// What keeps the archive from being up to date, by the part of the work that fails.
    pub problems: BTreeMap<String, Problem>,
    /// The last drill that has ended.
    pub drill: Option<Drill>,
    /// The restore that is under way.
    pub restore: Option<RestoreReport>,
    /// The link to the other site; `None` without one, and until the own masters have answered.
    pub sites: Option<SiteReport>,
}

/// What can be restored from an archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Contents {
    /// The backups, the oldest first.
    pub backups: Vec<Manifest>,
    /// The first and the last time that can be restored, in milliseconds since 1970.
    pub span: Option<(u64, u64)>,
    /// The last gaps in the span: times between these cannot be restored.
    pub gaps: Vec<(u64, u64)>,
}

/// How far long work is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Progress {
    /// Bytes of snapshots so far.
    pub done_bytes: u64,
    /// About how many there are in all.
    pub total_bytes: u64,
}

/// Why something fails.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// One word for programs, such as `StoreRefuses`.
    pub reason: String,
    /// The object, the cause, and what to do.
    pub message: String,
}

/// The outcome of a drill.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Drill {
    /// When it began, in milliseconds since 1970.
    pub time_ms: u64,
    /// Why it failed; `None` if it passed.
    pub problem: Option<Problem>,
    /// When the last drill began that passed.
    pub passed_ms: Option<u64>,
    /// The number of keys that this one restored.
    pub keys: u64,
}

/// How far a restore is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RestoreReport {
    /// The moment that is restored, once it is found.
    pub origin: Option<Origin>,
    /// How much of the archive was read.
    pub progress: Progress,
    /// The number of keys that the masters can load, once all are ready.
    pub keys: Option<u64>,
    /// Why the last try failed. Another one follows.
    pub problem: Option<Problem>,
}
