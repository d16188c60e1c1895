//! The parts of the protocol between the operator and `kv-backup` that nodes and sites also use. The crate
//! `kv-archive` has the rest.

use kv_types::source::Source;
use serde::{Deserialize, Serialize};

#[allow(deprecated)]
pub use crate::compat::{
    BackupSettings, Contents, Drill, Orders, Origin, Report, RestoreOrder, RestoreReport, RestoreSettings,
    Settings, StoreSettings,
};

/// Secret name prefix that marks a source as a restore. Real Secret names cannot contain a colon.
pub const RESTORE_SECRET: &str = "restore:";

/// Whether `source` is a restore served by `kv-backup`.
#[must_use]
pub fn is_restore(source: &Source) -> bool {
    source.secret.as_ref().is_some_and(|name| name.starts_with(RESTORE_SECRET))
}

/// Secret name prefix that marks a source as an import of RDB files.
#[doc(hidden)]
pub const RDB_IMPORT_SECRET: &str = "restore:rdb:";

/// Whether `source` serves the contents of `spec.restore.rdbFiles`.
#[doc(hidden)]
#[must_use]
pub fn is_rdb_import(source: &Source) -> bool {
    source.secret.as_ref().is_some_and(|name| name.starts_with(RDB_IMPORT_SECRET))
}

/// Secret name prefix that marks a source as the restore of one shard of a running cluster.
#[doc(hidden)]
pub const SHARD_RESTORE_SECRET: &str = "restore:shard:";

/// Whether `source` restores one shard, which is cut over regardless of the other shards.
#[doc(hidden)]
#[must_use]
pub fn is_shard_restore(source: &Source) -> bool {
    source.secret.as_ref().is_some_and(|name| name.starts_with(SHARD_RESTORE_SECRET))
}

/// Secret name that marks a source as a migration that `kv-backup` routes.
#[doc(hidden)]
pub const MIGRATION_SECRET: &str = "migration:";

/// Whether `source` is a migration that `kv-backup` routes.
#[doc(hidden)]
#[must_use]
pub fn is_migration(source: &Source) -> bool {
    source.secret.as_deref() == Some(MIGRATION_SECRET)
}

/// Starts the replication ID of a routed migration until its initial copy is complete. Replicas inherit the ID, and
/// files contain it, so every node knows that keys are still missing.
#[doc(hidden)]
pub const INCOMPLETE_REPLID: &str = "ffffffff00000000";

/// The user name with which a shard's nodes authenticate to the restore source.
#[must_use]
pub fn restore_user(shard: u16) -> String {
    format!("shard-{shard}")
}

/// Whether `name` is a valid backup name. Kubernetes object names are valid.
#[must_use]
pub fn is_name(name: &str) -> bool {
    let is_inner = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    name.len() <= 253 && name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.bytes().all(is_inner)
}

/// Progress of a backup or restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Progress {
    /// Snapshot bytes processed so far.
    pub done_bytes: u64,
    /// Estimated total bytes.
    pub total_bytes: u64,
}

/// Describes a failure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Machine-readable reason, such as `StoreRefuses`.
    pub reason: String,
    /// What failed, why, and what to do about it.
    pub message: String,
}
