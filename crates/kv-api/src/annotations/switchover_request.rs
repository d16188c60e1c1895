//! Switchover requests. A request is a per-shard annotation on the KvCluster that names the
//! desired master. The operator removes it once that node is master, or if the shard has no such node. Until
//! then it stays pending unless the user withdraws it.

use std::collections::BTreeMap;

use crate::object::ObjectMeta;

use kv_protocol::shard::Role;

use crate::{KvClusterStatus, NodeHealth, ShardStatus};

/// Prefix of the annotation name, followed by the shard index.
const PREFIX: &str = "kvcluster.io/switchover-";

/// Name of the switchover annotation for a shard.
#[must_use]
pub fn annotation(shard: u16) -> String {
    format!("{PREFIX}{shard}")
}

/// The requested master of each shard, read from an object's annotations.
#[must_use]
pub fn pending(meta: &ObjectMeta) -> BTreeMap<u16, String> {
    let of = |(key, value): (&String, &String)| {
        let shard = key.strip_prefix(PREFIX)?.parse().ok()?;
        (annotation(shard) == *key).then(|| (shard, value.clone()))
    };
    meta.annotations.iter().flatten().filter_map(of).collect()
}

/// Why no switchover target could be chosen.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum NoSuccessor {
    /// There is no such shard.
    #[error("there is no shard {0}")]
    NoShard(u16),
    /// The shard has no such node.
    #[error("shard {shard} has no node {node}; it has {}", .nodes.join(", "))]
    NoNode {
        /// The shard.
        shard: u16,
        /// The requested node.
        node: String,
        /// The nodes of the shard.
        nodes: Vec<String>,
    },
    /// No replica is in sync.
    #[error("shard {0} has no replica that is ready to become master")]
    NoReplica(u16),
}

/// Chooses the switchover target: `to` if given, otherwise the ready replica with the least lag.
///
/// # Errors
/// If there is no such node.
pub fn successor(status: &KvClusterStatus, shard: u16, to: Option<&str>) -> Result<String, NoSuccessor> {
    let of_shard = |one: &&ShardStatus| one.index == shard;
    let found = status.shards.iter().find(of_shard).ok_or(NoSuccessor::NoShard(shard))?;
    if let Some(node) = to {
        return match found.nodes.iter().any(|one| one.name == node) {
            true => Ok(node.to_owned()),
            false => {
                let nodes = found.nodes.iter().map(|one| one.name.clone()).collect();
                Err(NoSuccessor::NoNode { shard, node: node.to_owned(), nodes })
            }
        };
    }
    let ready =
        found.nodes.iter().filter(|node| node.role == Some(Role::Replica) && node.state == NodeHealth::Ready);
    let best = ready.min_by_key(|node| node.lag_bytes.unwrap_or(u64::MAX));
    best.map(|node| node.name.clone()).ok_or(NoSuccessor::NoReplica(shard))
}

/// Whether this node is the shard's master, according to the status.
#[must_use]
pub fn leads(status: &KvClusterStatus, shard: u16, node: &str) -> bool {
    let found = status.shards.iter().find(|one| one.index == shard);
    found.is_some_and(|one| one.master.as_deref() == Some(node))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status() -> KvClusterStatus {
        let node = |name: &str, role: &str, state: &str, lag: u64| serde_json::json!({"name": name, "role": role, "state": state, "lagBytes": lag});
        let nodes = [
            node("a-0-0", "Master", "Ready", 0),
            node("a-0-1", "Replica", "Ready", 9),
            node("a-0-2", "Replica", "Ready", 3),
            node("a-0-3", "Replica", "Down", 0),
        ];
        let shards = [serde_json::json!({"index": 0, "master": "a-0-0", "nodes": nodes})];
        serde_json::from_value(serde_json::json!({"shards": shards})).unwrap()
    }

    #[test]
    fn the_ready_replica_that_is_behind_the_least_is_asked_or_the_one_that_is_named() {
        let status = status();
        assert_eq!(successor(&status, 0, None).unwrap(), "a-0-2");
        assert_eq!(successor(&status, 0, Some("a-0-1")).unwrap(), "a-0-1");
        assert_eq!(successor(&status, 1, None), Err(NoSuccessor::NoShard(1)));
        let text = successor(&status, 0, Some("b-0-1")).unwrap_err().to_string();
        assert_eq!(text, "shard 0 has no node b-0-1; it has a-0-0, a-0-1, a-0-2, a-0-3");
        assert!(leads(&status, 0, "a-0-0") && !leads(&status, 0, "a-0-1"));
    }

    #[test]
    fn wishes_are_read_from_annotations_that_name_a_shard() {
        let annotations = [
            ("kvcluster.io/switchover-0", "a-0-1"),
            ("kvcluster.io/switchover-12", "a-12-0"),
            ("kvcluster.io/switchover-", "x"),
            ("kvcluster.io/switchover-007", "x"),
            ("kvcluster.io/other", "x"),
        ];
        let annotations = annotations.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let meta = ObjectMeta { annotations: Some(annotations.into()), ..ObjectMeta::default() };
        let expected = [(0, "a-0-1".to_owned()), (12, "a-12-0".to_owned())];
        assert_eq!(pending(&meta), expected.into());
    }
}
