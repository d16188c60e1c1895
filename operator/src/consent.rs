//! A user's consent that a shard which has lost its volumes starts empty: an annotation of the KvCluster for each shard.
//!
//! Its value is a digest of the empty nodes and of their epoch. So it cannot be given in advance, and fits no later loss.

use std::collections::BTreeSet;

use kv_core::control::digest;
use kv_core::id::{Epoch, NodeId};

use crate::crd::ShardStatus;

/// The beginning of the annotation's name. The index of the shard follows.
pub(crate) const PREFIX: &str = "kvcluster.io/start-empty-";

/// The reason of conditions and events while a shard waits for its volumes or for consent.
pub(crate) const VOLUMES_LOST: &str = "VolumesLost";

/// The problem that the status shows at each node of such a shard.
pub(crate) const NO_DATA: &str = "has none of its shard's data";

/// The name of the annotation for a shard.
pub(crate) fn annotation(shard: u16) -> String {
    format!("{PREFIX}{shard}")
}

/// The nodes of a shard that has lost its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EmptyNodes {
    /// The epoch of the config that they still have; 0 if they have none.
    pub epoch: Epoch,
    pub ids: BTreeSet<NodeId>,
}

impl EmptyNodes {
    /// The empty nodes that a status shows; `None` if the shard does not wait for consent.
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
