//! Quorum sizes: how many copies an acknowledged write has, and how many promises an election needs.
//!
//! Every election quorum intersects every write quorum, which ensures that no acknowledged write is lost.

use kv_types::id::NodeId;
pub use kv_types::policy::Acknowledge;
use serde::{Deserialize, Serialize};

/// A group of nodes that votes, and the number of copies that an acknowledged write has among them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Electorate {
    /// The voting nodes. Their number is called D.
    pub voters: Vec<NodeId>,
    /// Copies of an acknowledged write among the voters, called W; 0 if acknowledged writes may be lost.
    pub copies: u16,
}

impl Electorate {
    /// The size of a majority. With an even number of voters, the operator acts as a witness with one extra
    /// vote; `with_witness` says whether it takes part.
    #[must_use]
    pub fn majority(&self, with_witness: bool) -> usize {
        let data = self.voters.len();
        if data.is_multiple_of(2) && with_witness { (data / 2).max(1) } else { data / 2 + 1 }
    }

    /// How many nodes must promise so that one of them has every acknowledged write: D−W+1. If acknowledged writes may be
    /// lost, one node with data is enough.
    #[must_use]
    pub fn readers(&self) -> usize {
        match self.copies {
            0 => 1,
            copies => (self.voters.len() + 1).saturating_sub(usize::from(copies)).max(1),
        }
    }

    /// Removes permanently lost voters, and discounts the copies that they may have held.
    #[must_use]
    pub fn without(mut self, gone: impl Fn(NodeId) -> bool) -> Self {
        let before = self.voters.len();
        self.voters.retain(|&id| !gone(id));
        let lost = u16::try_from(before - self.voters.len()).unwrap_or(u16::MAX);
        if self.copies > 0 {
            self.copies = self.copies.saturating_sub(lost).max(1);
        }
        self
    }

    /// How many voters must know a decision for every election to see it, regardless of the acknowledgement
    /// mode.
    #[must_use]
    pub fn decisive(&self) -> usize {
        let electing = self.majority(true).max(self.readers());
        (self.voters.len() + 1).saturating_sub(electing).max(usize::from(self.copies))
    }

    /// The highest offset reached by at least `copies` voters, or 0 if there are not that many. `held`
    /// returns a node's offset, or `None` to exclude it.
    #[must_use]
    pub fn reached(&self, copies: usize, held: impl Fn(NodeId) -> Option<u64>) -> u64 {
        let mut offsets: Vec<u64> = self.voters.iter().filter_map(|&id| held(id)).collect();
        offsets.sort_unstable_by(|a, b| b.cmp(a));
        offsets.get(copies.saturating_sub(1)).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u8) -> NodeId {
        NodeId::from_bytes([n; 20])
    }

    fn electorate(voters: u8, copies: u16) -> Electorate {
        Electorate { voters: (0..voters).map(id).collect(), copies }
    }

    /// Every subset of the voters, as a bit mask.
    fn sets(voters: u8) -> impl Iterator<Item = u16> + Clone {
        0..1 << voters
    }

    #[test]
    fn whoever_elects_has_every_acknowledged_write() {
        for voters in 1..=9 {
            for copies in 1..=u16::from(voters) {
                let electorate = electorate(voters, copies);
                let electing = electorate.majority(true).max(electorate.readers()) as u32;
                for elect in sets(voters).filter(|set| set.count_ones() == electing) {
                    for hold in sets(voters).filter(|set| set.count_ones() == u32::from(copies)) {
                        assert!(elect & hold != 0, "{voters} voters, {copies} copies");
                    }
                }
            }
        }
    }

    #[test]
    fn two_elections_have_a_voter_in_common() {
        for voters in 1..=9 {
            let electorate = electorate(voters, 0);
            let all = usize::from(voters) + usize::from(voters % 2 == 0);
            let with_witness = electorate.majority(true) + usize::from(voters % 2 == 0);
            assert!(2 * with_witness > all && 2 * electorate.majority(false) > all, "{voters} voters");
        }
    }

    #[test]
    fn every_election_sees_a_decisive_copy() {
        for voters in 1..=9 {
            for copies in 0..=u16::from(voters) {
                let electorate = electorate(voters, copies);
                let electing = electorate.majority(true).max(electorate.readers());
                assert!(electing + electorate.decisive() > usize::from(voters), "{voters} {copies}");
                assert!(electorate.decisive() <= usize::from(voters), "{voters} {copies}");
            }
        }
    }

    #[test]
    fn what_gone_voters_held_is_not_counted_on() {
        for voters in 2..=6 {
            for copies in 1..=u16::from(voters) {
                for lost in 1..u16::from(voters) {
                    let left =
                        electorate(voters, copies).without(|node| u16::from(node.as_bytes()[0]) < lost);
                    let electing = left.majority(true).max(left.readers()) as u32;
                    let alive = (1 << voters) - (1 << lost);
                    let holders = |set: &u16| set.count_ones() == u32::from(copies) && set & alive != 0;
                    for hold in sets(voters).filter(holders) {
                        for elect in
                            sets(voters).filter(|set| set & !alive == 0 && set.count_ones() == electing)
                        {
                            assert!(elect & hold != 0, "{voters} voters, {copies} copies, {lost} lost");
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn an_offset_is_reached_by_so_many() {
        let offsets = |n: NodeId| {
            [Some(50), Some(30), None, Some(40)].get(usize::from(n.as_bytes()[0])).copied().flatten()
        };
        let electorate = electorate(4, 2);
        let reached: Vec<_> = (1..=4).map(|copies| electorate.reached(copies, offsets)).collect();
        assert_eq!(reached, [50, 40, 30, 0]);
    }
}
