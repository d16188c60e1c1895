//! Tracks the deleted StatefulSets of surplus shards. Their nodes look healthy until Kubernetes deletes the
//! pods a moment later. If the shard is added back in that window, these nodes must not receive slots,
//! because the data would be lost with them.

use std::collections::BTreeSet;
use std::sync::Mutex;

use kube::ResourceExt;
use kv_engine::lock;
use kv_engine::provider::SightedNode;
use kv_plan::Presence;

use super::build::DesiredCluster;
use super::stores::Stores;

/// UIDs of the deleted StatefulSets.
#[derive(Debug, Default)]
pub(super) struct Retired(Mutex<BTreeSet<String>>);

impl Retired {
    /// Records a StatefulSet that is about to be deleted. Returns false if an earlier pass already deleted
    /// it.
    pub(super) fn add(&self, uid: &str) -> bool {
        lock(&self.0).insert(uid.to_owned())
    }

    /// Records that a StatefulSet was not deleted after all.
    pub(super) fn keep(&self, uid: &str) {
        lock(&self.0).remove(uid);
    }

    /// Marks the nodes of deleted StatefulSets as deliberately stopping, and forgets StatefulSets that are
    /// completely gone.
    pub(super) fn mark(&self, cluster: &DesiredCluster, stores: &Stores, nodes: &mut [SightedNode]) {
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
