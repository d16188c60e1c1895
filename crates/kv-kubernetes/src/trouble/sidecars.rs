//! Reports running sidecars that keep the pods of ready nodes unready, which stops a rolling update.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kv_api::template::NODE;
use kv_engine::lock;
use kv_engine::provider::list_nodes;
use kv_plan::Problem;

use super::containers::{all, is_in_template};
use crate::build::DesiredCluster;

/// How long a sidecar may stay unready after its node has become ready.
const TIMEOUT: Duration = Duration::from_secs(60);

/// When each pod was first seen with a ready node and an unready sidecar, keyed by UID. A pod's status lacks that time.
#[derive(Debug, Default)]
pub(crate) struct UnreadySidecars(Mutex<BTreeMap<Option<String>, Instant>>);

fn unready_sidecar(pod: &Pod) -> Option<&str> {
    all(pod).find(|container| container.name == NODE && container.ready)?;
    let mut unready = all(pod).filter(|container| !container.ready);
    let sidecar =
        unready.find(|container| container.state.as_ref().is_some_and(|state| state.running.is_some()))?;
    pod.metadata.deletion_timestamp.is_none().then_some(sidecar.name.as_str())
}

impl UnreadySidecars {
    /// Returns one problem for all pods whose sidecars are overdue.
    pub fn problem(&self, cluster: &DesiredCluster, pods: &[Arc<Pod>], now: Instant) -> Option<Problem> {
        let found: Vec<_> = pods.iter().filter_map(|pod| Some((pod, unready_sidecar(pod)?))).collect();
        let mut since = lock(&self.0);
        *since =
            found.iter().map(|(pod, _)| (pod.uid(), since.get(&pod.uid()).copied().unwrap_or(now))).collect();
        let is_overdue = |pod: &Pod| since.get(&pod.uid()).is_some_and(|since| now >= *since + TIMEOUT);
        let overdue: Vec<_> = found.into_iter().filter(|(pod, _)| is_overdue(pod)).collect();
        drop(since);
        let (first, container) = *overdue.first()?;
        let affected = overdue.iter().filter(|(_, name)| *name == container);
        let pods = list_nodes(affected.filter_map(|(pod, _)| pod.metadata.name.as_deref()));
        let advice = match is_in_template(cluster, container) {
            true => "correct it or its readiness probe in spec.podTemplate".to_owned(),
            false => format!("see `kubectl logs {} -c {container}`", first.name_any()),
        };
        let message = format!("the container {container} is not ready in {pods}; {advice}");
        Some(Problem { reason: "PodNotStarting".to_owned(), message })
    }
}
