//! `kubectl kv restart`.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, ListParams, Patch, PatchParams};
use kube::{Client, ResourceExt};
use kv_api::KvCluster;
use kv_kubernetes::lifecycle::instance;
use kv_kubernetes::{explain, names};
use serde_json::json;

use super::Failure;
use super::restart::{Instance, Place};

/// A handle to a KvCluster and its pods on the API server.
pub(super) struct Pods {
    clusters: Api<KvCluster>,
    pods: Api<Pod>,
    name: String,
}

impl Pods {
    pub(super) fn of(client: &Client, namespace: &str, name: String) -> Self {
        let (clusters, pods) =
            (Api::namespaced(client.clone(), namespace), Api::namespaced(client.clone(), namespace));
        Self { clusters, pods, name }
    }
}

impl Place for Pods {
    async fn observe(&self) -> Result<(KvCluster, BTreeMap<String, Instance>), Failure> {
        let mut instances = BTreeMap::new();
        for label in [names::CLUSTER, names::PROXY_OF] {
            let own = ListParams::default().labels(&format!("{label}={}", self.name));
            let pods = self.pods.list(&own).await.map_err(|error| explain(&error))?;
            let is_own = |pod: &&Pod| {
                label == names::PROXY_OF || names::node_of(&self.name, &pod.name_any()).is_some()
            };
            instances
                .extend(pods.iter().filter(is_own).filter_map(|pod| Some((pod.name_any(), instance(pod)?))));
        }
        Ok((self.clusters.get(&self.name).await.map_err(|error| explain(&error))?, instances))
    }

    async fn annotate(&self, name: &str, value: &str) -> Result<(), Failure> {
        let patch = Patch::Merge(json!({ "metadata": { "annotations": { name: value } } }));
        let written = self.clusters.patch_metadata(&self.name, &PatchParams::default(), &patch).await;
        Ok(written.map(drop).map_err(|error| explain(&error))?)
    }
}
