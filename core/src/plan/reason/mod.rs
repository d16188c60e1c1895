//! The reasons of steps. Conditions, events and log lines are all made from them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::election::Cause;
use crate::slot::SlotSet;

mod change;
mod master;

pub use change::Change;
pub use master::{Departure, DiskError, Loss};

/// Why a step is taken, or what a shard waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Reason {
    /// The shard has never had a config and all of its nodes are blank.
    #[error("starts with {master} as its first master")]
    Founding {
        /// The first master.
        master: String,
    },
    /// The shard had a config, and all nodes that held its data are gone for good.
    #[error(
        "starts again without data, with {master} as its master: all nodes answer, and none has the data"
    )]
    FoundingAnew {
        /// The first master.
        master: String,
    },
    /// A change of master is under way: the nodes are asked for promises.
    #[error("{loss}; {candidate} is being elected in its place")]
    Electing {
        /// Why the old master is replaced.
        loss: Loss,
        /// The node that will probably lead.
        candidate: String,
    },
    /// A change of master is decided.
    #[error("{loss}; {master} becomes the master")]
    Promoting {
        /// Why the old master is replaced.
        loss: Loss,
        /// The new master.
        master: String,
    },
    /// A master that should go holds writes, so that its successor catches up.
    #[error("{departure}; switching over to {successor}, and writes wait until it has caught up")]
    HandingOver {
        /// Why the master should go.
        departure: Departure,
        /// The successor.
        successor: String,
    },
    /// The successor has caught up with the paused master.
    #[error("{departure}; {successor} has caught up, and is being elected")]
    SwitchingOver {
        /// Why the master should go.
        departure: Departure,
        /// The successor.
        successor: String,
    },
    /// The config changes, and the master stays.
    #[error("{}", join(.0, "; "))]
    Reconfiguring(Vec<Change>),
    /// The config should change, and the nodes are asked to agree first.
    #[error("the nodes vote on a change: {}", join(.0, "; "))]
    Agreeing(Vec<Change>),
    /// The config should change, but too few nodes answer to agree.
    #[error("too few nodes answer to vote on a change ({}): bring back {}", join(.changes, "; "), .missing.join(", "))]
    NoAgreement {
        /// What should change.
        changes: Vec<Change>,
        /// Names of the silent members.
        missing: Vec<String>,
    },
    /// Nodes have an older config than the shard.
    #[error("tells {} who the master and the replicas are", .nodes.join(", "))]
    Informing {
        /// Names of the nodes that are notified.
        nodes: Vec<String>,
    },
    /// The shard cannot be founded until all of its nodes answer.
    #[error("waits for {} to answer", .nodes.join(", "))]
    WaitingForNodes {
        /// Names of the missing nodes.
        nodes: Vec<String>,
    },
    /// The shard waits for the first shard, whose first config says how all slots are divided.
    #[error("waits until the first shard has a master")]
    WaitingForFirstShard,
    /// The master has not answered since it started, and still may.
    #[error("waits for the master {master} to answer")]
    WaitingForMaster {
        /// The master.
        master: String,
    },
    /// Too few members answer for a change of master.
    #[error("{loss}; {}: bring back {}", no_quorum(*.needed, *.answering), .missing.join(", "))]
    NoQuorum {
        /// Why the old master is replaced.
        loss: Loss,
        /// How many voters must promise.
        needed: usize,
        /// How many voters answer.
        answering: usize,
        /// Names of the missing voters.
        missing: Vec<String>,
    },
    /// The master is silent to the operator, but other nodes hear it.
    #[error("{loss}, but was just heard by {}; it stays the master while its replicas hear it", .nodes.join(", "))]
    HeardByOthers {
        /// Why the operator takes the master for lost.
        loss: Loss,
        /// Names of the nodes that hear the master.
        nodes: Vec<String>,
    },
    /// None of the nodes that answer has all data, so none can become the master.
    #[error("{loss}; no node that answers holds all of the data: bring back {}", .missing.join(", "))]
    NoCandidate {
        /// Why the old master is replaced.
        loss: Loss,
        /// Names of the missing voters.
        missing: Vec<String>,
    },
    /// Too few nodes answer to elect a master without risk, and a user has asked to go on without the others.
    #[error(
        "{loss}; as spec.failover.onQuorumLoss asks, {master} is made the master without {}: acknowledged writes that only \
         those nodes hold are lost",
        .given_up.join(", ")
    )]
    Forcing {
        /// Why the old master is replaced.
        loss: Loss,
        /// The new master.
        master: String,
        /// Names of the nodes that are given up.
        given_up: Vec<String>,
    },
    /// A master should go and has no successor.
    #[error("{departure}, but no replica is in sync to take over; the master stays until one is")]
    NoSuccessor {
        /// Why the master should go.
        departure: Departure,
    },
    /// A master should go, but its successor lags too far behind to hold writes for it.
    #[error("{departure}, but {successor} is far behind; the switchover waits until it has nearly caught up")]
    SuccessorLags {
        /// Why the master should go.
        departure: Departure,
        /// The successor.
        successor: String,
        /// Bytes that the successor lacks.
        bytes: u64,
    },
    /// The master holds writes, and its successor has nearly caught up.
    #[error("{departure}; writes are held while {successor} catches up on the last {bytes} bytes")]
    CatchingUp {
        /// Why the master should go.
        departure: Departure,
        /// The successor.
        successor: String,
        /// Bytes that the successor lacks.
        bytes: u64,
    },
    /// The config is as specified, but some nodes are not in sync yet.
    #[error("waits for {} to be in sync", .nodes.join(", "))]
    NodesNotReady {
        /// Names of the nodes that are missing or not in sync.
        nodes: Vec<String>,
    },
    /// The quorum has changed, and the old and the new one do not have all earlier writes yet.
    #[error(
        "the replicas or spec.replication.acknowledge have changed; waits until enough nodes have all earlier writes"
    )]
    Settling,
    /// Replies should wait for replicas, and do not, because too few replicas keep up.
    #[error(
        "the replicas do not keep up: writes are acknowledged without them (SemiSync is degraded), and may be lost with the master"
    )]
    NotDurable,
    /// Nodes cannot write to their disks.
    #[error(
        "{}; writes are not saved there: free space on the disk, or raise spec.storage.volume.size",
        join(.nodes, "; ")
    )]
    DiskFull {
        /// The nodes, with their errors.
        nodes: Vec<DiskError>,
    },
    /// Volumes hold data that the source's data would replace.
    #[error("does not follow {of}, as {} would lose data: remove spec.source, or create the cluster with empty volumes", .nodes.join(", "))]
    SourceRefused {
        /// The source.
        of: String,
        /// Names of the nodes that hold data.
        nodes: Vec<String>,
    },
    /// The master connects to its source.
    #[error("connects to {of}")]
    ConnectsSource {
        /// The source.
        of: String,
    },
    /// The master gets a snapshot from its source.
    #[error("copies the data of {of}")]
    CopiesSource {
        /// The source.
        of: String,
    },
    /// The master cannot follow its source.
    #[error("cannot follow {of}: {problem}")]
    SourceFails {
        /// The source.
        of: String,
        /// The problem, and what the user can do.
        problem: String,
    },
    /// The master follows its source.
    #[error(
        "follows {of}; clients can read, and writes are refused: when status.shards[].source.lagBytes is small, \
         remove spec.source to cut over"
    )]
    FollowsSource {
        /// The source.
        of: String,
    },
    /// The master follows its source, but a problem prevents a cut-over.
    #[error(
        "follows {of}; clients can read, and writes are refused. A cut-over is not possible yet: {problem}"
    )]
    FollowsSourceBut {
        /// The source.
        of: String,
        /// The problem, and what the user can do.
        problem: String,
    },
    /// A cut-over was asked for, but the master lacks too much of the source's data.
    #[error("the cut-over from {of} waits until the lag is below 1 MB")]
    SourceAhead {
        /// The source.
        of: String,
    },
    /// A cut-over was asked for, but another shard is not ready yet.
    #[error("the cut-over from {of} waits until all shards are ready for it")]
    AwaitsOtherSources {
        /// The source.
        of: String,
    },
    /// The source takes no writes, and the rest of its data arrives.
    #[error("is being cut over from {of}: receives the rest of its data")]
    CuttingOver {
        /// The source.
        of: String,
    },
    /// A cut-over did not succeed.
    #[error("cannot be cut over from {of}, and tries again: {problem}")]
    CutOverFails {
        /// The source.
        of: String,
        /// The problem, and what the user can do.
        problem: String,
    },
    /// A node was started from an older spec, and never became ready.
    #[error("restarts {node} with the current spec, since it does not become ready with an earlier one")]
    Replacing {
        /// The node.
        node: String,
    },
    /// A node runs with an older spec, and all others are in sync.
    #[error("restarts {node} with the current spec; all other nodes of the shard are in sync")]
    Renewing {
        /// The node.
        node: String,
    },
    /// Clients connect by host name, and may not find a restarted node yet.
    #[error("the switchover for the update waits until DNS caches have the new address of {node}")]
    NameSpreads {
        /// The node.
        node: String,
    },
    /// The master has lost its lease, and no other node can lead.
    #[error(
        "the master {master} refuses writes: it reaches too few nodes of its shard; check the network of its machine"
    )]
    MasterIsolated {
        /// The master.
        master: String,
    },
    /// The only node of a shard should be restarted or leave its machine, and its data is in memory.
    #[error(
        "{node} must restart or leave its machine, and holds the only copy of its data, in memory: {spare} takes \
         over the data first"
    )]
    Sparing {
        /// The first node.
        node: String,
        /// The second node, which takes over the data.
        spare: String,
    },
    /// A master should import slots from another shard.
    #[error("asks shard {from} for the slots {slots}{}", .failed.as_ref().map(|why| format!(" again; the last attempt failed: {why}")).unwrap_or_default())]
    Importing {
        /// The slots.
        slots: SlotSet,
        /// Index of the shard that has the slots.
        from: u16,
        /// Why the last attempt failed, if there was one.
        failed: Option<String>,
    },
    /// A master imports slots that should no longer move.
    #[error("gives up the import of the slots {slots} from shard {from}: they no longer need to move")]
    GivingUpImport {
        /// The slots.
        slots: SlotSet,
        /// Index of the shard that has the slots.
        from: u16,
    },
    /// Slots move to another shard. The old shard serves them meanwhile.
    #[error("the slots {slots} move from shard {from} to shard {to}")]
    MovingSlots {
        /// The slots.
        slots: SlotSet,
        /// Index of the shard that has the slots.
        from: u16,
        /// Index of the shard that gets the slots.
        to: u16,
    },
    /// Slots are about to change hands, and writes to them are held for a moment.
    #[error(
        "the slots {slots} change their owner from shard {from} to shard {to}; writes to them are held for a moment"
    )]
    HoldingSlots {
        /// The slots.
        slots: SlotSet,
        /// Index of the shard that had the slots.
        from: u16,
        /// Index of the shard that gets the slots.
        to: u16,
    },
    /// Slots should move, but their data would not fit.
    #[error(
        "slots are not moved to shard {shard}: it would lack {megabytes}mb of memory for their data; raise \
         spec.config.maxmemory by that (if it is not set, spec.resources.limits.memory), delete data, or raise spec.shards; with \
         spec.storage.tiering a larger volume helps, too"
    )]
    NoRoom {
        /// The shard that would lack most memory.
        shard: u16,
        /// Megabytes that it would lack.
        megabytes: u64,
    },
    /// There should be a second shard, but clients need all keys on one server.
    #[error(
        "slots stay on one shard: clients that know no cluster use keys of several slots together (the last one {} s ago), which a \
         second shard would refuse (CROSSSLOT); have them use a client for clusters, or set \
         spec.rebalance.singleServerClients to Refuse",
        .ago_ms / 1000
    )]
    SingleServerClients {
        /// Milliseconds since a client last used keys of several slots together.
        ago_ms: u64,
    },
    /// There should be a second shard, but the master is of a release that moves only database 0, and has keys in another.
    #[error(
        "slots stay on one shard: database {database} has keys, and the master's image is too old to move any database but 0; \
         update spec.image"
    )]
    OtherDatabase {
        /// The first such database.
        database: u32,
    },
    /// Slots should move, but a user has paused rebalancing.
    #[error("slots do not move while spec.rebalance.paused is true")]
    RebalancingPaused,
    /// Slots should move, but between nodes of different releases.
    #[error("slots do not move between nodes of different releases, and wait until all nodes are upgraded")]
    ReleasesDiffer,
    /// A node should lead or get slots, but external clients could not follow yet.
    #[error(
        "waits until clients from outside can reach {node}: it has no external address yet, or has just started"
    )]
    NotExposed {
        /// The node.
        node: String,
    },
    /// The shard is one more than specified, and will be removed.
    #[error("is no longer needed for spec.shards, and is removed as soon as its slots and keys have moved")]
    Retiring,
    /// A node of another cluster or shard answers at the address of a node.
    #[error(
        "a foreign node answers at the address of {node}, and is not used: {found}; if that lasts, stop it (on Kubernetes \
         delete the pod {node}), which loses data that it has only in memory"
    )]
    StrayNode {
        /// The node whose address it is.
        node: String,
        /// The node that answers there.
        found: String,
    },
}

