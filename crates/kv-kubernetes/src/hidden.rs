//! Finds "hidden" pods, whose labels have been removed. The watches select by label, so such a pod appears to
//! be gone and its StatefulSet no longer counts it. Its node is still running, however, and may be a master.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, Client, ResourceExt};
use kv_engine::lock;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::build::DesiredCluster;
use super::stores::{Key, Stores, containers};
use super::{names, spread};

/// Maximum number of pods looked up per reconciliation pass.
const MAX: usize = 16;

/// Lookup timeout. It is short so that it barely delays failure detection.
const LIMIT: Duration = Duration::from_millis(300);

/// How long a found pod is cached. By then its labels have usually been restored.
const FRESH: Duration = Duration::from_secs(1);

/// Cached lookups of missing pods, keyed by name.
#[derive(Default)]
pub struct Hidden(Mutex<BTreeMap<String, Found>>);

struct Found {
    at: Instant,
    /// Whether the API server responded.
    sure: bool,
    pod: Option<Arc<Pod>>,
}

impl Found {
    fn holds(&self) -> bool {
        (self.sure && self.pod.is_none()) || self.at.elapsed() < FRESH
    }
}

impl Hidden {
    /// Returns the cluster's pods that are missing from the watches. A pod that does not exist is only looked
    /// up once, because a recreated pod has its labels and appears in the watches.
    #[doc(hidden)]
    pub async fn find_pods(
        &self,
        client: &Client,
        cluster: &DesiredCluster,
        stores: &Stores,
    ) -> Vec<Arc<Pod>> {
        let missing = missing(cluster, stores);
        let unknown: Vec<String> = {
            let mut known = lock(&self.0);
            known.retain(|name, found| missing.contains(name) && found.holds());
            missing.iter().filter(|name| !known.contains_key(*name)).take(MAX).cloned().collect()
        };
        if !unknown.is_empty() {
            let api: Api<Pod> = Api::namespaced(client.clone(), &cluster.namespace);
            let lookups = unknown.iter().map(|name| api.get_opt(name));
            let mut answers = timeout(LIMIT, join_all(lookups)).await.unwrap_or_default().into_iter();
            let mut known = lock(&self.0);
            for name in unknown {
                let answer = answers.next().and_then(Result::ok);
                let sure = answer.is_some();
                let pod = answer.flatten().filter(|pod| is_node_pod(cluster, pod)).map(Arc::new);
                known.insert(name, Found { at: Instant::now(), sure, pod });
            }
        }
        lock(&self.0).values().filter_map(|found| found.pod.clone()).collect()
    }
}

/// The names of pods that should exist according to their StatefulSets, and that the watches do not show.
fn missing(cluster: &DesiredCluster, stores: &Stores) -> BTreeSet<String> {
    let key: Key = (cluster.namespace.clone(), cluster.name.clone());
    let sets = stores.sets_of(&key);
    let alive = sets.iter().filter(|set| set.metadata.deletion_timestamp.is_none());
    let wanted = alive.flat_map(|set| {
        let replicas = set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0);
        let name = set.name_any();
        (0..replicas).map(move |ordinal| format!("{name}-{ordinal}"))
    });
    let shown = stores.pods_of(&key);
    let shown: BTreeSet<_> = shown.iter().filter_map(|pod| pod.metadata.name.as_deref()).collect();
    wanted.filter(|name| !shown.contains(name.as_str())).collect()
}

/// The flag that passes the cluster UID to a node.
pub const UID_FLAG: &str = "--kv-cluster-uid";

/// Whether a pod runs a node of this cluster, whatever its labels are.
#[must_use]
pub fn is_node_pod(cluster: &DesiredCluster, pod: &Pod) -> bool {
    let args: Vec<_> = containers(pod).into_iter().filter_map(|one| one.args).flatten().collect();
    let ours = |pair: &[String]| matches!(pair, [flag, uid] if flag == UID_FLAG && *uid == cluster.uid);
    names::node_of(&cluster.name, &pod.name_any()).is_some() && args.windows(2).any(ours)
}

/// Returns the labels to apply if a pod lacks a selector label, or is not marked correctly as temporary.
#[must_use]
pub fn missing_labels(cluster: &DesiredCluster, pod: &Pod) -> Option<Value> {
    let (shard, _) = names::node_of(&cluster.name, pod.metadata.name.as_deref()?)?;
    let mut wanted = names::selector(&cluster.name, Some(shard));
    let is_temporary = spread::is_temporary(cluster, pod);
    if is_temporary {
        names::merge(&mut wanted, json!({ names::TEMPORARY: "true" }));
    }
    let has = |(name, value): (&String, &Value)| pod.labels().get(name).map(String::as_str) == value.as_str();
    // Applying the labels also removes those that are no longer listed.
    let lacks =
        !wanted.as_object()?.iter().all(has) || is_temporary != pod.labels().contains_key(names::TEMPORARY);
    let alive = pod.metadata.deletion_timestamp.is_none();
    (lacks && alive && is_node_pod(cluster, pod)).then_some(wanted)
}

/// Looks up a pod in the watch cache.
#[must_use]
pub fn shown(stores: &Stores, namespace: &str, name: &str) -> Option<Arc<Pod>> {
    stores.pods.get(namespace, name)
}

/// Adds the hidden pods to the watched ones. A pod is listed once, even if the watch has shown it since its lookup.
pub(crate) fn merge(mut watched: Vec<Arc<Pod>>, hidden: &[Arc<Pod>]) -> Vec<Arc<Pod>> {
    for pod in hidden {
        if watched.iter().all(|other| other.metadata.name != pod.metadata.name) {
            watched.push(Arc::clone(pod));
        }
    }
    watched
}
