//! The annotation that records which shard restarts have been checked for data loss, and how many lost data.
//! The annotation ensures that a loss is reported at least once, even if the operator is replaced or all of the
//! shard's nodes have lost their state.

use std::collections::BTreeMap;

use kv_plan::restarts::Checkpoint;
use serde::{Deserialize, Serialize};

use crate::Lost;
use crate::annotations::Annotations;

pub const ANNOTATION: &str = "kvcluster.io/restarts";

/// How much data a restart has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Extent {
    All,
    Partial,
    /// It cannot be determined whether the restart lost data.
    Unknown,
}

impl Extent {
    /// Returns the extent of the data loss, or `None` if no data was lost.
    pub fn of(lost: Lost) -> Option<Self> {
        match lost {
            Lost::None | Lost::NoneByQuorum => None,
            Lost::Discarded | Lost::AtLeast => Some(Self::Partial),
            Lost::Unknown => Some(Self::Unknown),
            Lost::All => Some(Self::All),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossCount {
    pub count: u64,
    /// When the latest loss was reported, in Unix seconds.
    pub last: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The cluster's UID. A record that was copied from another KvCluster is ignored.
    pub uid: String,
    pub checked: BTreeMap<u16, Checkpoint>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub losses: BTreeMap<Extent, LossCount>,
}

impl Record {
    /// Parses the restart record. Returns `None` if the annotation is missing or invalid.
    pub fn read(annotations: &Annotations) -> Option<Self> {
        serde_json::from_str(annotations.get(ANNOTATION)?).ok()
    }
}