impl Reason {
    /// The code for events and conditions.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Founding { .. } => "Founding",
            Self::FoundingAnew { .. } => "FoundingAnew",
            Self::Electing { loss, .. } => loss.code(),
            Self::Promoting { .. } => "MasterPromoted",
            Self::HandingOver { .. } => "HandingOver",
            Self::SwitchingOver { .. } => "SwitchingOver",
            Self::Reconfiguring(changes) => changes.first().map_or("Reconfiguring", Change::code),
            Self::Agreeing(_) => "AgreeingOnChange",
            Self::NoAgreement { .. } => "NoAgreement",
            Self::Informing { .. } => "InformingNodes",
            Self::WaitingForNodes { .. } => "WaitingForNodes",
            Self::WaitingForFirstShard => "WaitingForFirstShard",
            Self::WaitingForMaster { .. } => "WaitingForMaster",
            Self::NoQuorum { .. } => "NoQuorum",
            Self::HeardByOthers { .. } => "MasterHeardByOthers",
            Self::NoCandidate { .. } => "NoCandidate",
            Self::Forcing { .. } => "ForcedWithPossibleDataLoss",
            Self::NoSuccessor { .. } => "NoSuccessor",
            Self::SuccessorLags { .. } => "SuccessorLags",
            Self::CatchingUp { .. } => "CatchingUp",
            Self::NodesNotReady { .. } => "NodesNotReady",
            Self::Settling => "Settling",
            Self::NotDurable => "NotDurable",
            Self::DiskFull { .. } => "DiskFull",
            Self::SourceRefused { .. } => "SourceRefused",
            Self::ConnectsSource { .. } => "ConnectingToSource",
            Self::CopiesSource { .. } => "CopyingSource",
            Self::SourceFails { .. } => "SourceFails",
            Self::FollowsSource { .. } => "FollowingSource",
            Self::FollowsSourceBut { .. } => "CutOverNotPossible",
            Self::SourceAhead { .. } => "SourceAhead",
            Self::AwaitsOtherSources { .. } => "AwaitingOtherSources",
            Self::CuttingOver { .. } => "CuttingOver",
            Self::CutOverFails { .. } => "CutOverFails",
            Self::Replacing { .. } => "ReplacingNode",
            Self::NameSpreads { .. } => "WaitingForDns",
            Self::Renewing { .. } => "RenewingNode",
            Self::Sparing { .. } => "SparingData",
            Self::MasterIsolated { .. } => "MasterIsolated",
            Self::Importing { .. } => "ImportingSlots",
            Self::GivingUpImport { .. } => "ImportGivenUp",
            Self::MovingSlots { .. } => "MovingSlots",
            Self::HoldingSlots { .. } => "HoldingSlots",
            Self::NoRoom { .. } => "NoRoomForSlots",
            Self::SingleServerClients { .. } => "SingleServerClients",
            Self::OtherDatabase { .. } => "OtherDatabase",
            Self::RebalancingPaused => "RebalancingPaused",
            Self::ReleasesDiffer => "ReleasesDiffer",
            Self::NotExposed { .. } => "WaitingForExternalAccess",
            Self::Retiring => "RetiringShard",
            Self::StrayNode { .. } => "StrayNode",
        }
    }

    /// Why the old master is replaced; `None` if this is not about a lost master.
    #[must_use]
    pub fn loss(&self) -> Option<&Loss> {
        match self {
            Self::Electing { loss, .. }
            | Self::Promoting { loss, .. }
            | Self::NoQuorum { loss, .. }
            | Self::HeardByOthers { loss, .. }
            | Self::NoCandidate { loss, .. }
            | Self::Forcing { loss, .. } => Some(loss),
            _ => None,
        }
    }

    /// Why a serving master switches over; `None` if this is not about a switchover.
    #[must_use]
    pub fn departure(&self) -> Option<&Departure> {
        match self {
            Self::HandingOver { departure, .. }
            | Self::SwitchingOver { departure, .. }
            | Self::CatchingUp { departure, .. } => Some(departure),
            _ => None,
        }
    }

    /// Why the master is replaced; `None` if this is not about a change of master.
    ///
    /// `begun` says whether a change of master had begun before. Then the old master has stepped down, or was voted out,
    /// because of that change.
    #[must_use]
    pub fn cause(&self, begun: bool) -> Option<Cause> {
        let cause = |planned, code: &str, message| Some(Cause { planned, code: code.to_owned(), message });
        if let Some(departure) = self.departure() {
            return cause(Some(true), departure.code(), departure.to_string());
        }
        if matches!(self, Self::FoundingAnew { .. } | Self::Forcing { .. }) {
            return cause(Some(false), self.code(), self.to_string());
        }
        let loss = self.loss()?;
        match loss {
            Loss::Fenced { .. } if !begun => {
                cause(None, loss.code(), format!("{loss}, as others asked it to"))
            }
            Loss::Fenced { .. } | Loss::Superseded { .. } => cause(None, loss.code(), loss.to_string()),
            _ => cause(Some(false), loss.code(), loss.to_string()),
        }
    }

    /// Whether clients wait for the next step, so that the next pass should follow at once.
    #[must_use]
    pub fn is_pressing(&self) -> bool {
        matches!(self, Self::CatchingUp { .. } | Self::CuttingOver { .. } | Self::HoldingSlots { .. })
    }

    /// Whether the step is one of many in a move of slots. Users are only notified when a move begins and ends.
    #[must_use]
    pub fn is_detail(&self) -> bool {
        match self {
            Self::HoldingSlots { .. }
            | Self::GivingUpImport { .. }
            | Self::Importing { failed: None, .. } => true,
            Self::Agreeing(changes) | Self::Reconfiguring(changes) => changes.iter().all(Change::is_transfer),
            _ => false,
        }
    }

    /// Whether the step is only a means to an end that has an event of its own, such as the vote on a change. It is logged, and causes no
    /// event.
    #[must_use]
    pub fn is_inner_step(&self) -> bool {
        match self {
            Self::Agreeing(_)
            | Self::Informing { .. }
            | Self::SwitchingOver { .. }
            | Self::CuttingOver { .. } => true,
            // The rest of a switchover.
            Self::Electing { .. } | Self::Promoting { .. } => !self.is_warning(),
            Self::Reconfiguring(changes) => changes.iter().all(Change::is_bookkeeping),
            _ => self.is_detail(),
        }
    }

    /// Whether something is wrong, so that the event is a warning.
    #[must_use]
    pub fn is_warning(&self) -> bool {
        match self {
            Self::Electing { loss, .. } | Self::Promoting { loss, .. } => {
                !matches!(loss, Loss::Fenced { .. })
            }
            Self::HandingOver { departure, .. } => matches!(departure, Departure::DiskFull(_)),
            Self::FoundingAnew { .. }
            | Self::DiskFull { .. }
            | Self::NotDurable
            | Self::NoQuorum { .. }
            | Self::HeardByOthers { .. }
            | Self::NoAgreement { .. }
            | Self::NoCandidate { .. }
            | Self::MasterIsolated { .. }
            | Self::Forcing { .. }
            | Self::NoSuccessor { .. }
            | Self::NoRoom { .. }
            | Self::SingleServerClients { .. }
            | Self::OtherDatabase { .. }
            | Self::SourceRefused { .. }
            | Self::SourceFails { .. }
            | Self::CutOverFails { .. }
            | Self::StrayNode { .. } => true,
            _ => false,
        }
    }
}

/// Why the nodes that answer cannot elect a master. They may be enough in number, and yet lack acknowledged writes.
fn no_quorum(needed: usize, answering: usize) -> String {
    let answer = match answering {
        0 => "none answers".to_owned(),
        1 => "only 1 answers".to_owned(),
        _ if answering < needed => format!("only {answering} answer"),
        _ => format!("{answering} nodes answer"),
    };
    if answering < needed {
        format!("electing a new master takes {needed} of the shard's nodes, and {answer}")
    } else {
        format!(
            "{answer}, but after a restart or a change of replicas acknowledged writes may be only on the others"
        )
    }
}

fn join<T: fmt::Display>(parts: &[T], separator: &str) -> String {
    parts.iter().map(ToString::to_string).collect::<Vec<_>>().join(separator)
}
