//! Leases, which limit how long a master may acknowledge writes without hearing from the other nodes.
//!
//! A master pings the other voters periodically. By replying, a voter grants a lease, during which it will
//! not vote for another master. The master measures the lease from when it sent the ping, so it never expires
//! later for the master than for the voter. Without leases from a majority, the master acknowledges nothing,
//! because another master may have been elected. (C. Gray, D. Cheriton: Leases, SOSP 1989.)

use kv_types::id::NodeId;
pub use kv_types::policy::{Failover, OnIsolation};

use crate::quorum::Electorate;
use crate::shard::ShardConfig;

/// Returns when the lease of the master `me` expires, in milliseconds on its own clock, or `u64::MAX` if it
/// needs no lease.
///
/// `granted` returns the send time of the last ping that a voter answered. `witness` is the equivalent time
/// for the operator.
#[must_use]
pub fn until(
    config: &ShardConfig,
    me: NodeId,
    granted: impl Fn(NodeId) -> Option<u64>,
    witness: Option<u64>,
) -> u64 {
    if config.failover.on_isolation == OnIsolation::KeepWriting {
        return u64::MAX;
    }
    let asked = |id: NodeId| if id == me { Some(u64::MAX) } else { granted(id) };
    let since = config.electorates().map(|voters| since(&voters, asked, witness)).min().unwrap_or(0);
    if since == 0 { 0 } else { since.saturating_add(config.failover.lease_ms) }
}

/// The latest time such that a majority has answered pings sent at or after it. 0 if no majority has
/// answered.
fn since(voters: &Electorate, asked: impl Fn(NodeId) -> Option<u64>, witness: Option<u64>) -> u64 {
    let alone = voters.reached(voters.majority(false), &asked);
    let even = voters.voters.len().is_multiple_of(2);
    let with_witness = witness
        .filter(|_| even)
        .map_or(0, |witness| voters.reached(voters.majority(true), &asked).min(witness));
    alone.max(with_witness)
}

#[cfg(test)]
mod tests {
    use kv_types::id::{ClusterUid, Epoch};
    use kv_types::slot::SlotSet;

    use super::*;
    use crate::shard::Member;

    fn id(n: u8) -> NodeId {
        NodeId::from_bytes([n; 20])
    }

    fn config(nodes: u8) -> ShardConfig {
        let parent = |n: u8| (n > 0).then(|| id(0));
        ShardConfig {
            failover: Failover { lease_ms: 100, ..Failover::default() },
            ..ShardConfig::new(
                ClusterUid("u".into()),
                0,
                Epoch(1),
                id(0),
                (0..nodes)
                    .map(|n| Member { id: id(n), name: format!("a-0-{n}"), parent: parent(n) })
                    .collect(),
                SlotSet::all(),
            )
        }
    }

    /// `answers` holds the send times of the pings answered by nodes 1, 2, 3 and so on.
    fn lease(nodes: u8, answers: &[Option<u64>], witness: Option<u64>) -> u64 {
        let granted = |node: NodeId| answers.get(usize::from(node.as_bytes()[0]) - 1).copied().flatten();
        until(&config(nodes), id(0), granted, witness)
    }

    #[test]
    fn a_lease_lasts_as_long_as_a_majority_promised() {
        assert_eq!(lease(1, &[], None), u64::MAX, "it is the majority");
        assert_eq!(lease(2, &[None], None), 0);
        assert_eq!(lease(2, &[Some(5)], None), 105);
        assert_eq!(lease(2, &[None], Some(7)), 107, "the operator is the third voter of two nodes");
        assert_eq!(lease(2, &[Some(5)], Some(7)), 107, "either is enough");
        assert_eq!(lease(3, &[None, Some(5)], None), 105);
        assert_eq!(lease(3, &[None, None], Some(7)), 0, "of three nodes the operator is none");
        assert_eq!(lease(4, &[Some(5), Some(9), None], None), 105);
        assert_eq!(lease(4, &[Some(5), None, None], Some(9)), 105);
        assert_eq!(lease(5, &[Some(5), Some(9), Some(3), None], None), 105);
    }

    #[test]
    fn while_memberships_overlap_both_must_promise() {
        let mut config = config(3);
        config.overlap = vec![Electorate { voters: [0, 3, 4].map(id).to_vec(), copies: 0 }];
        let with = |answers: &[u8]| {
            until(&config, id(0), |node| answers.contains(&node.as_bytes()[0]).then_some(5), None)
        };
        assert_eq!(with(&[1, 2]), 0);
        assert_eq!(with(&[1, 3]), 105);
    }

    #[test]
    fn who_keeps_writing_needs_no_lease() {
        let mut config = config(3);
        config.failover.on_isolation = OnIsolation::KeepWriting;
        assert_eq!(until(&config, id(0), |_| None, None), u64::MAX);
    }
}
