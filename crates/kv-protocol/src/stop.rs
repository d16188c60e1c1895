//! The stop record, which keeps a shard from electing a stale replica after its master was shut down.
//!
//! A master that is shutting down and cannot complete a switchover stops accepting writes, and publishes how
//! much data it has. The other nodes and the operator store this record and pass it on, so that it outlives
//! the master's process and reaches replicas that are partitioned from the master.
//!
//! The record is only ever compared with a node's replication position. It has no effect once the replicas
//! have caught up, so an outdated record is harmless.
//!
//! This module is shared by the crates of this workspace, and is not part of the public API.

use kv_types::id::{Epoch, NodeId};
use serde::{Deserialize, Serialize};

use crate::control::NodeReport;

/// The data of a master that has stopped accepting writes because it is shutting down. Later records compare
/// as greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StopRecord {
    /// The epoch of the last barrier in the master's data.
    pub epoch: Epoch,
    /// The replication offset just after the last write.
    pub offset: u64,
    pub master: NodeId,
    /// Whether the master will still have this data after a restart.
    pub is_persistent: bool,
}

impl StopRecord {
    /// Whether the reporting node has all of the master's writes, or belongs to a later history.
    #[must_use]
    pub fn is_reached_by(&self, report: &NodeReport) -> bool {
        (report.write_epoch, report.offset) >= (self.epoch, self.offset)
    }
}
