//! A KvCluster as users see it. These types are deliberately independent of the operator's, so that renaming
//! a field breaks a test.

use std::collections::BTreeMap;

use serde::Deserialize;

/// The object, as `kubectl get kvc -o json` and `kv-operator local status -o json` show it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct View {
    /// The object metadata.
    pub metadata: Metadata,
    /// The observed status.
    pub status: Status,
}

/// The part of the metadata that tests look at.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Metadata {
    /// The KvCluster's name.
    pub name: String,
    /// Incremented on each spec change.
    pub generation: i64,
    /// Set once deletion of the KvCluster has been requested.
    pub deletion_timestamp: Option<String>,
    /// The annotations, which include user requests to the operator.
    pub annotations: BTreeMap<String, String>,
}

/// The cluster status.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    /// The generation that the status describes.
    pub observed_generation: i64,
    /// The status conditions, such as Ready, Progressing and Degraded.
    pub conditions: Vec<Condition>,
    /// A one-word summary of the conditions.
    pub state: String,
    /// Ready nodes, such as `6/6`.
    pub ready: String,
    /// Serving masters, such as `3/3`.
    pub masters: String,
    /// The shards.
    pub shards: Vec<Shard>,
    /// Migrated slots out of the total to migrate.
    pub moved: Option<String>,
    /// Current and past slot migrations.
    pub moves: Vec<Move>,
    /// The proxies.
    pub proxy: Option<Proxies>,
    /// The most recent failovers and switchovers.
    pub failovers: Vec<Failover>,
}

/// A failover record.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Failover {
    /// Why the master was replaced.
    pub reason: String,
}

/// The proxies of a cluster.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Proxies {
    /// Where clients connect.
    pub address: String,
    /// Ready proxies, such as `2/2`.
    pub ready: String,
    /// The status of each proxy.
    pub instances: Vec<Proxy>,
}

/// A proxy.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Proxy {
    /// The proxy's name, which is also its pod name.
    pub name: String,
    /// Why the proxy is not ready.
    pub problem: Option<String>,
}

/// A current or past slot migration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Move {
    /// The source shard.
    pub from: u16,
    /// The target shard.
    pub to: u16,
    /// The current phase.
    pub state: String,
    /// How long writes were paused, such as `12ms`.
    pub pause: Option<String>,
}

/// A condition.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Condition {
    /// The condition type, such as `Ready`.
    #[serde(rename = "type")]
    pub kind: String,
    /// True, False or Unknown.
    pub status: String,
    /// Machine-readable reason.
    pub reason: String,
    /// Human-readable message.
    pub message: String,
}

/// A shard.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Shard {
    /// Zero-based shard index.
    pub index: u16,
    /// Increases with each change to the shard configuration.
    pub epoch: u64,
    /// Name of the master.
    pub master: Option<String>,
    /// The slots that the shard serves, as ranges.
    pub slots: Vec<String>,
    /// The nodes.
    pub nodes: Vec<Node>,
    /// The external source, if any.
    pub source: Option<Source>,
}

/// An external server that a shard replicates from.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Source {
    /// Whether the initial sync is complete and replication is streaming.
    pub following: bool,
    /// Replication lag in bytes.
    pub lag_bytes: Option<u64>,
    /// The current error, if any.
    pub problem: Option<String>,
}

/// A node.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Node {
    /// The node's name, which is also its pod name.
    pub name: String,
    /// The node's random ID.
    pub id: Option<String>,
    /// Master or Replica.
    pub role: Option<String>,
    /// The node's upstream.
    pub parent: Option<String>,
    /// The node's state, such as `Ready`.
    pub state: String,
    /// The age of a replica's data, such as `1.5s`.
    pub lag: Option<String>,
}

