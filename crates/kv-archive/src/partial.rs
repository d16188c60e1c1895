//! The messages of a partial restore, which restores keys or one shard into a running cluster.

pub use kv_protocol::backup::keys::Counts;
use kv_types::key_groups::KeyGroups;
use kv_types::slot::SlotSet;
use serde::{Deserialize, Serialize};

use crate::Origin;

/// The operator's instructions for a partial restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PartialOrder {
    /// Identifies the restore. Orders with the same ID select the same data.
    pub id: String,
    /// What to do now.
    pub step: PartialStep,
    /// The data to restore.
    pub scope: PartialScope,
    /// How to choose the recovery point.
    pub time: PartialTime,
    /// The recovery point from the preview, which takes precedence over `time`.
    pub origin: Option<Origin>,
    /// The password with which a shard's nodes load their data.
    pub password: String,
}

/// A step of a partial restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartialStep {
    /// Read and verify the data, and change nothing.
    #[default]
    Preview,
    /// Write the keys, or offer the shard's data to its master.
    Restore,
    /// Stop writing, and delete the progress markers. The restore cannot be resumed afterwards.
    Stop,
}

/// The recovery target of a partial restore. Times are Unix times in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PartialTime {
    /// The latest recovery point.
    #[default]
    Latest,
    /// The recovery point of this time, which must not be in a gap.
    At(u64),
    /// The last recovery point before this shard, which is empty now, lost its data.
    BeforeLoss(u16),
}

/// Which data is restored, and how.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PartialScope {
    /// Keys in other slots are not restored.
    pub slots: SlotSet,
    /// The cluster's current key groups, which map keys to `slots`.
    pub groups: KeyGroups,
    /// A pattern that the keys must match.
    pub pattern: Option<String>,
    /// How the data reaches the nodes.
    pub method: PartialMethod,
}

/// How restored data reaches the nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PartialMethod {
    /// Keys that do not exist are written to serving masters.
    #[default]
    Insert,
    /// All keys are written to serving masters.
    Replace,
    /// The master of a shard without data replicates from `kv-backup`.
    Load {
        /// The index of the shard.
        shard: u16,
        /// How many bytes the shard can store, or 0 if there is no limit.
        capacity: u64,
    },
    /// Like `Load`, but with no keys. This lets a shard start empty after its restore was cancelled.
    LoadNothing {
        /// The index of the shard.
        shard: u16,
    },
}

impl PartialMethod {
    /// The shard that replicates from `kv-backup`, if any.
    #[must_use]
    pub const fn loading_shard(self) -> Option<u16> {
        match self {
            Self::Insert | Self::Replace => None,
            Self::Load { shard, .. } | Self::LoadNothing { shard } => Some(shard),
        }
    }
}

/// What a partial restore would do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PartialPreview {
    /// The recovery point.
    pub origin: Origin,
    /// The number of selected keys at the recovery point.
    pub keys: u64,
    /// Their estimated size in memory.
    pub bytes: u64,
    /// How many of the keys have expired since.
    pub expired: u64,
    /// How many of the other keys exist now.
    pub existing: u64,
    /// What the user should know before confirming.
    pub warnings: Vec<String>,
}

/// The status of a partial restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PartialReport {
    /// The ID of the order that this report is about. Empty if there is no order.
    pub id: String,
    /// The step that this report is about.
    pub step: PartialStep,
    /// What the step is doing.
    pub activity: PartialActivity,
    /// Why the step is being retried.
    pub problem: Option<String>,
}

/// The state of a [`PartialStep`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PartialActivity {
    /// This percentage of the archive has been read.
    Reading(u64),
    /// This percentage of the keys has been written.
    Writing(u64),
    /// The preview is complete.
    Previewed(PartialPreview),
    /// The shard's master can load its data.
    Offered,
    /// All keys have been handled.
    Written(Counts),
    /// Nothing more will be written. Contains what was done until then, if all masters have replied.
    Stopped(Option<Counts>),
    /// The step has failed for this reason, and is not retried.
    Failed(String),
}

impl Default for PartialActivity {
    fn default() -> Self {
        Self::Reading(0)
    }
}
