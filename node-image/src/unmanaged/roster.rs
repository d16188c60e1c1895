//! The roster: the membership state of an unmanaged cluster, with each node's address, master and slots.
//!
//! Each node writes and versions its own [`NodeRecord`], and every node keeps the newest record for each
//! node. Rosters therefore converge regardless of the order or number of merges. Slot ownership is derived
//! from the records alone, using the Redis Cluster rules: among the masters that claim a slot, the highest
//! config epoch wins, and ties are broken by node ID. This module does no I/O, and the caller passes in the
//! current time.
//!
//! Source: the Redis Cluster specification, "Hash slots configuration propagation" and "Configuration epoch
//! collisions".

mod offers;
mod open;
mod votes;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use kv_protocol::shard::{ClusterMap, Member, NodeAddress, ShardConfig};
use kv_types::host::is_host;
use kv_types::id::{ClusterUid, Epoch, NodeId};
use kv_types::slot::{Slot, SlotSet};
use serde::{Deserialize, Serialize};

pub use offers::{Answer, FAILOVER, Giving, Offer, Taking};
pub use open::Opening;
pub use votes::majority;

#[expect(deprecated)]
pub use crate::compat::deprecated::Card;

/// Maximum number of nodes in a roster.
pub const MOST_NODES: usize = 1000;

/// How long a forgotten node is banned from being re-added through gossip, in milliseconds.
const FORGOTTEN_MS: u64 = 60_000;

/// A node's description of itself. Because `revision` is the first field, a newer record compares greater
/// than an older one.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeRecord {
    /// Incremented on every change.
    pub revision: u64,
    /// The config epoch, which resolves conflicting slot claims.
    pub epoch: Epoch,
    /// The slots that the node claims.
    #[serde(default, skip_serializing_if = "SlotSet::is_empty")]
    pub slots: SlotSet,
    /// The master of this replica; `None` for a master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master: Option<NodeId>,
    /// The master that this node has replaced. Cleared once the old master has become its replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<NodeId>,
    /// This replica's switchover request: its master and a unique request number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asks: Option<(NodeId, u64)>,
    /// The IP address. Empty while the node does not know it.
    pub ip: String,
    /// The host name. Empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub hostname: String,
    /// The port for clients and for other nodes.
    pub port: u16,
    /// The cluster bus port. It is shown by `CLUSTER NODES` but otherwise unused.
    pub bus_port: u16,
    /// Offers to migrate slots to other masters.
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "offers::listed")]
    pub gives: Vec<Offer>,
    /// This master's slots that are being migrated key by key.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub opens: Vec<Opening>,
    /// The node's answers to slot offers from other masters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub takes: Vec<Answer>,
    /// Whether the node has ever answered an offer. Earlier releases drop both this flag and the answers when
    /// they relay a record.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_answered: bool,
    /// Details that are advertised only to clients.
    #[serde(default, skip_serializing_if = "ForClients::is_empty")]
    pub clients: ForClients,
    /// This master's shard ID, if it differs from the node ID. A successor keeps the same shard ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<NodeId>,
    /// Nodes removed by `CLUSTER FORGET` on this node, with the expiry time of each ban. The other nodes
    /// forget them too.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub forgets: BTreeMap<NodeId, u64>,
    /// This replica's vote request: the master to replace and a unique bid number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bids: Option<(NodeId, u64)>,
    /// This master's votes, mapping each master being replaced to the chosen replica and its bid number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub votes: BTreeMap<NodeId, (NodeId, u64)>,
}

/// Node details that are advertised to clients but not used between nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ForClients {
    /// The address for clients that connect over IPv4.
    pub ipv4: Option<String>,
    /// The address for clients that connect over IPv6.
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

/// The state of an open slot, that is, a slot that is being migrated key by key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Open {
    /// `CLUSTER SETSLOT MIGRATING`: keys that are missing locally are on the given node.
    Migrating(NodeId),
    /// `CLUSTER SETSLOT IMPORTING`: keys are arriving from the given node.
    Importing(NodeId),
}

impl NodeRecord {
    /// The address that replicas use to connect to the node.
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

/// All node records, plus some state that is local to this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Roster {
    me: NodeId,
    #[serde(rename = "cards")]
    records: BTreeMap<NodeId, NodeRecord>,
    /// Slots that are being migrated key by key.
    #[serde(default)]
    open: BTreeMap<Slot, Open>,
    /// Forgotten nodes, with the time until which gossip cannot re-add them.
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

    /// Whether the roster is in its reset state, with nothing that could make another node lose a slot or a
    /// peer.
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

    /// This node's own record.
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

    /// A slot's migrating or importing state, if any.
    #[must_use]
    pub fn open(&self, slot: Slot) -> Option<Open> {
        self.open.get(&slot).copied()
    }

    /// Whether any slot is in the migrating or importing state.
    #[must_use]
    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// All slots in the migrating or importing state.
    pub fn all_open(&self) -> impl Iterator<Item = (Slot, Open)> {
        self.open.iter().map(|(slot, open)| (*slot, *open))
    }

    /// Sets or clears a slot's migrating or importing state.
    pub fn set_open(&mut self, slot: Slot, open: Option<Open>) {
        match open {
            Some(open) => _ = self.open.insert(slot, open),
            None => _ = self.open.remove(&slot),
        }
    }

    /// Modifies this node's own record, and bumps its revision if it changed.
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

    /// The owner of a slot. A master that has released the slot remains its owner until another master claims
    /// it.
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

    /// Bumps this node's epoch above all others, unless it is already the only node with the highest epoch.
    /// Returns whether the epoch changed.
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

    /// Promotes this replica to replace its current master.
    pub fn take_over(&mut self) {
        let master = self.own().master;
        let slots = self.owners().into_iter().find(|(id, _)| Some(*id) == master).map(|(_, slots)| slots);
        // A source may have assigned an imported slot to the old master after that master had already failed.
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

    /// Starts or withdraws this replica's switchover request. Either way, any pending vote request is withdrawn.
    pub fn ask(&mut self, asks: bool) {
        self.amend(|own| own.bids = None);
        self.amend(|own| own.asks = own.master.filter(|_| asks).map(|master| (master, own.revision + 1)));
    }

    /// The replicas that are requesting a switchover from this master, with their request numbers.
    pub fn asked(&self) -> impl Iterator<Item = (NodeId, u64)> {
        let requests = self.replicas().filter_map(|(id, record)| Some((*id, record.asks?)));
        requests.filter(|(_, (master, _))| *master == self.me).map(|(id, (_, number))| (id, number))
    }

    /// Removes a node locally and, through gossip, on the other nodes, and temporarily bans it from being
    /// re-added.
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

    /// Whether a node was forgotten recently.
    #[must_use]
    pub fn has_forgotten(&self, node: NodeId) -> bool {
        self.forgotten.contains_key(&node)
    }

    /// Accepts a node that a user has introduced, even if it was forgotten before.
    pub fn welcome(&mut self, node: NodeId) {
        self.forgotten.remove(&node);
        self.amend(|own| _ = own.forgets.remove(&node));
    }

    /// Merges another node's records, keeping the newest valid record for each node. Returns the slots that
    /// this node has lost as a result.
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

    /// Removes the nodes that peers have newly forgotten, except for this node and its master.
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

    /// Reconciles this node's record with the others: releases slots that other nodes own, and resolves epoch
    /// collisions.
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
        // Replicas switch to their master's successor, whether or not the old master knows that it was
        // replaced.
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

    /// Converts the roster to a cluster map. `is_down` identifies unresponsive nodes.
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
