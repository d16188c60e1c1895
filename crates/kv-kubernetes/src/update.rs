//! Determines how each pod reaches the spec: in place, by a restart, or with new storage.

use k8s_openapi::jiff::Timestamp;
use kv_api::memory;
use kv_engine::provider::{Inventory, RESIZE_NEEDS_RESTART, Refusal, SightedNode, list_nodes};
use kv_plan::{Problem, Template};
use kv_sizing::Dimension;

use super::KubernetesProvider;
use super::build::DesiredCluster;
use super::resize::{self, Resize, State};
use super::storage::Storage;
use super::{trouble, volumes};

impl KubernetesProvider {
    /// Marks the nodes that need new storage or cannot be resized in place, and describes the update. `cluster`
    /// has the storage that may be applied.
    pub(super) fn see_updates(&self, cluster: &DesiredCluster, inventory: &mut Inventory) {
        Storage::of(cluster, &self.stores).add_to(inventory);
        inventory.lacks_volumes = Storage::of(&self.desired(), &self.stores).lacks_volumes();
        let pods = self.stores.pods_of(&(cluster.namespace.clone(), cluster.name.clone()));
        inventory.is_out_of_memory = pods.iter().any(|pod| trouble::is_node_out_of_memory(pod));
        let resizes = resize::find(cluster, &self.stores, Timestamp::now());
        inventory.nodes.iter_mut().for_each(|node| mark_failed_resize(&resizes, node));
        let failure = resizes.iter().find_map(|resize| match &resize.state {
            State::Failed(why) => Some(why.clone()),
            _ => None,
        });
        let too_large = self.exceeds_hosts(cluster).map(|refused| {
            let kept = memory::limit(refused.kept.as_ref()).map(|bytes| (Dimension::Memory, bytes));
            Refusal { problem: refused.problem, kept: kept.into_iter().collect() }
        });
        inventory.refusals = too_large.into_iter().chain(self.admission.refusals()).collect();
        inventory.problems.extend(inventory.refusals.iter().map(|refusal| refusal.problem.clone()));
        if let Some(refusal) = inventory.refusals.first() {
            inventory.update = Some(refusal.problem.clone());
        } else if self.admission.withholds_pod_settings() {
            let message = "the new pod settings are being checked against the namespace's limits".to_owned();
            inventory.update = Some(Problem { reason: "OutdatedNodes".to_owned(), message });
        } else if let Some(why) = failure.or_else(|| self.revisions.resize_obstacle().map(str::to_owned)) {
            let message = format!(
                "the new resources need a rolling update, because pods cannot be resized in place: {why}"
            );
            inventory.update = Some(Problem { reason: RESIZE_NEEDS_RESTART.to_owned(), message });
            inventory.advice.extend(inventory.update.clone());
        } else if !resizes.is_empty() || self.revisions.has_resizes() {
            let pods = list_nodes(resizes.iter().map(|resize| resize.pod.as_str()));
            let message =
                format!("resizing pods without a restart{}{pods}", if pods.is_empty() { "" } else { ": " });
            inventory.update = Some(Problem { reason: "Resizing".to_owned(), message });
        } else {
            let claims = self.stores.claims_of(&(cluster.namespace.clone(), cluster.name.clone()));
            inventory.update = volumes::expansion(cluster, &inventory.workloads, &claims);
        }
    }

    /// Like [`Self::see_updates`], for one node.
    pub(super) fn mark_update(&self, cluster: &DesiredCluster, node: &mut SightedNode) {
        Storage::of(cluster, &self.stores).mark(node);
        mark_failed_resize(&resize::find(cluster, &self.stores, Timestamp::now()), node);
    }
}

pub(super) fn mark_failed_resize(resizes: &[Resize], node: &mut SightedNode) {
    let has_failed = |resize: &Resize| resize.pod == node.name && matches!(resize.state, State::Failed(_));
    if node.template == Template::Current && resizes.iter().any(has_failed) {
        node.template = Template::Outdated;
    }
}