impl View {
    /// The condition of this type.
    #[must_use]
    pub fn condition(&self, kind: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.kind == kind)
    }

    /// Whether the condition exists and is True.
    #[must_use]
    pub fn holds(&self, kind: &str) -> bool {
        self.condition(kind).is_some_and(|condition| condition.status == "True")
    }

    /// Whether a condition's message names the node, and contains `text`.
    #[must_use]
    pub fn reports(&self, node: &str, text: &str) -> bool {
        self.status.conditions.iter().any(|one| one.message.contains(node) && one.message.contains(text))
    }

    /// Whether the Ready condition is True.
    #[must_use]
    pub fn ready(&self) -> bool {
        self.holds("Ready")
    }

    /// Whether the cluster has converged on the current spec, with `shards` shards of `nodes` ready nodes
    /// each.
    #[must_use]
    pub fn settled(&self, shards: usize, nodes: usize) -> bool {
        let whole = |shard: &Shard| {
            shard.master.is_some()
                && shard.nodes.len() == nodes
                && shard.nodes.iter().all(|node| node.state == "Ready")
                && shard.nodes.iter().filter(|node| node.role.as_deref() == Some("Master")).count() == 1
        };
        self.status.observed_generation == self.metadata.generation
            && self.ready()
            && !self.holds("Progressing")
            && !self.holds("Degraded")
            && self.status.shards.len() == shards
            && self.status.shards.iter().all(whole)
    }

    /// The address of the proxies, if there are `count` of them and all are ready.
    #[must_use]
    pub fn proxy(&self, count: usize) -> Option<&str> {
        let are_ready =
            |all: &&Proxies| all.ready == format!("{count}/{count}") && all.instances.len() == count;
        self.status.proxy.as_ref().filter(are_ready).map(|all| all.address.as_str())
    }

    /// The name of a shard's master.
    #[must_use]
    pub fn master(&self, shard: usize) -> Option<&str> {
        self.status.shards.get(shard)?.master.as_deref()
    }

    /// Epoch of a shard's config; 0 if there is none.
    #[must_use]
    pub fn epoch(&self, shard: usize) -> u64 {
        self.status.shards.get(shard).map_or(0, |shard| shard.epoch)
    }

    /// The role of the named node.
    #[must_use]
    pub fn role(&self, node: &str) -> Option<&str> {
        self.nodes().find(|one| one.name == node)?.role.as_deref()
    }

    /// All nodes.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.status.shards.iter().flat_map(|shard| &shard.nodes)
    }

    /// Maps each replica's name to its upstream's name.
    #[must_use]
    pub fn parents(&self) -> BTreeMap<&str, &str> {
        self.nodes().filter_map(|node| Some((node.name.as_str(), node.parent.as_deref()?))).collect()
    }

    /// The number of replication hops from the master to each node in a shard, sorted.
    #[must_use]
    pub fn depths(&self, shard: usize) -> Vec<usize> {
        let parents = self.parents();
        let nodes = self.status.shards.get(shard).map_or(&[][..], |shard| shard.nodes.as_slice());
        let mut depths: Vec<usize> = nodes
            .iter()
            .map(|node| {
                let up = std::iter::successors(Some(node.name.as_str()), |name| parents.get(name).copied());
                up.take(nodes.len() + 1).count() - 1
            })
            .collect();
        depths.sort_unstable();
        depths
    }

    /// A one-line summary for test output.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut text = format!(
            "{} (generation {}, observed {})",
            self.status.state, self.metadata.generation, self.status.observed_generation
        );
        for condition in &self.status.conditions {
            text += &format!(
                "; {}={} {}: {}",
                condition.kind, condition.status, condition.reason, condition.message
            );
        }
        for shard in &self.status.shards {
            text += &format!("; shard {} epoch {} master {:?}:", shard.index, shard.epoch, shard.master);
            for node in &shard.nodes {
                let role = node.role.as_deref().unwrap_or("-");
                text += &format!(" {} {role} {}", node.name, node.state);
            }
        }
        for proxy in self.status.proxy.iter().flat_map(|all| &all.instances) {
            text += &format!("; {}: {}", proxy.name, proxy.problem.as_deref().unwrap_or("ready"));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(status: &str) -> View {
        let text = format!(r#"{{"metadata": {{"name": "a", "generation": 2}}, "status": {status}}}"#);
        serde_json::from_str(&text).unwrap()
    }

    const SETTLED: &str = r#"{"observedGeneration": 2, "state": "Ready", "conditions": [{"type": "Ready", "status": "True"}],
        "shards": [{"index": 0, "epoch": 1, "master": "a-0-1", "nodes": [
            {"name": "a-0-0", "role": "Replica", "parent": "a-0-2", "state": "Ready"},
            {"name": "a-0-1", "role": "Master", "state": "Ready"},
            {"name": "a-0-2", "role": "Replica", "parent": "a-0-1", "state": "Ready"}]}]}"#;

    #[test]
    fn settled_needs_all_of_it() {
        assert!(view(SETTLED).settled(1, 3));
        assert!(!view(SETTLED).settled(1, 2), "a node too many");
        assert!(
            !view(&SETTLED.replace("\"observedGeneration\": 2", "\"observedGeneration\": 1")).settled(1, 3)
        );
        assert!(!view(&SETTLED.replace("\"True\"", "\"False\"")).settled(1, 3));
        assert!(
            !view(&SETTLED.replacen("\"state\": \"Ready\"}", "\"state\": \"Syncing\"}", 1)).settled(1, 3)
        );
        assert!(!view("{}").settled(1, 3));
    }

    #[test]
    fn depths_follow_the_parents() {
        assert_eq!(view(SETTLED).depths(0), [0, 1, 2]);
    }
}
