//! A user's confirmation ("consent") that a shard that has lost its volumes may start empty. It is stored in
//! a per-shard annotation on the KvCluster.
//!
//! The value is a digest of the empty nodes' IDs and their epoch, so it cannot be set in advance or reused
//! for a later loss.

use std::collections::BTreeSet;

use kv_types::digest::digest;
use kv_types::id::{Epoch, NodeId};

use crate::ShardStatus;

/// Prefix of the annotation name, followed by the shard index.
pub const PREFIX: &str = "kvcluster.io/start-empty-";

/// The annotation that lets a new cluster start empty although its backup store has an earlier archive. The value is
/// the KvCluster's UID, or [`ALWAYS`].
pub const CLUSTER: &str = "kvcluster.io/start-empty";

/// The value of [`CLUSTER`] for a manifest that is meant to start empty every time it is created.
pub const ALWAYS: &str = "always";

/// Reason used in conditions and events while a new cluster waits for a restore or for confirmation.
pub const ARCHIVE_HAS_DATA: &str = "ArchiveHasData";

/// Reason used in conditions and events while a shard waits for its volumes or for confirmation.
pub const VOLUMES_LOST: &str = "VolumesLost";

/// The problem that the status reports for each node of a shard that has lost its volumes.
pub const NO_DATA: &str = "has none of its shard's data";

/// The name of the annotation for a shard.
pub fn annotation(shard: u16) -> String {
    format!("{PREFIX}{shard}")
}

/// The nodes of a shard that has lost its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmptyNodes {
    /// Epoch of the shard configuration that the nodes still have, or 0 if they have none.
    pub epoch: Epoch,
    pub ids: BTreeSet<NodeId>,
}

impl EmptyNodes {
    /// Reads the empty nodes from a shard's status. Returns `None` if the shard is not waiting for
    /// confirmation.
    pub fn of(shard: &ShardStatus) -> Option<Self> {
        let empty = shard.nodes.iter().filter(|node| node.problem.as_deref() == Some(NO_DATA));
        let ids: BTreeSet<NodeId> = empty.filter_map(|node| node.id.as_ref()?.parse().ok()).collect();
        (!ids.is_empty()).then_some(Self { epoch: Epoch(shard.epoch), ids })
    }

    /// The value of the annotation that lets these nodes start.
    pub fn consent(&self) -> String {
        let ids: String = self.ids.iter().map(ToString::to_string).collect();
        digest(format!("{} {ids}", self.epoch).as_bytes())
    }
}
