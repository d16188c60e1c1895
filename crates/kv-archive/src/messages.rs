//! The operator's request to `kv-backup`, and the reply.

use std::collections::BTreeMap;

use kv_protocol::backup::orders::{Problem, Progress};
use kv_protocol::sites::{PeerObservations, SiteReport};
use kv_types::id::ClusterUid;
use serde::{Deserialize, Serialize};

use crate::{
    Contents, Drill, Identity, MigrationOrder, MigrationReport, Owner, PartialOrder, PartialReport,
    RestoreOrder, RestoreReport,
};

/// The desired state, as sent by the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Orders {
    /// The archive to write. `None` if an earlier release sent the orders.
    pub archive: Option<ArchiveOrder>,
    /// Backups to create if they do not exist. A failed backup is retried for as long as it is listed.
    pub backups: Vec<String>,
    /// When the next backup is due. Ignored if a backup from this time or later exists.
    pub backup_due_ms: Option<u64>,
    /// When the next restore test is due. Ignored if a test has run since that time.
    pub drill_due_ms: Option<u64>,
    /// The restore that is under way.
    pub restore: Option<RestoreOrder>,
    /// What the cluster's archive should record about it. `None` while a restore may still change the data.
    pub identity: Option<Identity>,
    /// The restore into the running cluster that is under way.
    pub partial: Option<PartialOrder>,
    /// The migration from `spec.source`. `None` leaves the previous order in effect.
    pub migration: Option<MigrationOrder>,
    /// Set while a new cluster waits to learn whether the store has an earlier archive of this owner.
    pub lookup: Option<Owner>,
    /// How many bytes of scratch space the pod can use before it is evicted, if it has such a limit.
    pub scratch_limit: Option<u64>,
}

/// Assigns a KvCluster's archive to the `kv-backup` that reads its nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ArchiveOrder {
    /// The UID of the KvCluster, which names the archive. No copy of a KvCluster has the same UID.
    pub uid: ClusterUid,
    /// The UID that the nodes are configured with. It differs from `uid` if the nodes were adopted.
    pub nodes_uid: ClusterUid,
}

/// The result of looking for an earlier archive of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ArchiveLookup {
    Pending,
    /// Describes the archive, which has keys.
    Found(String),
    NotFound,
    /// The store cannot be read.
    Failed,
}

/// The status of `kv-backup`. Never contains values or passwords. Only problems can contain key names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// The UID in the archive's name. `None` until an archive is assigned, and in earlier releases, which use the
    /// nodes' UID.
    pub archive_uid: Option<ClusterUid>,
    /// The archive's contents, or `None` until the store has been read.
    pub archive: Option<Contents>,
    /// How many milliseconds of writes would be lost if the cluster were lost now. `None` if nothing can be
    /// restored yet.
    pub lag_ms: Option<u64>,
    /// Whether a shard's stream has a gap, so that no recovery point is recorded until its next snapshot.
    pub has_gap: bool,
    /// Name and progress of the running backup.
    pub running: Option<(String, Progress)>,
    /// Problems that keep the archive from being up to date, keyed by the failing component.
    pub problems: BTreeMap<String, Problem>,
    /// The last finished restore test.
    pub drill: Option<Drill>,
    /// The restore that is under way.
    pub restore: Option<RestoreReport>,
    /// A warning about an earlier archive with the cluster's name: the cluster has recently started without its
    /// data, or the archive predates an adoption and has expired.
    pub earlier_archive: Option<String>,
    /// The answer to [`Orders::lookup`]. `None` if this release cannot look for an archive.
    pub lookup: Option<ArchiveLookup>,
    /// The restore into the running cluster. `None` without `spec.backup`, or if this release cannot do that.
    pub partial: Option<PartialReport>,
    /// The migration. `None` if none was ordered, or if this release cannot migrate.
    pub migration: Option<MigrationReport>,
    /// Cross-site replication status. `None` if not configured, or until the local masters have replied.
    pub sites: Option<SiteReport>,
    /// Reported together with `sites`, except by earlier releases.
    pub peers: Option<PeerObservations>,
}
