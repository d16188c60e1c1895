//! The record of a restore, in an annotation of the KvCluster. It outlives operators: so all shards get the same moment, and a restore
//! that is finished never happens again.

use kv_core::backup::orders::Origin;
use kv_core::key_groups::KeyGroups;
use serde::{Deserialize, Serialize};

use crate::crd::{KvCluster, Restore};

/// The name of the annotation.
pub(crate) const ANNOTATION: &str = "kvcluster.io/restore";

/// How far a restore is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// The nodes have data of their own. Nothing is restored.
    Refused,
    /// The moment is chosen. A correction of `spec.restore` begins anew.
    Loading,
    /// All masters have the data, and are about to take writes. `spec.restore` no longer chooses the data.
    Loaded,
    /// The cluster is on its own.
    Finished,
}

/// The value of the annotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The UID of the KvCluster. A manifest that was copied from another one has that one's record.
    pub uid: String,
    pub stage: Stage,
    /// `spec.restore` as it was when the record was written.
    pub restore: Restore,
    /// The moment; `None` if the restore was refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The number of shards among which the data is divided.
    pub shards: u16,
    /// The key groups by which it is divided.
    #[serde(default, skip_serializing_if = "KeyGroups::is_empty")]
    pub groups: KeyGroups,
}

impl Record {
    /// The record in a text; `None` if the text is none, or belongs to another KvCluster.
    pub(crate) fn read(text: &str, uid: &str) -> Option<Self> {
        serde_json::from_str::<Self>(text).ok().filter(|record| record.uid == uid)
    }

    /// The record of a KvCluster.
    pub(crate) fn of(cluster: &KvCluster) -> Option<Self> {
        let meta = &cluster.metadata;
        Self::read(meta.annotations.as_ref()?.get(ANNOTATION)?, meta.uid.as_deref().unwrap_or_default())
    }

    pub(crate) fn text(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// The restore that is under way, by `spec.restore` and the record.
pub(crate) fn under_way<'a>(asked: Option<&'a Restore>, record: Option<&'a Record>) -> Option<&'a Restore> {
    match record.map(|record| (record.stage, &record.restore)) {
        None => asked,
        Some((Stage::Loading, begun)) => asked.or(Some(begun)),
        Some((Stage::Loaded, begun)) => asked.filter(|asked| asked.id() == begun.id()).or(Some(begun)),
        Some((Stage::Refused | Stage::Finished, _)) => None,
    }
}
