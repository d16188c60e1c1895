//! Preserves the MIGRATING and IMPORTING states ("marks") set by `CLUSTER SETSLOT` across a failover or
//! switchover.
//!
//! A master publishes its marks in its record. Its replicas copy them, so that they redirect readers the same
//! way and a successor can continue the migration. A mark that refers to a replaced master is updated to
//! refer to its successor.

use std::collections::BTreeMap;

use kv_types::id::NodeId;
use kv_types::slot::{Slot, SlotSet};
use serde::{Deserialize, Serialize};

use super::{NodeRecord, Open, Roster};

/// A group of slots on one master that share the same MIGRATING or IMPORTING state.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Opening {
    /// The MIGRATING or IMPORTING state.
    pub open: Open,
    /// The slots in this state.
    pub slots: SlotSet,
}

impl NodeRecord {
    /// Whether two records for the same node are identical apart from their MIGRATING and IMPORTING states.
    #[must_use]
    pub fn is_same_but_for_marks(&self, other: &Self) -> bool {
        *other == Self { revision: other.revision, opens: other.opens.clone(), ..self.clone() }
    }
}

impl Roster {
    /// This node's master, or its own ID if it is a master.
    #[must_use]
    pub fn leader(&self) -> NodeId {
        self.records.get(&self.me).and_then(|own| own.master).unwrap_or(self.me)
    }

    /// Clears the MIGRATING or IMPORTING state of every slot.
    pub fn close_all(&mut self) {
        self.open.clear();
    }

    /// Updates the MIGRATING and IMPORTING states and this node's record. Must be called after every roster change.
    pub fn settle_open(&mut self) {
        let leader = self.leader();
        let mut groups: BTreeMap<Open, SlotSet> = BTreeMap::new();
        let master = self.records.get(&leader).filter(|record| leader != self.me && record.master.is_none());
        let mut differs = master.is_some();
        match master {
            Some(master) => groups.extend(master.opens.iter().map(|it| (it.open, it.slots.clone()))),
            None => self.all_open().for_each(|(slot, open)| groups.entry(open).or_default().insert(slot)),
        }
        let mut present: BTreeMap<Open, SlotSet> = BTreeMap::new();
        for (open, slots) in groups {
            let before = open;
            let open = match open {
                Open::Migrating(id) => Open::Migrating(self.successor(id)),
                Open::Importing(id) => Open::Importing(self.successor(id)),
            };
            differs |= open != before;
            let all = present.entry(open).or_default();
            *all = slots.union(all);
        }
        if differs {
            self.open = present
                .iter()
                .flat_map(|(open, slots)| slots.iter().map(move |slot| (slot, *open)))
                .collect();
        }
        let shown = present.into_iter().filter(|_| leader == self.me);
        let opens = shown.map(|(open, slots)| Opening { open, slots }).collect();
        self.amend(|own| own.opens = opens);
    }

    /// The master that has replaced node `id`, or `id` itself if there is none.
    fn successor(&self, id: NodeId) -> NodeId {
        let Some(record) = self.records.get(&id).filter(|_| !self.leads(id)) else { return id };
        let shard = record.shard.unwrap_or(id);
        let heirs =
            self.records.iter().filter(|(other, record)| record.shard == Some(shard) && self.leads(**other));
        heirs.max_by_key(|(_, record)| record.epoch).map_or(id, |(heir, _)| *heir)
    }

    /// The slots that this master is importing, with their sources.
    fn imported(&self) -> impl Iterator<Item = (Slot, NodeId)> {
        let leads = self.leader() == self.me;
        self.all_open().filter_map(move |(slot, open)| match open {
            Open::Importing(source) if leads && source != self.me => Some((slot, source)),
            _ => None,
        })
    }

