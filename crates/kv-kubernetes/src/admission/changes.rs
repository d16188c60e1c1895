//! Finds the differences between a desired cluster and its objects that admission control may refuse. This module is pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use kube::ResourceExt;
use kv_api::template::NODE;
use kv_api::{External, ExternalType, KvClusterSpec, Proxy};
use kv_engine::provider::ClientRoute;
use kv_plan::Workload;

use super::quota::{self, Proxies};
use crate::build::DesiredCluster;
use crate::storage::Storage;
use crate::stores::{Key, Stores, unfolded};
use crate::{lifecycle, memory, names, view};

/// A desired state, and what exists instead.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Changes {
    pub cluster: Arc<DesiredCluster>,
    pub workloads: Vec<Workload>,
    /// The cluster with the present pod settings, if they differ.
    pub old_pods: Option<DesiredCluster>,
    /// The cluster with the present storage, if a change of it has yet to begin.
    pub old_storage: Option<DesiredCluster>,
    /// The part of `workloads` that needs no additional pod.
    pub present: Vec<Workload>,
    /// The cluster with the present number and size of proxies, if more or larger ones are wanted.
    pub old_proxies: Option<DesiredCluster>,
}

impl Changes {
    pub fn find(cluster: Arc<DesiredCluster>, workloads: &[Workload], stores: &Stores) -> Self {
        let (sizes, applied) = (shard_sizes(&cluster, stores), lifecycle::applied_spec(&cluster, stores));
        // Nothing can be harmed before the first pod exists, and the API server has the last word on that pod.
        let is_new = sizes.values().all(|nodes| *nodes == 0);
        Self {
            old_pods: old_pods(&cluster, applied.as_ref(), stores),
            old_storage: Storage::of(&cluster, stores).before_change(),
            present: if is_new { workloads.to_vec() } else { present(&cluster.spec, workloads, &sizes) },
            old_proxies: old_proxies(&cluster, applied.as_ref(), stores).filter(|_| !is_new),
            workloads: workloads.to_vec(),
            cluster,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.old_pods.is_none()
            && self.old_storage.is_none()
            && self.old_proxies.is_none()
            && self.present == self.workloads
    }
}

pub(super) fn specified_workloads(cluster: &DesiredCluster) -> Vec<Workload> {
    let nodes = cluster.spec.replicas_per_shard + 1;
    (0..cluster.spec.shards).map(|shard| Workload { shard, nodes }).collect()
}

/// The number of nodes in each existing shard. A shard whose StatefulSet is being created again still has its pods or its
/// disruption budget.
fn shard_sizes(cluster: &DesiredCluster, stores: &Stores) -> BTreeMap<u16, u16> {
    let key: Key = (cluster.namespace.clone(), cluster.name.clone());
    let budgets = stores.budgets_of(&key);
    let shards = budgets.iter().filter_map(|budget| names::shard_of_set(&cluster.name, &budget.name_any()));
    let mut sizes: BTreeMap<_, _> = shards.map(|shard| (shard, 0)).collect();
    for (shard, ordinal) in
        stores.pods_of(&key).iter().filter_map(|pod| names::node_of(&cluster.name, &pod.name_any()))
    {
        let nodes = sizes.entry(shard).or_default();
        *nodes = ordinal.saturating_add(1).max(*nodes);
    }
    let sets = stores.sets_of(&key);
    sizes.extend(
        sets.iter().filter_map(|set| view::workload(&cluster.name, set)).map(|one| (one.shard, one.nodes)),
    );
    sizes
}

/// Restoring a StatefulSet that someone has deleted or scaled to zero does not count as growth.
fn present(spec: &KvClusterSpec, workloads: &[Workload], sizes: &BTreeMap<u16, u16>) -> Vec<Workload> {
    let usual =
        sizes.values().copied().filter(|nodes| *nodes > 0).fold(spec.replicas_per_shard + 1, u16::min);
    let existing = workloads.iter().filter(|workload| sizes.range(workload.shard..).next().is_some());
    let size = |shard| sizes.get(&shard).copied().unwrap_or(0).max(usual);
    existing.map(|&Workload { shard, nodes }| Workload { shard, nodes: nodes.min(size(shard)) }).collect()
}

/// Returns `cluster` with the settings of `other` that determine the nodes' pods.
pub(super) fn with_pods_of(cluster: &DesiredCluster, other: &DesiredCluster) -> DesiredCluster {
    let mut result = with_pod_fields(cluster, &other.spec);
    result.image.clone_from(&other.image);
    result
}

/// Returns the cluster with the applied external access while a change of its host ports has not been admitted.
pub(crate) fn with_applied_host_ports(cluster: Arc<DesiredCluster>, stores: &Stores) -> Arc<DesiredCluster> {
    let applied = cluster.spec.external().and_then(|_| lifecycle::applied_spec(&cluster, stores));
    let Some(applied) = applied.filter(|applied| host_ports(applied) != host_ports(&cluster.spec)) else {
        return cluster;
    };
    let mut kept = Arc::unwrap_or_clone(cluster);
    kept.spec.service = applied.service;
    Arc::new(kept)
}

fn host_ports(spec: &KvClusterSpec) -> Option<&External> {
    spec.external().filter(|external| external.kind == ExternalType::HostPort)
}

fn with_pod_fields(cluster: &DesiredCluster, spec: &KvClusterSpec) -> DesiredCluster {
    let mut result = cluster.clone();
    let own = &mut result.spec;
    own.resources.clone_from(&spec.resources);
    own.image.clone_from(&spec.image);
    own.image_pull_secrets.clone_from(&spec.image_pull_secrets);
    own.scheduling.clone_from(&spec.scheduling);
    own.pod_template.clone_from(&spec.pod_template);
    if host_ports(own) != host_ports(spec) {
        own.service.get_or_insert_default().external = spec.external().cloned().map(Box::new);
    }
    result
}

/// Names the spec fields in which the pods of two clusters differ.
pub(super) fn pod_fields(one: &DesiredCluster, other: &DesiredCluster) -> Vec<&'static str> {
    let (a, b) = (&one.spec, &other.spec);
    let fields = [
        ("spec.resources", a.resources != b.resources),
        ("spec.image", one.image != other.image),
        ("spec.imagePullSecrets", a.image_pull_secrets != b.image_pull_secrets),
        ("spec.scheduling", a.scheduling != b.scheduling),
        ("spec.podTemplate", a.pod_template != b.pod_template),
        ("spec.service.external", host_ports(a) != host_ports(b)),
    ];
    fields.into_iter().filter_map(|(field, differs)| differs.then_some(field)).collect()
}

