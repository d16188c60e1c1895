//! What the planner decides: workloads, and for each shard the next step.

use serde::{Deserialize, Serialize};

use crate::control::Consent;
use crate::id::{Epoch, NodeId};
use crate::plan::observed::Template;
use crate::plan::reason::Reason;
use crate::rebalance::Move;
use crate::shard::{ClusterMap, ShardConfig};
use crate::slot::SlotSet;
use crate::spec::ClusterSpec;

/// The wanted workloads, and the next steps towards the wanted cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The wanted workloads in order of their shard. The workload of a shard that is not in the list is to be deleted.
    pub workloads: Vec<Workload>,
    /// The next step and the condition of each shard, in order of the index.
    pub shards: Vec<ShardPlan>,
    /// The slots that are still to move to other shards; empty until every slot is known to belong to a shard.
    pub moves: Vec<Move>,
    /// The parts of `moves` that are being moved now, or begin to be.
    pub under_way: Vec<Move>,
    /// Why no further moves begin; `None` if they may.
    pub hindrance: Option<Reason>,
    /// The map of the cluster that every node should have. It is sent to the nodes in `map_targets`.
    pub map: ClusterMap,
    /// The digest that a node with this map reports.
    pub map_digest: String,
    /// The answering nodes that have another map.
    pub map_targets: Vec<NodeId>,
}

/// A wanted workload: one StatefulSet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// Index of the shard.
    pub shard: u16,
    /// Number of its nodes.
    pub nodes: u16,
}

/// The plan for one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardPlan {
    /// Index of the shard.
    pub index: u16,
    /// The next step.
    pub step: Step,
    /// The newest config that any node accepted; `None` before the shard is founded.
    pub config: Option<ShardConfig>,
    /// Whether clients can write to the shard now.
    pub serving: bool,
    /// Whether the serving master acknowledges writes as specified.
    pub durable: bool,
    /// Whether the master follows a source, so that clients can only read.
    pub follows: bool,
    /// Number of nodes that do what the config says: the serving master, and replicas that receive the stream.
    pub ready_nodes: u16,
    /// Whether the step needs the vote of the witness. The vote must be stored before anybody acts on the step.
    pub needs_vote: bool,
    /// How a user's wish for a certain master has ended; `None` if there is no wish, or it is still open.
    pub wish: Option<WishEnd>,
    /// Number of wanted nodes that are not ready for a good reason: they start for the first time, or were stopped on
    /// purpose.
    pub new_nodes: u16,
}

impl ShardPlan {
    /// Whether the master takes writes, as far as is known. A serving master refuses them if it reaches too few nodes.
    #[must_use]
    pub fn takes_writes(&self) -> bool {
        self.serving && !matches!(&self.step, Step::Wait(Reason::MasterIsolated { .. }))
    }

    /// Whether something is wrong: the shard takes no writes though it follows no source, or a node is not ready without a
    /// good reason.
    #[must_use]
    pub fn lacks(&self, spec: &ClusterSpec) -> bool {
        let works = self.takes_writes() || self.follows;
        !works || self.ready_nodes + self.new_nodes < spec.nodes_per_shard()
    }

    /// Whether the reason of the step is a warning.
    #[must_use]
    pub fn is_alarming(&self) -> bool {
        match &self.step {
            Step::Nothing => false,
            Step::Wait(reason) | Step::Do(_, reason) => reason.is_warning(),
        }
    }
}

/// How a user's wish for a certain master has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WishEnd {
    /// The wanted node leads.
    Fulfilled,
    /// The shard has no such node.
    NoMember,
}

/// The next step of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The shard is as specified.
    Nothing,
    /// The shard lacks something that only time or a user can bring.
    Wait(Reason),
    /// One action, and why it is taken.
    Do(Action, Reason),
}

impl Step {
    /// Whether there is nothing to do now, and no client waits.
    pub(super) fn is_idle(&self) -> bool {
        match self {
            Self::Nothing => true,
            Self::Wait(reason) => !reason.is_pressing(),
            Self::Do(..) => false,
        }
    }
}

/// One action on the nodes of a shard. Each message to a node carries an epoch, and a node that knows a newer one refuses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Ask `nodes` to promise `epoch`. The next pass sees the promises in the nodes' reports.
    Prepare {
        /// The new epoch.
        epoch: Epoch,
        /// The nodes to ask.
        nodes: Vec<NodeId>,
        /// Which of them may promise.
        consent: Consent,
    },
    /// Send `config` to `first` and, when that node has accepted it, to the others.
    Accept {
        /// The config.
        config: Box<ShardConfig>,
        /// The node that must accept before any other hears of the config: the (new) master or, if the master has the config
        /// already, one of the nodes that lack it.
        first: NodeId,
        /// The nodes that are told afterwards, in any order. If one is missed, a later pass tells it.
        then: Vec<NodeId>,
    },
    /// Ask the master to hold its clients' writes, so that `target` can catch up and take over.
    Pause {
        /// The master.
        master: NodeId,
        /// Its successor.
        target: NodeId,
        /// The master's present epoch.
        epoch: Epoch,
        /// After this many milliseconds the master takes writes again by itself.
        milliseconds: u64,
    },
    /// Ask the master, which follows a source, to take in the rest of the source's data for the cut-over.
    CutOver {
        /// The master.
        master: NodeId,
        /// Its present epoch.
        epoch: Epoch,
    },
    /// Ask a master to import slots from the master of another shard.
    Import {
        /// The master that gets the slots.
        master: NodeId,
        /// Its present epoch.
        epoch: Epoch,
        /// Index of the shard that has the slots.
        from: u16,
        /// The slots. If there are none, the master gives up its present import.
        slots: SlotSet,
    },
    /// Ask a master to hold writes to slots that it exports, so that the last changes reach the importing master.
    Hold {
        /// The master.
        master: NodeId,
        /// Its present epoch.
        epoch: Epoch,
        /// Index of the shard that gets the slots.
        to: u16,
        /// The slots.
        slots: SlotSet,
        /// After this many milliseconds the master takes writes again by itself.
        milliseconds: u64,
    },
    /// Ask the provider to start a node again from the present spec. The node keeps its volume.
    Replace {
        /// Name of the node.
        node: String,
        /// The template that the node was seen to have. If the node has another one by now, it is left alone.
        template: Template,
    },
}
