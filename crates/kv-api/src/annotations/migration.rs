//! The persistent record of a migration, stored in an annotation on the KvCluster. The user requests the cutover by
//! removing `spec.source`, so the record keeps a copy of it.

use std::collections::BTreeSet;

use kv_archive::{Address, WriteCounters};
use kv_protocol::continuity::CopyOrigin;
use kv_types::key_groups::KeyGroups;
use serde::{Deserialize, Serialize};

use crate::{KvCluster, Source};

/// The name of the annotation.
pub const ANNOTATION: &str = "kvcluster.io/migration";

/// The annotation with which the user releases the source. Its value is the KvCluster's UID.
pub const RELEASE: &str = "kvcluster.io/migration-release";

/// The annotation with the user's [`Decision`](kv_protocol::continuity::Decision) about an [`Outage::id`].
pub const DECISION: &str = "kvcluster.io/migration-decision";

/// A period in which the cluster has a copy of the data, but some shards cannot follow the source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outage {
    /// Unique to this outage, so that a decision cannot be made in advance or reused.
    pub id: String,
    /// The [IDs](kv_protocol::continuity::copy_id) of the copies in those shards.
    pub copies: BTreeSet<String>,
    /// The copies whose source has returned with other data.
    pub replaced: BTreeSet<String>,
    /// Those of the shards that have no complete copy.
    pub incomplete: BTreeSet<u16>,
}

/// The progress of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    Copying,
    /// The masters may cut over. A routed migration can no longer be cancelled.
    Committed,
    /// All shards have cut over, and the source is still being fenced or watched.
    Fenced,
    Released,
}

/// The value of the annotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// The KvCluster's UID. Detects a record that was copied from another KvCluster along with its manifest.
    pub uid: String,
    pub stage: Stage,
    /// The last value of `spec.source`.
    pub source: Source,
    /// Whether the data passes through `kv-backup`. Otherwise, the masters replicate from the source directly.
    pub is_routed: bool,
    /// Whether a migrator has ever reported. Direct replication also works with node images that have none.
    #[serde(default)]
    pub has_migrator: bool,
    /// The number of shards among which the data is divided.
    pub shards: u16,
    /// The key groups used to divide the data.
    #[serde(default, skip_serializing_if = "KeyGroups::is_empty")]
    pub groups: KeyGroups,
    /// The source's statistics at the cutover.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub counters: Vec<WriteCounters>,
    /// A server that has accepted writes since the cutover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written: Option<Address>,
    /// Why the source was released without a request, or what remains to be done by hand.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The servers that the data was last copied from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub origins: Vec<CopyOrigin>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage: Option<Outage>,
    /// The copies that are being cut over without their source.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub abandoned: BTreeSet<String>,
}

impl Record {
    /// Parses a record. Returns `None` if it is invalid or belongs to another KvCluster.
    pub fn read(text: &str, uid: &str) -> Option<Self> {
        serde_json::from_str::<Self>(text).ok().filter(|record| record.uid == uid)
    }

    pub fn of(cluster: &KvCluster) -> Option<Self> {
        let meta = &cluster.metadata;
        Self::read(meta.annotations.as_ref()?.get(ANNOTATION)?, meta.uid.as_deref().unwrap_or_default())
    }

    pub fn text(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}
