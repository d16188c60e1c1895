//! `CLUSTER FAILOVER FORCE`: a replica replaces its master without the master's cooperation, if a majority of
//! masters agree.
//!
//! The replica writes a vote request (a "bid") into its record. Each master with slots votes in its own
//! record, for at most one replica per master at a time. A vote stands until the voter sees the bidder's
//! record without the bid. That record shows whether the bidder won, and is gossiped along with every later
//! vote. A second replica therefore learns of the first one's win before it can collect enough votes, and no
//! clock is needed.

use kv_types::id::NodeId;

use super::{NodeRecord, Roster};

/// The size of a majority of `masters`.
#[must_use]
pub fn majority(masters: usize) -> usize {
    masters / 2 + 1
}

impl NodeRecord {
    /// The number of this replica's vote request, if the replica is seeking votes to replace `master`.
    fn bid_against(&self, master: NodeId) -> Option<u64> {
        let (against, number) = self.bids?;
        (against == master && self.master == Some(master)).then_some(number)
    }
}

impl Roster {
    /// The masters that have slots. Only their votes count.
    #[must_use]
    pub fn voters(&self) -> Vec<NodeId> {
        self.owners().into_iter().filter(|(_, slots)| !slots.is_empty()).map(|(id, _)| id).collect()
    }

    /// Requests votes for this replica to replace its master. [`Roster::ask`] withdraws the request.
    pub fn bid(&mut self) {
        self.amend(|own| (own.asks, own.bids) = (None, own.master.map(|master| (master, own.revision + 1))));
    }

    /// Answers other nodes' vote requests, and promotes this replica if it has won a majority.
    pub(super) fn settle_votes(&mut self) {
        if self.records.values().all(|record| record.bids.is_none() && record.votes.is_empty()) {
            return;
        }
        let (own, voters) = (self.own(), self.voters());
        let mut votes = own.votes.clone();
        votes.retain(|master, (bidder, number)| {
            self.records.get(bidder).and_then(|record| record.bid_against(*master)) == Some(*number)
        });
        for (id, record) in self.records.iter().filter(|_| voters.contains(&self.me)) {
            if let Some((master, number)) = record.bids.filter(|(master, _)| record.master == Some(*master)) {
                votes.entry(master).or_insert((*id, number));
            }
        }
        self.amend(|record| record.votes = votes);
        let Some((master, number)) = own.bids else { return };
        let agrees = |id: &&NodeId| {
            self.records.get(id).is_some_and(|record| record.votes.get(&master) == Some(&(self.me, number)))
        };
        if own.bid_against(master).is_none() {
            self.amend(|record| record.bids = None);
        } else if voters.iter().filter(agrees).count() >= majority(voters.len()) {
            self.take_over();
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use kv_types::slot::SlotSet;
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn id(index: usize) -> NodeId {
        NodeId::from_bytes([index as u8 + 1; 20])
    }

    pub(crate) fn hear(nodes: &mut [Roster], to: usize, from: usize) {
        let records = nodes[from].records.clone();
        nodes[to].merge(&records, 0);
    }

    /// Three masters, and two replicas of the first one.
    fn cluster() -> Vec<Roster> {
        let mut nodes: Vec<_> = (0..5).map(|index| Roster::new(id(index))).collect();
        for (node, slot) in nodes.iter_mut().zip(0..) {
            match slot {
                0..3 => node.assign(&SlotSet::from_iter([slot]), node.me()),
                _ => node.amend(|own| own.master = Some(id(0))),
            }
        }
        (0..200).for_each(|turn| hear(&mut nodes, turn % 5, turn / 5 % 5));
        nodes
    }

    fn ask(nodes: &mut [Roster], bidder: usize, voter: usize) {
        hear(nodes, voter, bidder);
        hear(nodes, bidder, voter);
    }

    #[test]
    fn a_bid_needs_most_masters_and_old_votes_do_not_count() {
        let mut nodes = cluster();
        nodes[3].bid();
        ask(&mut nodes, 3, 1);
        ask(&mut nodes, 3, 4);
        assert_eq!(nodes[3].owner(0), Some(id(0)));
        nodes[3].ask(false);
        nodes[3].bid();
        ask(&mut nodes, 3, 2);
        assert_eq!(nodes[3].owner(0), Some(id(0)));
        ask(&mut nodes, 3, 1);
        assert_eq!((nodes[3].owner(0), nodes[3].own().bids), (Some(id(3)), None));
        hear(&mut nodes, 1, 3);
        assert!(nodes[1].own().votes.is_empty());
    }

    proptest! {
        #[test]
        fn a_master_is_replaced_by_one_replica_only(
            steps in prop::collection::vec((0usize..5, 0usize..5, 0u8..12), 0..120),
        ) {
            let mut nodes = cluster();
            let mut winners = Vec::new();
            for (node, other, what) in steps {
                let follows_first = nodes[node].own().master == Some(id(0));
                match what {
                    0 => nodes[node].ask(false),
                    1 | 2 if follows_first => nodes[node].bid(),
                    _ => hear(&mut nodes, node, other),
                }
                if follows_first && nodes[node].own().master.is_none() {
                    winners.push(node);
                }
            }
            prop_assert!(winners.len() <= 1, "{winners:?}");
        }
    }
}
