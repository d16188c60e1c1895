//! The dashboard's view of all clusters (the "board"), and the subset that is sent to the browser. Only a few
//! spec fields are sent, because others can contain passwords.

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_api::annotations::switchover_request;
use kv_api::{KvCluster, KvClusterStatus, NodeHealth, ShardStatus};
use serde_json::{Map, Value, json};

use crate::reach::Node;

/// The current state of all clusters.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Board {
    /// Clusters keyed by a URL-safe ID, or `None` until the first listing completes.
    pub clusters: Option<BTreeMap<String, Arc<Seen>>>,
    /// Why the displayed cluster state may be stale.
    pub problem: Option<String>,
}

/// The observed state of one cluster.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Seen {
    /// The cluster's namespace or directory.
    pub place: String,
    /// The KvCluster, without the status fields that may be stale.
    pub cluster: KvCluster,
    /// Reasons why the status may be stale.
    pub caveats: Vec<String>,
    /// Information that the user has no permission to see.
    pub hidden: Vec<String>,
    pub processes: Vec<Process>,
}

/// The pod or process of a node or a proxy.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Process {
    pub node: Node,
    pub is_proxy: bool,
    /// Placement details, in the format of `status -o json`.
    pub details: Value,
}

impl Board {
    pub(super) fn get(&self, id: &str) -> Option<Arc<Seen>> {
        self.clusters.as_ref()?.get(id).cloned()
    }

    /// The list of clusters.
    pub(super) fn listed(&self) -> Value {
        let summaries = |all: &BTreeMap<String, Arc<Seen>>| {
            all.iter().map(|(id, seen)| seen.summary(id)).collect::<Value>()
        };
        json!({ "clusters": self.clusters.as_ref().map(summaries), "problem": self.problem })
    }
}

impl Seen {
    pub fn name(&self) -> &str {
        self.cluster.metadata.name.as_deref().unwrap_or_default()
    }

    /// Returns a version that uniquely identifies the spec, even if the cluster is recreated under the same
    /// name.
    pub(super) fn version(&self) -> String {
        let meta = &self.cluster.metadata;
        format!("{}/{}", meta.uid.as_deref().unwrap_or_default(), meta.generation.unwrap_or_default())
    }

    /// The fields of `spec.restore` that select this cluster's archive. They contain only the names of Secrets.
    pub(super) fn restore_source(&self) -> Option<Value> {
        // Only validation ensures that the URLs contain no credentials.
        self.cluster.validate().ok()?;
        let backup = self.cluster.spec.backup.as_ref()?;
        Some(json!({ "store": backup.store, "encryption": backup.encryption, "cluster": self.name() }))
    }

    fn summary(&self, id: &str) -> Value {
        let (meta, spec, none) = (&self.cluster.metadata, &self.cluster.spec, KvClusterStatus::default());
        let status = self.cluster.status.as_ref().unwrap_or(&none);
        let usages = || status.shards.iter().filter_map(|shard| shard.usage.as_ref());
        let sum = |of: fn(&kv_api::ShardUsage) -> u64| usages().map(of).fold(0, u64::saturating_add);
        let is_down = |shard: &&ShardStatus| {
            let mut down = shard.nodes.iter().filter(|node| node.state == NodeHealth::Down);
            down.any(|node| shard.master.as_ref() == Some(&node.name))
        };
        json!({
            "id": id, "name": self.name(), "place": self.place,
            "shardCount": self.cluster.counts().0, "replicas": self.cluster.counts().1,
            "state": status.phase().map_or_else(|| json!(status.state), Value::from),
            "isOutdated": status.observed_generation.zip(meta.generation).is_some_and(|(seen, requested)| seen < requested),
            "hasTiering": spec.has_tiering(), "isDeleted": meta.deletion_timestamp.is_some(),
            "ready": status.ready, "masters": status.masters, "conditions": status.conditions, "caveats": self.caveats,
            "mastersDown": status.shards.iter().filter(is_down).count(),
            "keys": sum(|usage| usage.keys), "usedBytes": sum(|usage| usage.used_bytes),
            "commandsPerSecond": sum(|usage| usage.commands_per_second),
            "fullest": usages().filter_map(|usage| Some(usage.used_bytes as f64 / usage.max_bytes?.max(1) as f64)).reduce(f64::max),
        })
    }

    /// Returns all data that the cluster's views display.
    pub(super) fn detail(&self, id: &str) -> Value {
        let (spec, none) = (&self.cluster.spec, KvClusterStatus::default());
        let status = self.cluster.status.as_ref().unwrap_or(&none);
        let processes: Map<_, _> =
            self.processes.iter().map(|one| (one.node.name.clone(), one.details.clone())).collect();
        let advice = spec.memory_advice().into_iter().chain(spec.proxy_advice()).chain(spec.network_advice());
        let more = json!({
            "topology": status.topology, "acknowledge": spec.replication.acknowledge.mode,
            "readsFrom": spec.proxy.as_ref().map(|proxy| proxy.reads.from).unwrap_or_default(),
            "areMovesPaused": spec.rebalance.paused, "hasBackups": spec.backup.is_some(),
            "wishes": switchover_request::pending(&self.cluster.metadata), "advice": advice.collect::<Vec<_>>(), "hidden": self.hidden,
            "targetShards": status.target_shards, "shards": status.shards, "moved": status.moved, "moves": status.moves, "failovers": status.failovers,
            "proxy": status.proxy, "processes": processes,
        });
        super::events::joined(self.summary(id), more)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A cluster with `shards` shards, each with a master and a replica. Load increases with the shard index.
    pub(in crate::dashboard) fn seen(shards: u16) -> Seen {
        let shard = |index: u16| {
            let node = |ordinal, role| json!({ "name": format!("a-{index}-{ordinal}"), "role": role, "state": "Ready" });
            json!({
                "index": index, "master": format!("a-{index}-0"), "usage": { "commandsPerSecond": index },
                "nodes": [node(0, "Master"), node(1, "Replica")],
            })
        };
        let cluster = json!({
            "apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster",
            "metadata": { "name": "a", "annotations": { "note": "PLANTED" } },
            "spec": { "shards": shards, "config": { "masterauth": "PLANTED" } },
            "status": { "shards": (0..shards).map(shard).collect::<Value>() },
        });
        let process = |name| Process {
            node: Node { name, ips: Vec::new(), port: 1 },
            is_proxy: false,
            details: Value::Null,
        };
        let names = (0..shards).flat_map(|shard| [0, 1].map(|ordinal| format!("a-{shard}-{ordinal}")));
        Seen {
            place: "market".into(),
            cluster: serde_json::from_value(cluster).unwrap(),
            caveats: Vec::new(),
            hidden: Vec::new(),
            processes: names.map(process).collect(),
        }
    }

    #[test]
    fn a_page_gets_neither_directives_nor_annotations() {
        let text = seen(1).detail("id").to_string();
        assert!(text.contains("a-0-1") && !text.contains("PLANTED"), "{text}");
    }
}
