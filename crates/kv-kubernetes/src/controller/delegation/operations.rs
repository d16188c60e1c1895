//! The KvOperation controller.

use futures::{FutureExt, StreamExt, stream};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::{Api, DeleteParams, Patch, PatchParams, Preconditions};
use kube::runtime::reflector::Store;
use kv_api::KvCluster;
use kv_api::kv_operation::KvOperation;
use kv_engine::delegation::operations::{Observation, has_work, plan};
use serde_json::json;
use tokio::time::sleep;

use super::{
    CONCURRENCY, Cache, Failures, MAX_WRITES, Managed, Operator, PERIOD, by_cluster, cached, without_cluster,
};
use crate::controller::size;
use crate::lifecycle::instance;
use crate::names;
use crate::stores::Key;

impl Operator {
    /// Never returns.
    pub(super) async fn keep_operations(&self, cache: &Cache<KvOperation>, clusters: &Store<KvCluster>) {
        let failures = Failures::default();
        loop {
            sleep(PERIOD).await;
            // An operation that the operator cannot see must not count as deleted.
            if cache.is_listed() != Some(true) {
                continue;
            }
            let all = cache.store.state();
            let (mut groups, managed) =
                (by_cluster(&all, |operation| &operation.spec.cluster), self.managed());
            // A cluster without operations may have the request of a deleted one.
            let steps = stream::iter(&managed).map(|(key, cluster)| {
                let operations = groups.remove(key).unwrap_or_default();
                let step = async move {
                    let Some(cached) = cached(clusters, key) else { return Ok(()) };
                    if self.is_due(key, cluster, &operations, &cached) {
                        self.advance(key, Some(cluster), &operations).await?;
                    }
                    self.delete_expired(key, &operations).await
                };
                failures.attempt(key, "the KvOperations", step)
            });
            steps.buffer_unordered(CONCURRENCY).count().boxed().await;
        }
    }

    /// Fails the KvOperations whose KvCluster does not exist. Never returns.
    pub(super) async fn keep_operations_without_cluster(
        &self,
        cache: &Cache<KvOperation>,
        clusters: &Store<KvCluster>,
    ) {
        let failures = Failures::default();
        loop {
            sleep(PERIOD).await;
            let all = cache.store.state();
            let groups = by_cluster(&all, |operation| &operation.spec.cluster);
            for (key, operations) in without_cluster(groups, clusters) {
                let step = async {
                    if has_work(&operations, None) {
                        self.advance(&key, None, &operations).await?;
                    }
                    self.delete_expired(&key, &operations).await
                };
                failures.attempt(&key, "the KvOperations", step).await;
            }
        }
    }

    /// Whether the cached KvCluster calls for a write. If not, an operation is waiting, which needs no API requests.
    fn is_due(&self, key: &Key, cluster: &Managed, operations: &[&KvOperation], cached: &KvCluster) -> bool {
        if !has_work(operations, Some(cached)) {
            cluster.delegation.request_drill(None);
            return false;
        }
        let plan = plan(operations, Some(&self.observe(key, cached.clone(), cluster)), Timestamp::now());
        let is_due = !plan.annotations.is_empty() || !plan.statuses.is_empty();
        if !is_due {
            cluster.delegation.request_drill(plan.drill_since_ms);
        }
        is_due
    }

    async fn delete_expired(&self, key: &Key, operations: &[&KvOperation]) -> kube::Result<()> {
        let expired = operations.iter().filter(|operation| operation.is_expired(Timestamp::now()));
        for operation in expired.take(MAX_WRITES).collect::<Vec<_>>() {
            let api: Api<KvOperation> = Api::namespaced(self.client.clone(), &key.0);
            let same = Preconditions { uid: operation.uid(), resource_version: None };
            let deleted =
                api.delete(&operation.name_any(), &DeleteParams::default().preconditions(same)).await;
            self.count_write("KvOperation", deleted)?;
        }
        Ok(())
    }

    async fn advance(
        &self,
        key: &Key,
        cluster: Option<&Managed>,
        operations: &[&KvOperation],
    ) -> kube::Result<()> {
        let api: Api<KvCluster> = Api::namespaced(self.client.clone(), &key.0);
        // The cache might not show the last request yet, which would then seem to be lost.
        let seen = match (api.get_opt(&key.1).await?, cluster) {
            (None, _) => None,
            (Some(object), Some(cluster)) if object.uid().as_ref() == Some(&cluster.uid) => {
                Some(self.observe(key, object, cluster))
            }
            (Some(_), _) => return Ok(()),
        };
        let plan = plan(operations, seen.as_ref(), Timestamp::now());
        if let Some(cluster) = cluster {
            cluster.delegation.request_drill(plan.drill_since_ms);
        }
        let mut result = Ok(());
        if let Some(seen) = seen.filter(|_| !plan.annotations.is_empty()) {
            let metadata = json!({ "resourceVersion": seen.cluster.resource_version(), "annotations": plan.annotations });
            let patch = Patch::Merge(json!({ "metadata": metadata }));
            result = self
                .count_write("KvCluster", api.patch_metadata(&key.1, &PatchParams::default(), &patch).await);
        }
        for (operation, status) in plan.statuses.iter().take(MAX_WRITES) {
            result = result.and(self.write_status("KvOperation", *operation, status).await);
        }
        result
    }

    fn observe(&self, key: &Key, mut object: KvCluster, cluster: &Managed) -> Observation {
        let pods = self.stores.pods_of(key);
        let nodes = pods.iter().filter_map(|pod| {
            let (shard, _) = names::node_of(&key.1, pod.metadata.name.as_deref()?)?;
            Some((shard, pod.name_any(), instance(pod)?))
        });
        let nodes: Vec<_> = nodes.collect();
        if let Some(status) = &mut object.status {
            let ready = nodes.iter().filter(|(_, _, instance)| instance.is_ready);
            size::fill(status, ready.map(|(shard, name, _)| (*shard, name.as_str())));
        }
        let backups = match cluster.provider.backup_state() {
            Some(state) => state.present().cloned().map_err(str::to_owned),
            None => Err("kv-backup is not archiving the cluster".to_owned()),
        };
        let instances = nodes.into_iter().map(|(_, name, instance)| (name, instance)).collect();
        Observation { cluster: object, instances, backups }
    }
}
