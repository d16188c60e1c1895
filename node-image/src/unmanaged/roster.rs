//! The roster: what nodes without an operator know of each other. It contains their addresses, masters and slots.
//!
//! Each node writes its own [`NodeRecord`], and numbers its changes. All nodes keep the newest record of each node. So
//! rosters become equal, in whatever order and however often they are merged. The owner of a slot follows from the
//! records alone, by the rules of Redis Cluster: of all masters that claim a slot, the one with the highest config epoch
//! owns it. If epochs are equal, the id decides. This module does no I/O and reads no clock; the time is an argument.
//!
//! Source: the Redis Cluster specification, "Hash slots configuration propagation" and "Configuration epoch
//! collisions".

mod offers;
mod open;
mod votes;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use kv_core::host::is_host;
use kv_core::id::{ClusterUid, Epoch, NodeId};
use kv_core::shard::{ClusterMap, Member, NodeAddress, ShardConfig};
use kv_core::slot::{Slot, SlotSet};
use serde::{Deserialize, Serialize};

pub use offers::{Answer, FAILOVER, Giving, Offer, Taking};
pub use open::Opening;
pub use votes::majority;

/// The most nodes in a roster.
pub const MOST_NODES: usize = 1000;

/// How many milliseconds a forgotten node is not accepted from others again.
const FORGOTTEN_MS: u64 = 60_000;

/// What a node says about itself. The greater of two records of a node is the newer one, because `revision` comes first.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeRecord {
    /// Grows with each change.
    pub revision: u64,
    /// The config epoch. It decides between several masters that claim a slot.
    pub epoch: Epoch,
    /// The slots that the node claims.
    #[serde(default, skip_serializing_if = "SlotSet::is_empty")]
    pub slots: SlotSet,
    /// The master of this replica; `None` for a master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master: Option<NodeId>,
    /// The master that this node has replaced, until that one has become its replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<NodeId>,
    /// The master that this replica asks for a switchover, and a number that is new for each request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asks: Option<(NodeId, u64)>,
    /// The IP address. Empty while the node does not know it.
    pub ip: String,
    /// The host name. Empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hostname: String,
    /// The port for clients and for other nodes.
    pub port: u16,
    /// The port of the cluster bus, as `CLUSTER NODES` shows it. It is not used.
    pub bus_port: u16,
    /// The slots that the node is giving to another master.
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "offers::listed")]
    pub gives: Vec<Offer>,
    /// The slots of this master whose keys are being moved one by one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub opens: Vec<Opening>,
    /// What the node has done about slots that other masters give to it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub takes: Vec<Answer>,
    /// Whether the node has ever answered an offer. A node of an earlier release passes records on without the answers,
    /// and without this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_answered: bool,
    /// What only clients are told.
    #[serde(default, skip_serializing_if = "ForClients::is_empty")]
    pub clients: ForClients,
    /// The id of this master's shard, if that is not the id of the node. A successor keeps the id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<NodeId>,
    /// The nodes that a user has told this one to forget, and until when. The other nodes forget them, too.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub forgets: BTreeMap<NodeId, u64>,
    /// The master that this replica wants to replace by a vote, and a number that is new for each bid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bids: Option<(NodeId, u64)>,
    /// This master's votes: for each master that is to be replaced, the replica and the number of its bid.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub votes: BTreeMap<NodeId, (NodeId, u64)>,
}

/// The earlier name of [`NodeRecord`].
#[deprecated(note = "use `NodeRecord`")]
pub type Card = NodeRecord;

/// What clients are told of a node, where other nodes use something else or nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ForClients {
    /// The address for clients that come by IPv4.
    pub ipv4: Option<String>,
    /// The address for clients that come by IPv6.
    pub ipv6: Option<String>,
    /// The port.
    pub port: Option<u16>,
    /// The availability zone. Empty if there is none.
    pub zone: String,
    /// `cluster-replica-no-failover`, which `CLUSTER NODES` shows.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub no_failover: bool,
}