    /// Merges the records sent by `from`, like [`Roster::merge`], and then claims any importing slots that
    /// their source has assigned to this node with `SETSLOT NODE`. A slot that is merely unassigned is not
    /// claimed, because tools sometimes delete and re-add a slot.
    pub fn hear(&mut self, from: NodeId, records: &BTreeMap<NodeId, NodeRecord>, now_ms: u64) -> SlotSet {
        let me = self.me;
        // `SETSLOT NODE` at the source writes the slot into the source's copy of this node's record.
        let is_named = |slot: Slot| records.get(&me).is_some_and(|record| record.slots.contains(slot));
        let assigned: Vec<(Slot, NodeId)> =
            self.imported().filter(|(slot, source)| *source == from && is_named(*slot)).collect();
        let lost = self.merge(records, now_ms);
        let is_free = |(slot, source): &(Slot, NodeId)| {
            self.leads(me) && self.leads(*source) && self.owner(*slot).is_none()
        };
        let claimed: SlotSet = assigned.into_iter().filter(is_free).map(|(slot, _)| slot).collect();
        if !claimed.is_empty() {
            claimed.iter().for_each(|slot| self.set_open(slot, None));
            self.bump_epoch();
            self.assign(&claimed, me);
        }
        self.settle_open();
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: usize) -> NodeId {
        NodeId::from_bytes([index as u8 + 1; 20])
    }

    fn converge(nodes: &mut [Roster]) {
        for from in (0..nodes.len()).cycle().take(4 * nodes.len()) {
            nodes[from].settle_open();
            let records = nodes[from].records.clone();
            nodes.iter_mut().for_each(|node| _ = node.hear(id(from), &records, 0));
        }
    }

    /// Creates a cluster in which node 0 is migrating slot 7 to node 1. Nodes 2 and 3 are their replicas.
    fn moving() -> Vec<Roster> {
        let mut nodes: Vec<_> = (0..4).map(|index| Roster::new(id(index))).collect();
        nodes[0].assign(&SlotSet::from_iter([7]), id(0));
        (2..4).for_each(|index| nodes[index].amend(|own| own.master = Some(id(index - 2))));
        nodes[0].set_open(7, Some(Open::Migrating(id(1))));
        nodes[1].set_open(7, Some(Open::Importing(id(0))));
        converge(&mut nodes);
        nodes
    }

    #[test]
    fn marks_reach_replicas_and_follow_successors_there_and_back() {
        let mut nodes = moving();
        for (successor, source, target) in [(2, 2, 1), (3, 2, 3), (0, 0, 3), (1, 0, 1)] {
            nodes[successor].take_over();
            converge(&mut nodes);
            let marks = [Some(Open::Migrating(id(target))), Some(Open::Importing(id(source)))];
            assert_eq!(nodes.iter().map(|node| node.open(7)).collect::<Vec<_>>(), marks.repeat(2));
        }
    }

    #[test]
    fn a_successor_does_not_go_on_importing_a_slot_that_was_assigned_to_its_lost_master() {
        let mut nodes = moving();
        nodes[0].set_open(7, None);
        nodes[0].assign(&SlotSet::from_iter([7]), id(1));
        let records = nodes[0].records.clone();
        nodes[3].hear(id(0), &records, 0);
        nodes[3].take_over();
        nodes[3].settle_open();
        assert_eq!((nodes[3].owner(7), nodes[3].open(7)), (Some(id(3)), None));
    }

    #[test]
    fn a_target_claims_a_slot_that_is_assigned_to_it_but_none_that_is_deleted() {
        let slots = SlotSet::from_iter([7]);
        let mut nodes = moving();
        nodes[0].set_open(7, None);
        nodes[0].unassign(&slots);
        converge(&mut nodes);
        assert_eq!(nodes[1].owner(7), None);

        let mut nodes = moving();
        nodes[0].set_open(7, None);
        nodes[0].assign(&slots, id(1));
        converge(&mut nodes);
        assert!(nodes[1].own().slots.contains(7));
        assert!(nodes.iter().all(|node| node.owner(7) == Some(id(1)) && !node.has_open()));
    }
}
