//! User requests to rebuild a node from an empty volume. A request is a per-shard annotation on the KvCluster
//! that names the node. The operator removes it when it acts, or replaces the value with the reason if it
//! rejects the request.

use kv_types::policy::Acknowledge;

use crate::{NodeHealth, NodeStatus, ShardStatus};

/// Prefix of the annotation name, followed by the shard index.
pub const PREFIX: &str = "kvcluster.io/rebuild-";

/// Prefix of the value of a rejected request, followed by the reason.
pub const REFUSED: &str = "refused: ";

/// The name of the annotation for a shard.
pub fn annotation(shard: u16) -> String {
    format!("{PREFIX}{shard}")
}

/// Why a rebuild request was rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the cluster has no such node")]
    NoNode,
    #[error("it has the only copy of its shard's data; raise spec.replicasPerShard first")]
    OnlyCopy,
    #[error(
        "its shard has no serving master, so this node may have the only copy of some writes; bring the \
         master back first"
    )]
    NoMaster,
    #[error("it is the master, and no replica is in sync to take over")]
    NoSuccessor,
    #[error("it has since become the master; try again")]
    Master,
    #[error("its shard would lose its quorum; bring back {} first", .0.join(", "))]
    Quorum(Vec<String>),
    #[error(
        "writes would stop: each needs {needed} copies, and the other nodes in sync can hold {left}; wait for more nodes, or raise \
         spec.replicasPerShard"
    )]
    Copies { needed: u16, left: usize },
}

/// Checks that a shard keeps its data and its quorum without this node. A master must switch over first.
pub fn check(shard: &ShardStatus, acknowledge: Acknowledge, name: &str) -> Result<(), Refusal> {
    let node = shard.nodes.iter().find(|node| node.name == name).ok_or(Refusal::NoNode)?;
    if shard.nodes.len() == 1 {
        return Err(Refusal::OnlyCopy);
    }
    let is_ready = |node: &NodeStatus| node.state == NodeHealth::Ready;
    let master = shard.nodes.iter().find(|node| Some(&node.name) == shard.master.as_ref());
    let master = master.filter(|master| is_ready(master)).ok_or(Refusal::NoMaster)?;
    let others = || shard.nodes.iter().filter(|other| other.name != name && other.role.is_some());
    let left = others().filter(|other| is_ready(other)).count();
    if master.name == name && left == 0 {
        return Err(Refusal::NoSuccessor);
    }
    // Wiping a node that is already unresponsive or out of sync does not weaken the shard.
    let silent: Vec<_> = others().filter(|other| !answers(other)).map(|other| other.name.clone()).collect();
    // Half of the members are enough, because the operator also votes if their number is even.
    let members = others().count() + 1;
    if answers(node) && node.role.is_some() && (silent.len() + 1) * 2 > members {
        return Err(Refusal::Quorum(silent));
    }
    match acknowledge {
        Acknowledge::Quorum { copies, .. } if is_ready(node) && left < usize::from(copies) => {
            Err(Refusal::Copies { needed: copies, left })
        }
        _ => Ok(()),
    }
}

fn answers(node: &NodeStatus) -> bool {
    !matches!(node.state, NodeHealth::Down | NodeHealth::Starting | NodeHealth::Stray | NodeHealth::Leaving)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A shard whose first node is the master.
    fn shard(states: &str) -> ShardStatus {
        let node = |(ordinal, state): (usize, &str)| {
            let role = if ordinal == 0 { "Master" } else { "Replica" };
            json!({ "name": format!("a-0-{ordinal}"), "role": role, "state": state })
        };
        let nodes: Vec<_> = states.split(' ').enumerate().map(node).collect();
        serde_json::from_value(json!({ "index": 0, "master": "a-0-0", "nodes": nodes })).unwrap()
    }

    #[test]
    fn a_node_is_rebuilt_only_if_its_shard_can_do_without_it() {
        let (lax, quorum) = (Acknowledge::Async, Acknowledge::Quorum { copies: 2, timeout_ms: 1000 });
        let copies = || Err(Refusal::Copies { needed: 2, left: 1 });
        for (states, acknowledge, node, expected) in [
            ("Ready Ready", lax, 1, Ok(())),
            ("Ready Ready", lax, 0, Ok(())),
            ("Ready Ready Ready", quorum, 0, Ok(())),
            ("Ready Down", quorum, 1, Ok(())),
            ("Ready DiskFull", quorum, 1, Ok(())),
            ("Ready Ready Down", quorum, 2, Ok(())),
            ("Ready Ready", lax, 2, Err(Refusal::NoNode)),
            ("Ready", lax, 0, Err(Refusal::OnlyCopy)),
            ("Down Syncing", lax, 1, Err(Refusal::NoMaster)),
            ("Ready Syncing", lax, 0, Err(Refusal::NoSuccessor)),
            ("Ready Ready Down", lax, 1, Err(Refusal::Quorum(vec!["a-0-2".into()]))),
            ("Ready Ready", quorum, 1, copies()),
            ("Ready Ready Syncing", quorum, 1, copies()),
        ] {
            assert_eq!(
                check(&shard(states), acknowledge, &format!("a-0-{node}")),
                expected,
                "{states}: {node}"
            );
        }
    }
}
