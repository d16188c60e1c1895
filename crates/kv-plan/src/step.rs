//! The planner's output: the desired workloads and each shard's next step.

use kv_protocol::control::Consent;
use kv_protocol::shard::{ClusterMap, ShardConfig};
use kv_types::id::{Epoch, NodeId};
use kv_types::rebalance::Move;
use kv_types::slot::SlotSet;
use serde::{Deserialize, Serialize};

use crate::observed::Template;
use crate::reason::Reason;
use crate::spec::PlannerSpec;

/// The desired workloads, and the next steps towards the desired state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The desired workloads, ordered by shard. Workloads of unlisted shards should be deleted.
    pub workloads: Vec<Workload>,
    /// The next step and the condition of each shard, in order of the index.
    pub shards: Vec<ShardPlan>,
    /// All outstanding slot migrations. Empty until every slot's owner is known.
    pub moves: Vec<Move>,
    /// The batches from `moves` that are running or about to start.
    pub under_way: Vec<Move>,
    /// Why no new migrations may start, or `None` if they may.
    pub hindrance: Option<Reason>,
    /// The map of the cluster that every node should have. It is sent to the nodes in `map_targets`.
    pub map: ClusterMap,
    /// The digest that a node with this map reports.
    pub map_digest: String,
    /// The responsive nodes whose map differs.
    pub map_targets: Vec<NodeId>,
}

/// A desired workload (one StatefulSet).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// Index of the shard.
    pub shard: u16,
    /// The desired number of nodes.
    pub nodes: u16,
}

/// The plan for one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardPlan {
    /// Index of the shard.
    pub index: u16,
    /// The next step.
    pub step: Step,
    /// The newest configuration accepted by any node. `None` until the shard is bootstrapped.
    pub config: Option<ShardConfig>,
    /// Whether clients can write to the shard now.
    pub serving: bool,
    /// Whether the serving master acknowledges writes as specified.
    pub durable: bool,
    /// Whether the master replicates from an external source, which makes the shard read-only.
    pub follows: bool,
    /// Number of ready nodes: the serving master and the replicas that are streaming.
    pub ready_nodes: u16,
    /// Whether the step needs the witness's vote, which must be persisted before the step is executed.
    pub needs_vote: bool,
    /// The outcome of a user's request for a specific master. `None` if there is no request or it is still
    /// pending.
    pub wish: Option<WishEnd>,
    /// Number of nodes that are not expected to be ready yet, because they are new or were stopped
    /// deliberately.
    pub new_nodes: u16,
}

impl ShardPlan {
    /// Whether the master is believed to accept writes. A serving master rejects them if it can reach too few
    /// nodes.
    #[must_use]
    pub fn takes_writes(&self) -> bool {
        self.serving && !matches!(&self.step, Step::Wait(Reason::MasterIsolated { .. }))
    }

    /// Whether the shard is unhealthy: it neither accepts writes nor replicates from a source, or a node is
    /// unexpectedly not ready.
    #[must_use]
    #[doc(hidden)]
    pub fn is_degraded(&self, spec: &PlannerSpec) -> bool {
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

/// The outcome of a user's request for a specific master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WishEnd {
    /// The requested node is now the master.
    Fulfilled,
    /// The shard has no such node.
    NoMember,
}

/// The next step of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The shard is as specified.
    Nothing,
    /// The shard is waiting for something outside the planner's control, possibly user action.
    Wait(Reason),
    /// One action, and why it is taken.
    Do(Action, Reason),
}

impl Step {
    /// Whether there is nothing to do now and no client is blocked.
    pub(super) fn is_idle(&self) -> bool {
        match self {
            Self::Nothing => true,
            Self::Wait(reason) => !reason.is_pressing(),
            Self::Do(..) => false,
        }
    }
}

/// An action on a shard's nodes. Every message carries an epoch, and a node that knows a newer one rejects
/// it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Ask `nodes` to promise `epoch`. The next pass sees the promises in the nodes' reports.
    Prepare {
        /// The new epoch.
        epoch: Epoch,
        /// The nodes to ask.
        nodes: Vec<NodeId>,
        /// The condition under which the nodes may promise the epoch.
        consent: Consent,
    },
    /// Send `config` to `first` and, when that node has accepted it, to the others.
    Accept {
        /// The config.
        config: Box<ShardConfig>,
        /// The node that must accept the configuration before any other receives it. This is the (new) master
        /// or, if the master already has it, one of the nodes that do not.
        first: NodeId,
        /// The remaining nodes, in any order. Any that are missed are retried in a later pass.
        then: Vec<NodeId>,
    },
    /// Ask the master to pause client writes, so that `target` can catch up and take over.
    Pause {
        /// The master.
        master: NodeId,
        /// The replica that will take over as master.
        target: NodeId,
        /// The master's current epoch.
        epoch: Epoch,
        /// The master automatically resumes writes after this many milliseconds.
        milliseconds: u64,
    },
    /// Ask the master to replicate the remaining data from its source for the cutover.
    CutOver {
        /// The master.
        master: NodeId,
        /// The master's current epoch.
        epoch: Epoch,
    },
    /// Ask a master to import slots from the master of another shard.
    Import {
        /// The master that gets the slots.
        master: NodeId,
        /// The master's current epoch.
        epoch: Epoch,
        /// Index of the source shard.
        from: u16,
        /// The slots to import. An empty set cancels the current import.
        slots: SlotSet,
    },
    /// Ask a master to pause writes to the slots that it is exporting, so that the last changes reach the
    /// target.
    Hold {
        /// The master.
        master: NodeId,
        /// The master's current epoch.
        epoch: Epoch,
        /// Index of the target shard.
        to: u16,
        /// The slots being migrated.
        slots: SlotSet,
        /// The master automatically resumes writes after this many milliseconds.
        milliseconds: u64,
    },
    /// Ask the provider to restart a node with the current spec. The node keeps its volume.
    Replace {
        /// Name of the node.
        node: String,
        /// The node's observed template state. If it has changed since, the node is left alone.
        template: Template,
    },
}
