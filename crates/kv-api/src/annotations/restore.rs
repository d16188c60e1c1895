//! The persistent record of a restore, stored in an annotation on the KvCluster. It survives operator
//! restarts, so that all shards use the same recovery point and a finished restore never runs again.

use kv_archive::{KeyCounts, Origin};
use kv_types::key_groups::KeyGroups;
use serde::{Deserialize, Serialize};

use crate::{KvCluster, Restore};

/// The name of the annotation.
pub const ANNOTATION: &str = "kvcluster.io/restore";

/// The progress of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// The nodes already contain data, or will get it from another site, so nothing is restored.
    Refused,
    /// The recovery point has been chosen. Changing `spec.restore` restarts the restore.
    Loading,
    /// All masters have the data and are about to accept writes. Changes to `spec.restore` no longer affect
    /// the data.
    Loaded,
    /// The cluster no longer depends on the backup.
    Finished,
}

/// The value of the annotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The KvCluster's UID. Detects a record that was copied from another KvCluster along with its manifest.
    pub uid: String,
    pub stage: Stage,
    /// `spec.restore` as it was when the record was written.
    pub restore: Restore,
    /// The recovery point, or `None` if the restore was rejected or there was no archive. In
    /// [`Stage::Loading`], `None` means that RDB files have changed and must be looked up again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The number of shards among which the data is divided.
    pub shards: u16,
    /// The key groups used to divide the data.
    #[serde(default, skip_serializing_if = "KeyGroups::is_empty")]
    pub groups: KeyGroups,
    /// Whether the cutover waits for the cluster's own first backup, so that no write is acknowledged before it can
    /// be archived. Only set in [`Stage::Loaded`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_backup: bool,
    /// What became of the archived keys, once they are loaded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counts: Option<KeyCounts>,
    /// What the user should know about the restored data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Record {
    /// Parses a record. Returns `None` if it is invalid or belongs to another KvCluster.
    pub fn read(text: &str, uid: &str) -> Option<Self> {
        serde_json::from_str::<Self>(text).ok().filter(|record| record.uid == uid)
    }

    /// Reads the restore record from a KvCluster.
    pub fn of(cluster: &KvCluster) -> Option<Self> {
        let meta = &cluster.metadata;
        Self::read(meta.annotations.as_ref()?.get(ANNOTATION)?, meta.uid.as_deref().unwrap_or_default())
    }

    pub fn text(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// The restore in progress, according to `spec.restore` and the record.
pub fn under_way<'a>(requested: Option<&'a Restore>, record: Option<&'a Record>) -> Option<&'a Restore> {
    match record.map(|record| (record.stage, &record.restore)) {
        None => requested,
        Some((Stage::Loading, begun)) => requested.or(Some(begun)),
        Some((Stage::Loaded, begun)) => {
            requested.filter(|requested| requested.id() == begun.id()).or(Some(begun))
        }
        Some((Stage::Refused | Stage::Finished, _)) => None,
    }
}
