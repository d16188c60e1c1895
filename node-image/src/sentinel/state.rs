//! What this node knows about its shard's members, and what it has published about them.

use std::collections::{BTreeMap, BTreeSet};

use kv_types::id::{Epoch, NodeId};

use crate::peers::clock_ms;
use crate::server::{PubSub, Side};

/// A client-facing host and port.
pub(super) type Address = (String, u16);

/// The state of `sentinel-port`.
#[derive(Debug, Default)]
pub struct Sentinel {
    /// The listening port, or 0 if disabled.
    pub port: u16,
    /// Additional names for the master of a shard that has all slots.
    pub(super) master_names: Vec<String>,
    channels: BTreeMap<Side, PubSub>,
    pub(super) members: BTreeMap<NodeId, Known>,
    pub(super) odown_since: Option<u64>,
    /// When the current master was promoted, as far as this node knows.
    pub(super) since: u64,
    pub(super) shown: BTreeMap<Side, Shown>,
}

/// A shard member in its role as a Sentinel.
#[derive(Clone, Debug, Default)]
pub(crate) struct Known {
    /// Last known address.
    pub address: Option<Address>,
    /// The member's `sentinel-port`, or 0 if unknown.
    pub sentinel_port: u16,
    /// When the member was marked down as a Sentinel.
    pub silent_since: Option<u64>,
}

/// The state last published to subscribers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Shown {
    pub(super) master: NodeId,
    pub(super) address: Address,
    pub(super) epoch: Epoch,
    pub(super) replicas: BTreeSet<NodeId>,
    pub(super) sentinels: BTreeSet<NodeId>,
}

impl Sentinel {
    /// Creates the initial state, with no known members.
    #[must_use]
    pub fn new(port: u16) -> Self {
        Self { port, since: clock_ms(), ..Self::default() }
    }

    pub(crate) fn with_master_names(self, names: &[String]) -> Self {
        Self { master_names: names.to_vec(), ..self }
    }

    /// Event subscriptions for `side`. They are separate from subscriptions on the data port.
    pub(crate) fn channels(&mut self, side: Side) -> &mut PubSub {
        self.channels.entry(side).or_default()
    }

    pub(crate) fn known(&self, id: NodeId) -> Option<&Known> {
        self.members.get(&id)
    }

    /// `SENTINEL RESET`: forgets the state of all members.
    pub(super) fn reset(&mut self) {
        self.members.clear();
        self.odown_since = None;
        for shown in self.shown.values_mut() {
            shown.replicas.clear();
            shown.sentinels.clear();
        }
    }
}
