//! The KvOperation controller.

use futures::{StreamExt, stream};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::{Api, DeleteParams, Patch, PatchParams, Preconditions};
use kube::runtime::reflector::{ObjectRef, Store};
use kv_api::KvCluster;
use kv_api::kv_operation::KvOperation;
use kv_engine::delegation::operations::{Observation, has_work, plan};
use serde_json::json;
use tokio::time::sleep;

use super::{CONCURRENCY, Cache, Failures, Managed, Operator, PERIOD, by_cluster};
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
            let Some(all) = cache.state() else { continue };
            let (mut groups, managed) =
                (by_cluster(&all, |operation| &operation.spec.cluster), self.managed());
            // A cluster without operations may have the request of a deleted one.
            managed.keys().for_each(|key| _ = groups.entry(key.clone()).or_default());
            let mut steps = Vec::new();
            for (key, operations) in &groups {
                let (cluster, cached) =
                    (managed.get(key), clusters.get(&ObjectRef::new(&key.1).within(&key.0)));
                // A KvCluster without an engine is about to start, or is managed by another operator.
                if cluster.is_some() || cached.is_none() {
                    let step = self.reconcile_operations(
                        key,
                        cluster,
                        operations,
                        has_work(operations, cached.as_deref()),
                    );
                    steps.push(failures.attempt(key, "the KvOperations", step));
                }
            }
            stream::iter(steps).buffer_unordered(CONCURRENCY).count().await;
        }
    }

    async fn reconcile_operations(
        &self,
        key: &Key,
        cluster: Option<&Managed>,
        operations: &[&KvOperation],
        has_work: bool,
    ) -> kube::Result<()> {
        if has_work {
            self.advance(key, cluster, operations).await?;
        } else if let Some(cluster) = cluster {
            cluster.delegation.request_drill(None);
        }
        for operation in operations.iter().filter(|operation| operation.is_expired(Timestamp::now())) {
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
        for (operation, status) in &plan.statuses {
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
