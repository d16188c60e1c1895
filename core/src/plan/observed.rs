//! What one pass has seen of a cluster: the input of the planner.

use serde::{Deserialize, Serialize};

use crate::control::NodeReport;
use crate::id::{ClusterUid, Epoch, NodeId};
use crate::opinion::Trouble;
use crate::shard::NodeAddress;

/// A cluster as one pass has seen it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observed {
    /// The cluster's UID. Reports of nodes of other clusters are not trusted.
    pub uid: ClusterUid,
    /// The cluster's name; nodes are called `NAME-SHARD-ORDINAL`.
    pub name: String,
    /// The shards in order of their index. A shard of the spec that is missing here has neither workload nor nodes yet.
    pub shards: Vec<ShardObserved>,
}

/// A shard as one pass has seen it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardObserved {
    /// Index of the shard, from 0.
    pub index: u16,
    /// Number of nodes that the existing workload (StatefulSet) asks for; `None` if there is no workload.
    pub workload_nodes: Option<u16>,
    /// The existing nodes, in order of their ordinal.
    pub nodes: Vec<NodeObserved>,
    /// The last vote of the witness, which is the operator that observes; `None` if it never voted.
    pub witness: Option<Vote>,
    /// Name of the node that a user wants to lead; `None` if no user asked for one.
    pub wish: Option<String>,
    /// The epoch of the config whose missing nodes a user has given up. While the shard has this config, and too few nodes
    /// answer to elect a master without risk, the answering nodes go on without the others.
    pub forced: Option<Epoch>,
    /// For how long the witness must not vote against the present master, in milliseconds, as it granted a lease; `None` if
    /// the observer is no witness.
    pub bound_ms: Option<u64>,
    /// Whether all volumes of the shard were made for its present workload, and the workload is not brand-new. Then no node
    /// of the shard has a config or data, unless the witness has voted for a master.
    pub is_new: bool,
    /// Whether the provider has yet to act on the latest workload. Until then outdated nodes may seem to be current.
    pub is_settling: bool,
    /// The master that the witness granted the lease to; `None` if there may be several. When this master is known to have
    /// ended, the witness may vote at once.
    pub bound_to: Option<NodeId>,
}

/// A vote of the witness. It is stored before anybody can act on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Vote {
    /// The epoch that the vote is about.
    pub epoch: Epoch,
    /// The node that the witness wants to lead under this epoch.
    pub master: NodeId,
}

/// A node as one pass has seen it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeObserved {
    /// Its name, `NAME-SHARD-ORDINAL`.
    pub name: String,
    /// Its number within the shard, from 0.
    pub ordinal: u16,
    /// What its provider (Kubernetes, or the local process manager) says of the process.
    pub presence: Presence,
    /// The last report since its process was last seen to start, however old (see `silent_ms`); `None` if the process has
    /// not answered yet.
    pub report: Option<NodeReport>,
    /// Milliseconds since the node last answered, or since it was first seen if it never did.
    pub silent_ms: u64,
    /// Where it can be reached, if known.
    pub address: Option<NodeAddress>,
    /// Whether it was started from the present spec.
    pub template: Template,
    /// Its machine, and how reliable the node has been.
    pub site: Site,
}

/// The machine of a node, and how reliable the node has been, as far as that is known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Site {
    /// Name of the machine; `None` if it is not known, or if all nodes share one machine by design.
    pub machine: Option<String>,
    /// Zone of the machine; `None` if it is not known.
    pub zone: Option<String>,
    /// Whether the machine is being drained, so that the node will soon be evicted.
    pub draining: bool,
    /// Whether the machine is silent as well, or says that it is not ready.
    pub machine_silent: bool,
    /// Whether another container of the node's pod is not ready. Services then send no clients to the node.
    pub sidecar_down: bool,
    /// Whether the node was stopped on purpose, by anybody, and has not been ready since.
    pub renewed: bool,
    /// For how long the node has been a replica in sync with its parent, in milliseconds.
    pub steady_ms: u64,
    /// For how long the node has answered the observer without a break, in milliseconds.
    pub heard_ms: u64,
    /// Why the node did not answer the observer's last question; `None` if it did.
    pub trouble: Option<Trouble>,
}

/// Whether a node was started from the present spec of its workload: image, resources and the like.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Template {
    /// The node was started from the present spec.
    Current,
    /// The node was started from an older spec.
    Outdated,
    /// The node was started from an older spec, and its provider says that it never became ready, or ends again and again.
    Stuck,
}

/// What a provider says of the process of a node, without asking the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presence {
    /// The process is not known to run yet: the pod is pending, the volume is not bound, the image is missing.
    Starting,
    /// The process runs.
    Running,
    /// The node is being deleted (deletionTimestamp is set). Its process still runs, and stops soon.
    Leaving,
    /// The process has ended, and no other one was started in its place yet.
    Exited,
}
