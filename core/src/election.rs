//! The record of an election that a node held because no operator did, see [`NodeReport::election`].

use serde::{Deserialize, Serialize};

use crate::control::{DataState, NodeReport};
use crate::id::Epoch;

/// A change of master that a node proposed. All times are by the clock of that node, in milliseconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Election {
    /// Epoch under which the new master leads.
    pub epoch: Epoch,
    /// Epoch of the config before the election.
    pub epoch_before: Epoch,
    /// Name of the old master.
    pub from: String,
    /// Name of the node that proposed the new master.
    pub by: String,
    /// Why the master was replaced.
    pub cause: Cause,
    /// When the old master last served, as far as is known; if it never did, when the proposing node started.
    pub served_ms: u64,
    /// When the node noticed that the master must change.
    pub detected_ms: u64,
    /// When enough nodes had promised.
    pub promised_ms: u64,
    /// When the new master had accepted the config; `None` if it has not said so.
    pub accepted_ms: Option<u64>,
    /// Whether the shard was founded again, because no node had any data.
    pub anew: bool,
    /// The nodes that could have led.
    pub candidates: Vec<Candidate>,
}

/// Why a master is replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Cause {
    /// Whether it was a switchover; `None` if that is not known.
    pub planned: Option<bool>,
    /// The reason in one word, such as MasterExited.
    pub code: String,
    /// The reason in a sentence.
    pub message: String,
}

/// A node that could have led.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Candidate {
    /// Its name.
    pub name: String,
    /// Bytes of the replication stream that it had.
    pub offset: u64,
    /// The epoch of the last barrier in its data.
    pub write_epoch: Epoch,
    /// How trustworthy its data was.
    pub data: DataState,
    /// Whether it had promised.
    pub promised: bool,
}

impl Candidate {
    /// The candidate that a node was in the election of this epoch, by its report.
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
