//! `spec.replication.acknowledge.maxLag`: its quorums, how it reaches the nodes, and what they report about it.
//!
//! A write that is older than the limit is treated like an acknowledged write in a synchronous mode: it must be on
//! enough replicas for every election quorum to include one of them.

use kv_types::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::quorum::Electorate;
use crate::shard::ShardConfig;

/// The directive that carries `maxLag`, in milliseconds.
pub const MAX_LAG: &str = "kv-max-lag";

/// The directive that carries `spec.replication.acknowledge.timeout` while `maxLag` is set, in milliseconds.
pub const MAX_LAG_TIMEOUT: &str = "kv-max-lag-timeout";

/// A node's report on the bound. Releases that send none reject the directives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MaxLagReport {
    /// The limit that the node enforces whenever it is the master.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit_ms: Option<u64>,
    /// Whether the node is a master that refuses writes because the limit is exceeded.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refuses_writes: bool,
}

/// How many of a shard's replicas must be within the limit.
#[must_use]
pub fn replicas_needed(replicas: usize) -> usize {
    replicas.div_ceil(2).max(1)
}

/// The offset that enough replicas have reached. `held` returns a replica's offset in the master's stream.
#[must_use]
pub fn replicated(config: &ShardConfig, held: impl Fn(NodeId) -> Option<u64>) -> u64 {
    let needed = replicas_needed(config.members.len().saturating_sub(1));
    config.electorate().reached(needed, |id| held(id).filter(|_| id != config.master))
}

/// Makes the electorate's elections preserve the writes that are older than the limit too.
#[must_use]
pub fn bounded(electorate: Electorate) -> Electorate {
    let copies = replicas_needed(electorate.voters.len().saturating_sub(1)) + 1;
    let copies = u16::try_from(copies).unwrap_or(u16::MAX);
    // Fewer copies require more voters with live data.
    Electorate {
        copies: if electorate.copies == 0 { copies } else { electorate.copies.min(copies) },
        ..electorate
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::Member;

    #[test]
    fn every_election_includes_a_replica_that_has_the_replicated_writes() {
        let id = |n| NodeId::from_bytes([n; 20]);
        for nodes in 2..=9 {
            let members = (0..nodes).map(|n| Member { id: id(n), name: n.to_string(), parent: None });
            let config = ShardConfig { master: id(0), members: members.collect(), ..ShardConfig::default() };
            let electorate = bounded(config.electorate());
            assert_eq!(electorate.readers(), electorate.majority(true), "an election needs no more voters");
            // The sets of replicas, as bit masks.
            let sets = || (0..1_u16 << nodes).step_by(2);
            for holders in sets() {
                let held = |node: NodeId| Some(u64::from((holders | 1) >> node.as_bytes()[0] & 1));
                let mut quorums = sets().filter(|set| set.count_ones() as usize == electorate.readers());
                let survives = quorums.all(|quorum| quorum & holders != 0);
                assert_eq!(replicated(&config, held) == 1, survives, "{nodes} nodes, {holders:b}");
            }
        }
    }
}
