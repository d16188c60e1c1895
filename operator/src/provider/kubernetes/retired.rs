//! The StatefulSets of surplus shards that were deleted. Kubernetes deletes their pods a moment later, and until then the nodes look
//! well. If the shard is wanted again in that moment, they must get no slots: the data would go with them.

use std::collections::BTreeSet;
use std::sync::Mutex;

use kube::ResourceExt;
use kv_core::plan::Presence;

use super::build::Cluster;
use super::lock;
use super::stores::Stores;
use crate::provider::SightedNode;

/// The UIDs of these StatefulSets.
#[derive(Debug, Default)]
pub(super) struct Retired(Mutex<BTreeSet<String>>);

impl Retired {
    /// Takes note of a StatefulSet that is about to be deleted. Returns false if an earlier pass has deleted it.
    pub(super) fn add(&self, uid: &str) -> bool {
        lock(&self.0).insert(uid.to_owned())
    }

    /// Takes note that it stays after all.
    pub(super) fn keep(&self, uid: &str) {
        lock(&self.0).remove(uid);
    }

    /// Shows their nodes as stopped on purpose, and forgets the StatefulSets of which nothing is left.
    pub(super) fn mark(&self, cluster: &Cluster, stores: &Stores, nodes: &mut [SightedNode]) {
        let mut retired = lock(&self.0);
        if retired.is_empty() {
            return;
        }
        let sets = stores.sets_of(&(cluster.namespace.clone(), cluster.name.clone()));
        let mut left: BTreeSet<_> = sets.iter().filter_map(|set| set.uid()).collect();
        for node in nodes {
            let Some(pod) = stores.pods.get(&cluster.namespace, &node.name) else { continue };
            let Some(owner) = pod.owner_references().iter().find(|owner| retired.contains(&owner.uid)) else {
                continue;
            };
            left.insert(owner.uid.clone());
            node.renewed = !node.machine_silent;
            if node.presence != Presence::Exited {
                node.presence = Presence::Leaving;
            }
        }
        retired.retain(|uid| left.contains(uid));
    }
}
