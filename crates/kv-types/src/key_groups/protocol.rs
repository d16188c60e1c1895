//! `KV GROUPS uid order`: the protocol by which the operator changes the key groups on all nodes. The reply
//! is a [`Report`].
//!
//! The protocol never moves keys between shards. It therefore proceeds only if there are no conflicting keys
//! ("in the way" in identifiers): keys that would belong to another shard afterwards. If there are any, the
//! operator runs the protocol twice, and migrates slots in between. Nodes go through the following stages,
//! each with a higher version:
//!
//! | stage | starts when | requests for conflicting keys |
//! |---|---|---|
//! | [`Stage::Checking`] | the masters have found no conflicting keys | are rejected while the masters count again |
//! | [`Stage::Closing`] with the new groups | all nodes reject conflicting keys, and none has any | are rejected |
//! | [`Stage::Closing`] with the old groups | the check fails or cannot be completed | are rejected |
//! | [`Stage::Open`] | a majority of the nodes has the same `Closing` | are served |
//!
//! A node accepts only one state per version, and persists it before replying. Two operators therefore cannot
//! reach `Open` with different groups, and a node that missed the last step keeps rejecting the keys that it
//! might route incorrectly.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::KeyGroups;
use crate::capacity::SlotBytes;
use crate::id::{Epoch, NodeId};
use crate::load::SlotLoads;
use crate::slot::SlotSet;

/// A node's key groups and the progress of any change to them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct State {
    /// Incremented at each step. 0 if the cluster has never had groups.
    pub version: u64,
    /// The groups currently used to map keys to slots.
    pub groups: KeyGroups,
    /// The stage of the current change.
    pub stage: Stage,
}

/// The stage of a key group change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Stage {
    /// No change is in progress. Slots can be migrated only in this stage.
    #[default]
    Open,
    /// These groups will take effect unless there are conflicting keys.
    Checking(KeyGroups),
    /// The change is decided. Other nodes may still have these groups.
    Closing(KeyGroups),
}

impl State {
    /// Returns the next version of the state, with the given groups and stage.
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

    /// Whether the cluster has no groups and no change in progress.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.groups.is_empty() && self.stage == Stage::Open
    }

    /// Whether a node in this state accepts `next`. A node without a shard configuration has not committed to
    /// anything yet.
    #[must_use]
    pub fn gives_way_to(&self, next: &Self, has_config: bool) -> bool {
        if has_config { next.version > self.version } else { next != self }
    }
}

/// A key group request from the operator to a node. An empty request only fetches the node's report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Order {
    /// The state to adopt; see [`State::gives_way_to`].
    pub state: Option<State>,
    /// Asks a master to count the keys that conflict with these groups.
    pub count: Option<KeyGroups>,
}

impl Order {
    /// Creates a request with an optional state to adopt and optional groups to count conflicts for.
    #[must_use]
    pub fn new(state: Option<State>, count: Option<KeyGroups>) -> Self {
        Self { state, count }
    }
}

/// A node's key group status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The node.
    pub id: NodeId,
    /// The node's key group state.
    pub state: State,
    /// Whether the node is still moving keys to their new slots.
    pub regrouping: bool,
    /// The node's last completed count of conflicting keys.
    pub count: Option<Count>,
    /// Whether the node supports staging slots and groups that match hash tags.
    #[serde(default)]
    #[doc(hidden)]
    pub migrates_keys: bool,
}

impl Report {
    /// Creates the report of a node that is not regrouping keys and has not counted conflicting keys.
    #[must_use]
    pub fn new(id: NodeId, state: State) -> Self {
        Self { id, state, regrouping: false, count: None, migrates_keys: false }
    }
}

/// The number of keys in a shard that conflict with proposed groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Count {
    /// The proposed groups.
    pub groups: KeyGroups,
    /// The version of the master's state during the whole count.
    pub version: u64,
    /// The epoch of the master's shard configuration during the whole count.
    pub epoch: Epoch,
    /// The number of keys, by the prefix of their group.
    pub keys: BTreeMap<String, u64>,
    /// A replica that has reached this offset has no conflicting keys beyond those counted.
    pub offset: u64,
    /// The bytes of the conflicting keys, by their new slot.
    #[serde(default)]
    #[doc(hidden)]
    pub leaving: SlotLoads,
    /// The shard's part of each proposed group, by prefix.
    #[serde(default)]
    #[doc(hidden)]
    pub sizes: BTreeMap<String, GroupSize>,
    /// Whether the groups affect copies that remain from a slot migration. In another slot, those copies would
    /// never be deleted.
    #[serde(default)]
    #[doc(hidden)]
    pub has_leftovers: bool,
}

/// The existing keys that a proposed group would contain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct GroupSize {
    pub keys: u64,
    /// Approximate size in memory and on disk.
    pub bytes: u64,
    /// The number of keys that the group would take out of the slot of their hash tag.
    pub foreign_tags: u64,
}

impl GroupSize {
    /// Sums the counts of all shards, by prefix.
    pub fn totals<'a>(counts: impl IntoIterator<Item = &'a Count>) -> BTreeMap<String, Self> {
        let mut totals = BTreeMap::<String, Self>::new();
        for (prefix, size) in counts.into_iter().flat_map(|count| &count.sizes) {
            let total = totals.entry(prefix.clone()).or_default();
            total.keys += size.keys;
            total.bytes += size.bytes;
            total.foreign_tags += size.foreign_tags;
        }
        totals
    }
}

impl Count {
    /// The bytes that each slot would receive from other shards.
    #[doc(hidden)]
    pub fn arriving<'a>(counts: impl IntoIterator<Item = &'a Self>) -> SlotBytes {
        let mut bytes = SlotBytes::default();
        counts.into_iter().for_each(|count| bytes.add_report(&count.leaving, &SlotSet::all()));
        bytes
    }

    /// A count that has found nothing yet.
    #[must_use]
    pub fn new(groups: KeyGroups, version: u64, epoch: Epoch) -> Self {
        Self {
            groups,
            version,
            epoch,
            keys: BTreeMap::new(),
            offset: 0,
            leaving: SlotLoads::default(),
            sizes: BTreeMap::new(),
            has_leftovers: false,
        }
    }

    /// Whether the count applies to these groups, version and epoch.
    #[must_use]
    pub fn is_of(&self, groups: &KeyGroups, version: u64, epoch: Epoch) -> bool {
        (&self.groups, self.version, self.epoch) == (groups, version, epoch)
    }
}
