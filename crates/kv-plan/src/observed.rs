//! The planner's input: the cluster state observed in one reconciliation pass.

use kv_protocol::control::NodeReport;
use kv_protocol::opinion::Trouble;
use kv_protocol::shard::NodeAddress;
use kv_types::id::{ClusterUid, Epoch, NodeId};
use serde::{Deserialize, Serialize};

/// The observed state of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observed {
    /// The cluster's UID. Reports of nodes of other clusters are not trusted.
    pub uid: ClusterUid,
    /// The cluster's name; nodes are called `NAME-SHARD-ORDINAL`.
    pub name: String,
    /// The shards, ordered by index. A shard that is in the spec but not here has no workload or nodes yet.
    pub shards: Vec<ShardObserved>,
}

/// The observed state of a shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardObserved {
    /// Index of the shard, from 0.
    pub index: u16,
    /// Number of nodes that the existing workload (StatefulSet) asks for; `None` if there is no workload.
    pub workload_nodes: Option<u16>,
    /// The existing nodes, in order of their ordinal.
    pub nodes: Vec<NodeObserved>,
    /// The last vote of the witness (the observing operator), if it has ever voted.
    pub witness: Option<Vote>,
    /// The node that a user has requested as master, if any.
    pub wish: Option<String>,
    /// The epoch for which a user has authorized a forced failover. If the shard is at this epoch and too few
    /// nodes respond for a safe election, the responsive nodes continue without the others.
    pub forced: Option<Epoch>,
    /// Milliseconds left on the lease granted by the witness, during which it must not vote against the
    /// current master. `None` if the observer is not a witness.
    pub bound_ms: Option<u64>,
    /// Whether all of the shard's volumes were created for its current workload, and the workload is not
    /// brand-new. If so, no node has a configuration or data unless the witness has voted for a master.
    pub is_new: bool,
    /// Whether the provider has yet to act on the latest workload. Until then outdated nodes may seem to be current.
    pub is_settling: bool,
    /// The master that holds the witness's lease, or `None` if there may be several. Once this master is
    /// known to have stopped, the witness may vote immediately.
    pub bound_to: Option<NodeId>,
}

/// A witness vote. It is persisted before anything acts on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Vote {
    /// The epoch of the vote.
    pub epoch: Epoch,
    /// The node that the witness voted for.
    pub master: NodeId,
}

/// The observed state of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeObserved {
    /// The node's name, `NAME-SHARD-ORDINAL`.
    pub name: String,
    /// The node's index within the shard, starting at 0.
    pub ordinal: u16,
    /// The process state according to the provider (Kubernetes or the local process manager).
    pub presence: Presence,
    /// The latest report from the current process, however old (see `silent_ms`). `None` if the process has
    /// not responded yet.
    pub report: Option<NodeReport>,
    /// Milliseconds since the node last responded or, if it has never responded, since it was first observed.
    pub silent_ms: u64,
    /// The node's network address, if known.
    pub address: Option<NodeAddress>,
    /// Whether the node was started from the current spec.
    pub template: Template,
    /// The node's placement and recent health.
    pub site: Site,
}

/// A node's placement and recent health, as far as they are known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Site {
    /// The host (Kubernetes node). `None` if unknown, or if all nodes share one host by design.
    pub machine: Option<String>,
    /// The host's zone, if known.
    pub zone: Option<String>,
    /// Whether the host is being drained, so that the node will soon be evicted.
    pub draining: bool,
    /// Whether the host is unresponsive or not ready.
    pub machine_silent: bool,
    /// Whether another container in the node's pod is not ready, in which case Services do not route to the
    /// node.
    pub sidecar_down: bool,
    /// Whether the node was stopped deliberately and has not been ready since.
    pub renewed: bool,
    /// How long the node has been an in-sync replica, in milliseconds.
    pub steady_ms: u64,
    /// How long the node has been continuously responding to the observer, in milliseconds.
    pub heard_ms: u64,
    /// Why the observer's last probe failed. `None` if it succeeded.
    pub trouble: Option<Trouble>,
}

/// Whether a node was started from its workload's current spec (image, resources and so on).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Template {
    /// The node was started from the current spec.
    Current,
    /// The node was started from an older spec.
    Outdated,
    /// The node was started from an older spec, and its provider reports that it never became ready or is
    /// crash-looping.
    Stuck,
}

/// The state of a node's process according to the provider, without contacting the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presence {
    /// The process is not known to be running yet, for example because of a pending pod, an unbound volume or
    /// a missing image.
    Starting,
    /// The process is running.
    Running,
    /// The node is being deleted (deletionTimestamp is set). Its process is still running but will stop soon.
    Leaving,
    /// The process has exited and has not been restarted yet.
    Exited,
}
