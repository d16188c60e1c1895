//! The record of an election that a node ran in the operator's absence; see [`NodeReport::election`].

use kv_types::id::Epoch;
use serde::{Deserialize, Serialize};

use crate::control::{DataState, NodeReport};

/// A failover or switchover proposed by a node. All times are Unix times in milliseconds, by that node's
/// clock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Election {
    /// The new master's epoch.
    pub epoch: Epoch,
    /// Epoch of the config before the election.
    pub epoch_before: Epoch,
    /// Name of the old master.
    pub from: String,
    /// Name of the node that proposed the new master.
    pub by: String,
    /// Why the master was replaced.
    pub cause: Cause,
    /// When the old master was last known to be serving. If it never was, the start time of the proposing
    /// node.
    pub served_ms: u64,
    /// When the node noticed that the master must change.
    pub detected_ms: u64,
    /// When a quorum had promised the new epoch.
    pub promised_ms: u64,
    /// When the new master accepted the configuration. `None` if it has not confirmed.
    pub accepted_ms: Option<u64>,
    /// Whether the shard was bootstrapped again because no node had any data.
    pub anew: bool,
    /// The candidates for master.
    pub candidates: Vec<Candidate>,
}

/// Why a master is replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Cause {
    /// Whether the change was a planned switchover; `None` if unknown.
    pub planned: Option<bool>,
    /// Machine-readable reason, such as MasterExited.
    pub code: String,
    /// Human-readable reason.
    pub message: String,
}

/// A candidate for master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Candidate {
    /// The candidate's node name.
    pub name: String,
    /// The candidate's replication offset.
    pub offset: u64,
    /// The epoch of the last barrier in the node's data.
    pub write_epoch: Epoch,
    /// How trustworthy the node's data was.
    pub data: DataState,
    /// Whether the candidate had promised the election's epoch.
    pub promised: bool,
}

impl Candidate {
    /// Builds a candidate for the election of `epoch` from a node's report.
    #[must_use]
    pub fn of(report: &NodeReport, epoch: Epoch) -> Self {
        Self {
            name: report.name.clone(),
            offset: report.offset,
            write_epoch: report.write_epoch,
            data: report.data,
            promised: report.promised == epoch,
        }
    }
}