impl ForClients {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A slot whose keys are being moved one by one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Open {
    /// `CLUSTER SETSLOT MIGRATING`: keys that are missing here are at this node.
    Migrating(NodeId),
    /// `CLUSTER SETSLOT IMPORTING`: keys are coming from this node.
    Importing(NodeId),
}

impl NodeRecord {
    /// The address by which a replica follows the node.
    pub(super) fn place(&self) -> (String, u16) {
        let host = if self.ip.is_empty() { &self.hostname } else { &self.ip };
        (host.clone(), self.port)
    }

    /// Whether the hosts are valid. They may be empty, but must otherwise be an address or a host name.
    fn has_hosts(&self) -> bool {
        let for_clients = self.clients.ipv4.iter().chain(&self.clients.ipv6);
        [&self.ip, &self.hostname].into_iter().chain(for_clients).all(|host| host.is_empty() || is_host(host))
    }
}

/// All node records, and some facts that only this node knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Roster {
    me: NodeId,
    #[serde(rename = "cards")]
    records: BTreeMap<NodeId, NodeRecord>,
    /// Slots whose keys are being moved.
    #[serde(default)]
    open: BTreeMap<Slot, Open>,
    /// Forgotten nodes, and until when they are not accepted from others.
    #[serde(default)]
    forgotten: BTreeMap<NodeId, u64>,
    /// The highest epoch that this node knew before a soft reset.
    #[serde(default)]
    earlier_epoch: Epoch,
}

