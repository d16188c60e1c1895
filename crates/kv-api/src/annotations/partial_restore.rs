//! The persistent state of a partial restore, which restores keys or one shard into a running cluster.
//!
//! The state consists of two annotations on the KvCluster, each with a single writer. The command line writes the
//! [`Request`], and the operator answers in the [`Status`]. The operator removes the request once `kv-backup` has
//! cleaned up after it. Both names start with [`crate::annotations::restore::ANNOTATION`], so providers pass them to the engine.

use kv_archive::{PartialPreview, PartialScope, PartialTime};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::annotations::Annotations;

pub const REQUEST: &str = "kvcluster.io/restore-request";
pub const STATUS: &str = "kvcluster.io/restore-status";

/// What a user wants to restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Subject {
    /// The keys that match a pattern, in one shard or in all.
    Keys { pattern: String, shard: Option<u16>, replace: bool },
    /// A shard that has no data.
    Shard(u16),
    /// Nothing, so that a shard whose restore was cancelled starts empty.
    EmptyShard(u16),
}

impl Subject {
    pub const fn shard(&self) -> Option<u16> {
        match self {
            Self::Keys { shard, .. } => *shard,
            Self::Shard(shard) | Self::EmptyShard(shard) => Some(*shard),
        }
    }
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Keys { pattern, shard: None, .. } => write!(f, "the keys matching {pattern:?}"),
            Self::Keys { pattern, shard: Some(shard), .. } => {
                write!(f, "the keys matching {pattern:?} in shard {shard}")
            }
            Self::Shard(shard) => write!(f, "shard {shard}"),
            Self::EmptyShard(shard) => write!(f, "shard {shard} without keys"),
        }
    }
}

/// How far the user wants the restore to go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    Preview,
    Confirm,
    Cancel,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Request {
    /// The KvCluster's UID. Detects a request that was copied from another KvCluster along with its manifest.
    pub uid: String,
    pub id: String,
    pub subject: Subject,
    pub time: PartialTime,
    pub action: Action,
    /// The time of the recovery point that the user has confirmed, in case the status is lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// Waiting for the shard's nodes or for `kv-backup`.
    #[default]
    Pending,
    Previewing,
    /// Waiting for confirmation.
    Previewed,
    Restoring,
    /// The shard's nodes have loaded the data, and the shard may be cut over.
    Loaded,
    Finished,
    Failed,
    Cancelled,
}

impl Phase {
    pub fn is_over(self) -> bool {
        self >= Self::Finished
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// The ID of the request.
    pub id: String,
    pub phase: Phase,
    /// The progress or the result.
    pub message: String,
    /// Why the restore is being retried.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The selected data, which is fixed before the preview.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scope: Option<PartialScope>,
    /// Contains the recovery point, which is fixed from then on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preview: Option<PartialPreview>,
}

fn read<T: DeserializeOwned>(annotations: &Annotations, name: &str) -> Option<T> {
    serde_json::from_str(annotations.get(name)?).ok()
}

impl Request {
    pub fn read(annotations: &Annotations) -> Option<Self> {
        read(annotations, REQUEST)
    }

    pub fn text(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// The operator's answer to this request, if there is one yet.
    pub fn status(&self, annotations: &Annotations) -> Option<Status> {
        read::<Status>(annotations, STATUS).filter(|status| status.id == self.id)
    }

    /// The request that has been confirmed or is being cancelled, unless it is over.
    pub fn under_way(annotations: &Annotations) -> Option<Self> {
        let is_over = |request: &Self| request.status(annotations).is_some_and(|it| it.phase.is_over());
        Self::read(annotations).filter(|request| request.action != Action::Preview && !is_over(request))
    }
}

impl Status {
    pub fn text(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// The shard that replicates from `kv-backup`, if any.
    pub fn loading_shard(&self) -> Option<u16> {
        self.scope.as_ref()?.method.loading_shard()
    }
}
