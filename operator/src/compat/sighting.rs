//! The backward-compatible type for the cluster state that a provider observes.

use std::collections::{BTreeMap, BTreeSet};

use kv_api::released_struct;
use kv_engine::provider::{Inventory, SightedNode, SightedProxies};
use kv_plan::{Condition, Problem, Vote, Workload};

released_struct! {
    /// A cluster's state, as observed by its provider.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Sighting for Inventory {
        /// The workloads that exist.
        pub workloads: Vec<Workload>,
        /// The nodes that exist.
        pub nodes: Vec<SightedNode>,
        /// Shards that have existed for a while and have no volume that predates their workload.
        pub new_shards: BTreeSet<u16>,
        /// Shards with workload changes that Kubernetes has not processed yet. Until it does, outdated nodes may
        /// appear up to date.
        pub settling: BTreeSet<u16>,
        /// The operator's last vote in each shard.
        pub votes: BTreeMap<u16, Vote>,
        /// Problems that the nodes cannot report themselves. They make the cluster Degraded.
        pub problems: Vec<Problem>,
        /// Reasons why starting nodes are delayed.
        pub waits: Vec<Problem>,
        /// Recommendations for a working cluster. Each becomes a Warning event.
        pub advice: Vec<Problem>,
        /// Conditions that only the provider can evaluate.
        pub conditions: Vec<Condition> => each,
        /// The proxies, or `None` if none are configured.
        pub proxies: Option<SightedProxies>,
    }
    newer { ..Default::default() }
}

impl Sighting {
    /// The shards that have a workload or a node.
    #[must_use]
    pub fn shards(&self) -> BTreeSet<u16> {
        let nodes = self.nodes.iter().map(|node| node.shard);
        self.workloads.iter().map(|workload| workload.shard).chain(nodes).collect()
    }
}

fn each<A, B: From<A>>(values: Vec<A>) -> Vec<B> {
    values.into_iter().map(B::from).collect()
}
