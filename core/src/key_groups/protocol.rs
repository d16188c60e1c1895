//! `KV GROUPS uid order`: how the operator changes the key groups of all nodes. The answer is a [`Report`].
//!
//! No key moves between shards. So groups change only if no key is in the way, that is, none would belong to another shard
//! afterwards. The nodes go through these stages, each with a higher version:
//!
//! | stage | begins when | keys in the way |
//! |---|---|---|
//! | [`Stage::Checking`] | the masters have counted no key in the way | are refused, and counted again |
//! | [`Stage::Closing`] with the new groups | all nodes refuse such keys, and none has any | are refused |
//! | [`Stage::Closing`] with the old groups | the check fails, or cannot be completed | are refused |
//! | [`Stage::Open`] | a majority of the nodes has the same `Closing` | are served |
//!
//! A node takes one state for each version, and stores it before it answers. So two operators cannot open with different
//! groups, and a node that has missed the end still refuses the keys about which it could be wrong.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::KeyGroups;
use crate::id::{Epoch, NodeId};

/// The groups of a node, and how far a change of them is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct State {
    /// Rises with each step; 0 in a cluster that never had groups.
    pub version: u64,
    /// The groups by which the node finds the slots of keys.
    pub groups: KeyGroups,
    /// How far a change is.
    pub stage: Stage,
}

/// How far a change of groups is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Stage {
    /// No change is under way. Slots move only now.
    #[default]
    Open,
    /// These groups are to come, unless keys are in the way.
    Checking(KeyGroups),
    /// The change is decided. Other nodes may still have these groups.
    Closing(KeyGroups),
}

impl State {
    /// The state after this one.
    #[must_use]
    pub fn then(&self, groups: KeyGroups, stage: Stage) -> Self {
        Self { version: self.version.saturating_add(1), groups, stage }
    }

    /// During a change, the groups that other nodes may have.
    #[must_use]
    pub fn other(&self) -> Option<&KeyGroups> {
        match &self.stage {
            Stage::Open => None,
            Stage::Checking(other) | Stage::Closing(other) => Some(other),
        }
    }

    /// Whether the cluster has no groups, and gets none.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.groups.is_empty() && self.stage == Stage::Open
    }

    /// Whether a node with this state takes `next`. A node without a config has agreed to nothing yet.
    #[must_use]
    pub fn gives_way_to(&self, next: &Self, has_config: bool) -> bool {
        if has_config { next.version > self.version } else { next != self }
    }
}

/// What the operator asks of a node. An empty order only asks for the report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Order {
    /// The state to take, see [`State::gives_way_to`].
    pub state: Option<State>,
    /// For a master: count the keys that are in the way of these groups.
    pub count: Option<KeyGroups>,
}

impl Order {
    /// An order with both parts.
    #[must_use]
    pub fn new(state: Option<State>, count: Option<KeyGroups>) -> Self {
        Self { state, count }
    }
}

/// What a node says of its groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The node.
    pub id: NodeId,
    /// Its state.
    pub state: State,
    /// Whether it is still putting keys into their new slots.
    pub regrouping: bool,
    /// Its last complete count.
    pub count: Option<Count>,
}

impl Report {
    /// The report of a node that has all keys in their slots, and has counted nothing.
    #[must_use]
    pub fn new(id: NodeId, state: State) -> Self {
        Self { id, state, regrouping: false, count: None }
    }
}

/// The keys of a shard that are in the way of other groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Count {
    /// The other groups.
    pub groups: KeyGroups,
    /// The version of the master's state during the whole count.
    pub version: u64,
    /// The epoch of its config during the whole count.
    pub epoch: Epoch,
    /// The number of keys, by the prefix of their group.
    pub keys: BTreeMap<String, u64>,
    /// A replica that has the stream up to this offset has no other keys in the way.
    pub offset: u64,
}

impl Count {
    /// A count that has found nothing yet.
    #[must_use]
    pub fn new(groups: KeyGroups, version: u64, epoch: Epoch) -> Self {
        Self { groups, version, epoch, keys: BTreeMap::new(), offset: 0 }
    }

    /// Whether it was made for these groups, under this version and epoch.
    #[must_use]
    pub fn is_of(&self, groups: &KeyGroups, version: u64, epoch: Epoch) -> bool {
        (&self.groups, self.version, self.epoch) == (groups, version, epoch)
    }
}