impl Roster {
    /// A roster with only this node.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        let records = BTreeMap::from([(me, NodeRecord::default())]);
        Self { me, records, open: BTreeMap::new(), forgotten: BTreeMap::new(), earlier_epoch: Epoch(0) }
    }

    /// A roster with only this node, which has an empty record. Its next epoch will be higher than all known ones.
    #[must_use]
    pub fn alone(&self) -> Self {
        Self { earlier_epoch: self.epoch(), ..Self::new(self.me) }
    }

    /// Whether the roster is as after a reset: it says nothing that could cost another node a slot or a neighbour.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        let own = self.own();
        self.records.len() == 1 && own.slots.is_empty() && own.forgets.is_empty()
    }

    /// The id of this node.
    #[must_use]
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// All node records.
    pub(crate) fn records(&self) -> &BTreeMap<NodeId, NodeRecord> {
        &self.records
    }

    /// The earlier name of [`Roster::records`].
    #[deprecated(note = "use `records`")]
    #[must_use]
    pub fn cards(&self) -> &BTreeMap<NodeId, NodeRecord> {
        self.records()
    }

    /// The record of this node.
    #[must_use]
    pub fn own(&self) -> NodeRecord {
        self.records.get(&self.me).cloned().unwrap_or_default()
    }

    /// The ids of all other nodes.
    pub(super) fn others(&self) -> impl Iterator<Item = NodeId> {
        self.records.keys().copied().filter(|id| *id != self.me)
    }

    /// The replicas of this node.
    pub(super) fn replicas(&self) -> impl Iterator<Item = (&NodeId, &NodeRecord)> {
        self.records.iter().filter(|(_, record)| record.master == Some(self.me))
    }

    /// The state of a slot whose keys are being moved.
    #[must_use]
    pub fn open(&self, slot: Slot) -> Option<Open> {
        self.open.get(&slot).copied()
    }

    /// Whether keys of any slot are being moved.
    #[must_use]
    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// All slots whose keys are being moved.
    pub fn all_open(&self) -> impl Iterator<Item = (Slot, Open)> {
        self.open.iter().map(|(slot, open)| (*slot, *open))
    }

    /// Opens or closes a slot.
    pub fn set_open(&mut self, slot: Slot, open: Option<Open>) {
        match open {
            Some(open) => _ = self.open.insert(slot, open),
            None => _ = self.open.remove(&slot),
        }
    }

    /// Changes the record of this node.
    pub fn amend(&mut self, change: impl FnOnce(&mut NodeRecord)) {
        let before = self.own();
        let mut record = before.clone();
        change(&mut record);
        if record != before {
            record.revision = before.revision.max(record.revision) + 1;
            self.records.insert(self.me, record);
        }
    }

    /// All masters with the slots that they own. Masters whose claims take precedence come first.
    fn owners(&self) -> Vec<(NodeId, SlotSet)> {
        let mut masters: Vec<_> = self.records.iter().filter(|(_, record)| record.master.is_none()).collect();
        masters.sort_by_key(|(id, record)| (Reverse(record.epoch), **id));
        let mut taken = SlotSet::default();
        let mut owners = Vec::new();
        for (id, record) in masters {
            owners.push((*id, record.slots.clone().without(&taken)));
            taken = taken.union(&record.slots);
        }
        owners
    }

    /// The owner of a slot. A master that has given the slot up counts until another one claims it.
    #[must_use]
    pub fn owner(&self, slot: Slot) -> Option<NodeId> {
        let claims =
            self.records.iter().filter(|(_, record)| record.master.is_none() && record.slots.contains(slot));
        let owner = claims.min_by_key(|(id, record)| (Reverse(record.epoch), **id)).map(|(id, _)| *id);
        owner.or_else(|| self.undecided().find(|(_, slots)| slots.contains(slot)).map(|(id, _)| id))
    }

    /// The slots that this node owns.
    #[must_use]
    pub fn owned(&self) -> SlotSet {
        self.owners().into_iter().find(|(id, _)| *id == self.me).map(|(_, slots)| slots).unwrap_or_default()
    }

    /// The highest known epoch.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.records.values().map(|record| record.epoch).fold(self.earlier_epoch, Epoch::max)
    }

    /// Gives this node a higher epoch than all others, unless it has the highest one alone. Returns whether its epoch
    /// has changed.
    pub fn bump_epoch(&mut self) -> bool {
        let (own, highest) = (self.own().epoch, self.epoch());
        let alone = self.records.values().filter(|record| record.epoch == highest).count() == 1;
        if own == highest && own > Epoch(0) && alone {
            return false;
        }
        self.amend(|record| record.epoch = Epoch(highest.0 + 1));
        true
    }

    /// Assigns slots to a node in this roster. That node's own record may contradict this later.
    pub fn assign(&mut self, slots: &SlotSet, node: NodeId) {
        self.unassign(slots);
        let add = |record: &mut NodeRecord| record.slots = std::mem::take(&mut record.slots).union(slots);
        if node == self.me {
            self.amend(add);
        } else if let Some(record) = self.records.get_mut(&node) {
            add(record);
        }
    }

    /// Removes slots from their owners in this roster.
    pub fn unassign(&mut self, slots: &SlotSet) {
        let remove =
            |record: &mut NodeRecord| record.slots = std::mem::take(&mut record.slots).without(slots);
        self.amend(remove);
        let others = self.records.iter_mut().filter(|(id, _)| **id != self.me);
        others.for_each(|(_, record)| remove(record));
    }

    /// Makes this replica the master in place of its present one.
    pub fn take_over(&mut self) {
        let master = self.own().master;
        let slots = self.owners().into_iter().find(|(id, _)| Some(*id) == master).map(|(_, slots)| slots);
        // A source may have assigned an imported slot to the master when that was lost already.
        let is_inherited = |slot: &Slot| slots.as_ref().is_some_and(|slots| slots.contains(*slot));
        self.open.retain(|slot, open| {
            !(is_inherited(slot) && matches!(open, Open::Importing(source) if Some(*source) != master))
        });
        let epoch = Epoch(self.epoch().0 + 1);
        let before = master.and_then(|id| self.records.get(&id)).cloned().unwrap_or_default();
        self.amend(|own| {
            own.inherit_moves(&before);
            own.shard = before.shard.or(master);
            (own.master, own.replaces, own.asks, own.bids) = (None, master, None, None);
            (own.slots, own.epoch) = (slots.unwrap_or_default(), epoch);
        });
    }

    /// Begins or ends this replica's request for a switchover. Either ends a bid.
    pub fn ask(&mut self, asks: bool) {
        self.amend(|own| own.bids = None);
        self.amend(|own| own.asks = own.master.filter(|_| asks).map(|master| (master, own.revision + 1)));
    }

    /// The replicas that ask this master for a switchover, with the numbers of their requests.
    pub fn asked(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let asked = self.replicas().filter_map(|(id, record)| Some((*id, record.asks?)));
        asked.filter(|(_, (master, _))| *master == self.me).map(|(id, (_, number))| (id, number))
    }

    /// Removes a node here and on all nodes that hear of it, and does not accept it from others for a while.
    pub fn forget(&mut self, node: NodeId, now_ms: u64) {
        self.remove(node, now_ms);
        if let Some(until) = self.forgotten.get(&node).copied() {
            self.amend(|own| _ = own.forgets.insert(node, until));
        }
        self.settle_offer();
    }

    fn remove(&mut self, node: NodeId, now_ms: u64) {
        self.records.remove(&node);
        self.forgotten.retain(|_, until| *until > now_ms);
        if self.forgotten.len() < MOST_NODES {
            self.forgotten.insert(node, now_ms.saturating_add(FORGOTTEN_MS));
        }
    }

    /// Whether a node was forgotten a short time ago.
    #[must_use]
    pub fn has_forgotten(&self, node: NodeId) -> bool {
        self.forgotten.contains_key(&node)
    }

    /// Accepts a node that a user has introduced, even if it was forgotten before.
    pub fn welcome(&mut self, node: NodeId) {
        self.forgotten.remove(&node);
        self.amend(|own| _ = own.forgets.remove(&node));
    }

    /// Merges the records of another node: keeps the newer record of each node, if it is valid. Returns the slots that this
    /// node has lost to another one.
    pub fn merge(&mut self, records: &BTreeMap<NodeId, NodeRecord>, now_ms: u64) -> SlotSet {
        let before = self.owned();
        self.forgotten.retain(|_, until| *until > now_ms);
        self.amend(|own| own.forgets.retain(|_, until| *until > now_ms));
        self.follow_forgets(records, now_ms);
        for (id, record) in records.iter().filter(|(_, record)| record.has_hosts()) {
            if *id == self.me {
                // Another node has a newer record of this node, probably from before a restart. This node's own record must
                // become the newest.
                if self.own() < *record {
                    let revision = record.revision.saturating_add(1);
                    self.records.entry(self.me).and_modify(|own| own.revision = revision);
                }
                continue;
            }
            let is_full = self.records.len() >= MOST_NODES;
            match self.records.get_mut(id) {
                Some(known) if *known < *record => known.clone_from(record),
                Some(_) => {}
                None if self.forgotten.contains_key(id) || is_full => {}
                None => _ = self.records.insert(*id, record.clone()),
            }
        }
        self.settle();
        self.settle_votes();
        self.settle_offer();
        before.without(&self.owned())
    }

    /// Removes the nodes that others have newly forgotten, but not this node or its master.
    fn follow_forgets(&mut self, records: &BTreeMap<NodeId, NodeRecord>, now_ms: u64) {
        let kept = [Some(self.me), self.own().master];
        let mut nodes = Vec::new();
        for (id, record) in records.iter().filter(|(id, _)| **id != self.me) {
            let Some(known) = self.records.get(id).filter(|known| *known < record) else { continue };
            let is_new = |(node, until): &(&NodeId, &u64)| {
                **until > now_ms && known.forgets.get(*node) != Some(*until)
            };
            nodes.extend(record.forgets.iter().filter(is_new).map(|(node, _)| *node));
        }
        nodes
            .into_iter()
            .filter(|node| !kept.contains(&Some(*node)))
            .for_each(|node| self.remove(node, now_ms));
    }

    /// Adapts this node's own record to the others: gives up slots that belong to others, and resolves equal epochs.
    fn settle(&mut self) {
        let own = self.own();
        if own.master.is_none() {
            let rival = |(id, record): (&NodeId, &NodeRecord)| {
                *id > self.me && record.master.is_none() && record.epoch == own.epoch
            };
            if self.records.iter().any(rival) {
                let next = Epoch(self.epoch().0 + 1);
                self.amend(|record| record.epoch = next);
            }
        }
        let owned = self.owned();
        let done = |old: &NodeId| self.records.get(old).is_none_or(|record| record.master == Some(self.me));
        let replaces = own.replaces.filter(|old| !done(old));
        self.amend(|record| (record.slots, record.replaces) = (owned, replaces));
        let own = self.own();
        let replaced = |(_, record): &(&NodeId, &NodeRecord)| {
            record.replaces == Some(self.me) && record.epoch > own.epoch
        };
        if own.master.is_none() && own.slots.is_empty() {
            let successor = self.records.iter().find(replaced).map(|(id, _)| *id);
            self.amend(|record| record.master = successor);
        }
        // Replicas follow the node that has replaced their master, whether the old master knows of that or not.
        let own = self.own();
        let replaced = own.master.and_then(|master| Some((master, self.records.get(&master)?.epoch)));
        if let Some((old, epoch)) = replaced {
            let takes = |(id, record): &(&NodeId, &NodeRecord)| {
                record.replaces == Some(old)
                    && record.master.is_none()
                    && record.epoch > epoch
                    && **id != self.me
            };
            let successor =
                self.records.iter().filter(takes).max_by_key(|(_, record)| record.epoch).map(|(id, _)| *id);
            self.amend(|record| record.master = successor.or(record.master));
        }
        // If the master has become a replica itself, follow its master.
        for _ in 0..self.records.len() {
            let above = self.own().master.and_then(|master| self.records.get(&master)?.master);
            match above {
                Some(above) if above != self.me => self.amend(|record| record.master = Some(above)),
                _ => break,
            }
        }
    }

    /// The cluster in the form of a map. `is_down` says which nodes do not answer.
    #[must_use]
    pub fn map(&self, is_down: impl Fn(NodeId) -> bool) -> ClusterMap {
        let mut owners: BTreeMap<NodeId, SlotSet> = self.owners().into_iter().collect();
        for (id, slots) in self.undecided() {
            let shown = owners.entry(id).or_default();
            *shown = slots.clone().without(&self.claimed()).union(shown);
        }
        // A replica whose master is unknown is shown as a shard of its own.
        let leads =
            |record: &NodeRecord| record.master.is_none_or(|master| !self.records.contains_key(&master));
        let leaders = self.records.iter().filter(|(_, record)| leads(record));
        let member = |id: &NodeId, parent| Member { id: *id, name: id.to_string(), parent };
        let shards = leaders.zip(0..).map(|((id, record), shard)| {
            let copies = self.records.iter().filter(|(_, record)| record.master == Some(*id));
            let members = std::iter::once(member(id, None));
            ShardConfig::new(
                ClusterUid(String::new()),
                shard,
                record.epoch,
                *id,
                members.chain(copies.map(|(copy, _)| member(copy, Some(*id)))).collect(),
                owners.remove(id).unwrap_or_default(),
            )
        });
        let address = |record: &NodeRecord| NodeAddress {
            ip: record.ip.clone(),
            hostname: record.hostname.clone(),
            port: record.port,
            bus_port: record.bus_port,
            external: None,
        };
        ClusterMap {
            uid: ClusterUid(String::new()),
            shards: shards.collect(),
            addresses: self.records.iter().map(|(id, record)| (*id, address(record))).collect(),
            down: self.others().filter(|id| is_down(*id)).collect(),
        }
    }
}

#[cfg(test)]
mod tests;