fn old_pods(
    cluster: &DesiredCluster,
    applied: Option<&KvClusterSpec>,
    stores: &Stores,
) -> Option<DesiredCluster> {
    let set = stores.sets_of(&(cluster.namespace.clone(), cluster.name.clone())).into_iter().next()?;
    let containers = unfolded(&set).spec?.template.spec?.containers;
    let mut old = with_pod_fields(cluster, applied.unwrap_or(&cluster.spec));
    // The operator's default image is not part of the spec.
    let image = || containers.iter().find(|container| container.name == NODE)?.image.clone();
    old.image = old.spec.image.clone().or_else(image).unwrap_or(old.image);
    let resources = memory::resources(containers);
    if applied.is_none()
        && old.spec.resources.as_ref().is_some_and(|new| !quota::has_amounts_of(resources.as_ref(), new))
    {
        old.spec.resources = resources;
    }
    (!pod_fields(cluster, &old).is_empty()).then_some(old)
}

/// Returns `cluster` with as many proxies as `other`, and with their resources.
pub(super) fn with_proxies_of(cluster: &DesiredCluster, other: &DesiredCluster) -> DesiredCluster {
    DesiredCluster { route: other.route, ..with_proxy_fields(cluster, &other.spec) }
}

fn with_proxy_fields(cluster: &DesiredCluster, spec: &KvClusterSpec) -> DesiredCluster {
    let mut result = cluster.clone();
    result.spec.proxy = cluster.spec.proxy.as_deref().zip(spec.proxy.as_deref()).map(|(own, other)| {
        Box::new(Proxy { replicas: other.replicas, resources: other.resources.clone(), ..own.clone() })
    });
    result
}

fn old_proxies(
    cluster: &DesiredCluster,
    applied: Option<&KvClusterSpec>,
    stores: &Stores,
) -> Option<DesiredCluster> {
    let mut old = with_proxy_fields(cluster, applied?);
    let has_deployment = stores.deployments.get(&cluster.namespace, &names::proxy(&cluster.name)).is_some();
    if old.route == ClientRoute::NodesAndProxies && !has_deployment {
        old.route = ClientRoute::Nodes;
    }
    Proxies::of(cluster).exceeds(&Proxies::of(&old)).then_some(old)
}
