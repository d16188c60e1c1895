//! Removes a node's pod so that its StatefulSet recreates it.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::{Api, DeleteParams, Preconditions};
use kube::{Resource, ResourceExt};
use kv_engine::provider::SightedNode;
use kv_plan::Template;

use super::build::DesiredCluster;
use super::evict::Outcome;
use super::priority::VOTES;
use super::storage::Storage;
use super::{Error, KubernetesProvider, apply, claims, hidden, names, view, volumes};

impl KubernetesProvider {
    /// Removes a pod, provided that it has not changed since it was observed. A pod that never worked is
    /// deleted regardless of disruption budgets, because nothing depends on it.
    ///
    /// `replaces_storage` also deletes an outdated PVC. That happens only after an eviction was allowed, so an
    /// operator that stops in between leaves a node that is still outdated.
    pub(super) async fn replace_pod(
        &self,
        node: &str,
        seen: Template,
        replaces_storage: bool,
    ) -> Result<bool, Error> {
        VOTES.give_way().await;
        let cluster = self.with_applicable_storage();
        let sets = self.stores.sets_of(&(cluster.namespace.clone(), cluster.name.clone()));
        let Some(pod) = hidden::shown(&self.stores, &cluster.namespace, node) else { return Ok(true) };
        let mut now = view::node(&cluster.name, &cluster.namespace, &pod, &sets);
        if let Some(now) = &mut now {
            self.mark_update(&cluster, now);
            self.mark_restart(&cluster.namespace, now);
        }
        let Some(now) = now.filter(|now| now.template == seen && seen != Template::Current) else {
            return Ok(true);
        };
        let claim = Storage::of(&cluster, &self.stores).replaceable_claim(&now);
        let claim = claim.filter(|claim| {
            replaces_storage && (seen == Template::Outdated || volumes::capacity(claim).is_none())
        });
        if cluster.spec.replicas_per_shard == 0
            && claim.is_none()
            && claims::is_deleted(&cluster, &self.stores, node)
        {
            // Removing the pod would destroy the only copy of the data.
            return Ok(false);
        }
        let is_removed = self.remove_pod(&cluster, &pod, &now).await?;
        if let Some(claim) = claim.filter(|_| is_removed) {
            self.delete::<PersistentVolumeClaim>("PersistentVolumeClaim", &claim).await?;
        }
        Ok(is_removed)
    }

    /// Evicts an outdated pod, or deletes a stuck one. Returns false if that must be retried later.
    async fn remove_pod(
        &self,
        cluster: &DesiredCluster,
        pod: &Pod,
        seen: &SightedNode,
    ) -> Result<bool, Error> {
        let node = seen.name.as_str();
        if seen.template == Template::Outdated {
            if self.revisions.holds_back(node)
                || !self.restarts.check(&self.client, cluster, &self.stores, seen).await
            {
                return Ok(false);
            }
            let budget = self.stores.budget(&cluster.namespace, &names::shard(&cluster.name, seen.shard));
            let version = budget.and_then(|budget| budget.resource_version());
            match self.evictions.evict(pod, version).await {
                Ok(Outcome::Evicted) => {
                    self.metrics.wrote("Pod");
                    return Ok(true);
                }
                Ok(Outcome::Later) => return Ok(false),
                Ok(Outcome::Impossible) => {}
                Err(source) => return Err(apply::failed("evict", "Pod", node, source).into()),
            }
        }
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &cluster.namespace);
        let only = Preconditions { uid: pod.uid(), resource_version: pod.resource_version() };
        match api.delete(node, &DeleteParams { preconditions: Some(only), ..DeleteParams::default() }).await {
            Ok(_) => self.metrics.wrote("Pod"),
            Err(kube::Error::Api(status)) if status.code == 409 => return Ok(false),
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(source) => return Err(apply::failed("delete", "Pod", node, source).into()),
        }
        Ok(true)
    }

    /// Deletes a node's PVC and then its pod. Kubernetes keeps the PVC until the pod has stopped, after which
    /// the StatefulSet recreates both.
    pub(super) async fn wipe_node(&self, node: &str) -> Result<(), Error> {
        let (namespace, name) = (self.desired().namespace.clone(), claims::name(node));
        if let Some(claim) = self.stores.claims.get(&namespace, &name) {
            self.delete::<PersistentVolumeClaim>("PersistentVolumeClaim", &claim).await?;
        } else if self.desired().volume().is_some() {
            // The watch misses PVCs that a user created without the cluster label.
            let mut claim = PersistentVolumeClaim::default();
            claim.metadata.name = Some(name);
            self.delete("PersistentVolumeClaim", &claim).await?;
        }
        match hidden::shown(&self.stores, &namespace, node) {
            Some(pod) => self.delete::<Pod>("Pod", &pod).await,
            None => Ok(()),
        }
    }

    /// Deletes an object, unless it is already gone or has been recreated.
    async fn delete<K>(&self, kind: &'static str, object: &K) -> Result<(), Error>
    where
        K: Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>,
        K: Clone + std::fmt::Debug + serde::de::DeserializeOwned,
    {
        let api: Api<K> = Api::namespaced(self.client.clone(), &self.desired().namespace);
        let (name, only) = (object.name_any(), Preconditions { uid: object.uid(), resource_version: None });
        match api.delete(&name, &DeleteParams { preconditions: Some(only), ..DeleteParams::default() }).await
        {
            Ok(_) => self.metrics.wrote(kind),
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => {}
            Err(source) => return Err(apply::failed("delete", kind, &name, source).into()),
        }
        Ok(())
    }
}
