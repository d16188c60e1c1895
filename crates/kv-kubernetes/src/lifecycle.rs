//! Implements `spec.state`, `spec.updates` and restart requests on Kubernetes.
//!
//! A hibernated cluster keeps all objects except those for `kv-backup`, with its StatefulSets and Deployment
//! scaled to zero. A paused cluster's objects are not reconciled. Outside the update windows, the proxy
//! Deployment is paused: Kubernetes still scales it and replaces lost pods, but does not roll out changes.

use std::sync::Arc;
use std::time::Instant;

use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, Patch, PatchParams};
use kube::{Resource, ResourceExt};
use kv_api::lifecycle::{RESTARTED, Restarts};
use kv_api::{KvClusterSpec, WantedState};
use kv_engine::delegation::operations::Instance;
use kv_engine::lock;
use kv_engine::provider::{Applied, Inventory, SightedNode, SightedProxy};
use kv_plan::{Presence, Template};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::build::{Built, DesiredCluster, Kind};
use super::endpoints;
use super::retries::Object;
use super::stores::{Key, Stores};
use super::{Error, KubernetesProvider, apply, hidden, names, proxies};

/// Annotation on a hibernated StatefulSet: the number of nodes to restore when it resumes.
const HIBERNATED_NODES: &str = "kvcluster.io/hibernated-nodes";

/// The provider's lifecycle instructions and last observed rollout state.
#[derive(Debug, Default)]
pub(super) struct Orders {
    /// Whether the engine lets the nodes of a hibernating cluster stop.
    pub stops_nodes: bool,
    pub restarts: Restarts,
    /// The rollout state at the last reconciliation.
    rollout: ProxyRollout,
}

/// Rollout state of the proxy Deployment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProxyRollout {
    pub(super) is_paused: bool,
    /// Time of the last restart request.
    restarted: Option<String>,
}

impl ProxyRollout {
    /// Returns the Deployment's current rollout state.
    pub(crate) fn present(cluster: &DesiredCluster, stores: &Stores) -> Self {
        let live = stores.deployments.get(&cluster.namespace, &names::proxy(&cluster.name));
        let Some(spec) = live.as_ref().and_then(|live| live.spec.as_ref()) else { return Self::default() };
        let annotations = spec.template.metadata.as_ref().and_then(|metadata| metadata.annotations.as_ref());
        Self {
            is_paused: spec.paused == Some(true),
            restarted: annotations.and_then(|all| all.get(RESTARTED)).cloned(),
        }
    }

    /// Returns the desired rollout state at `now`.
    pub fn wanted(cluster: &DesiredCluster, stores: &Stores, restarts: &Restarts, now: Timestamp) -> Self {
        let pods = stores.proxies.of(&key(cluster));
        let is_alive = |pod: &&Arc<Pod>| {
            let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
            pod.metadata.deletion_timestamp.is_none() && !matches!(phase, Some("Failed" | "Succeeded"))
        };
        let oldest = pods.iter().filter(is_alive).filter_map(|pod| created(pod)).min();
        let is_closed = cluster.spec.updates.at(now).is_closed();
        let requested = restarts.due(None, || oldest, now);
        Self {
            // A Deployment that is created paused never creates any pods.
            is_paused: is_closed
                && oldest.is_some()
                && requested.is_none()
                && !are_proxies_broken(cluster, stores, now),
            // Keep the time in the template, or removing the request would restart the proxies again.
            restarted: requested.map(|time| time.to_string()).or(Self::present(cluster, stores).restarted),
        }
    }
}

/// Whether a proxy cannot start, or none is serving. A new template may fix that, unlike a failed Kubernetes
/// node.
fn are_proxies_broken(cluster: &DesiredCluster, stores: &Stores, now: Timestamp) -> bool {
    let mut inventory = Inventory::default();
    proxies::add_to(&mut inventory, cluster, stores, now);
    let cannot_start = |proxy: &SightedProxy| proxy.problem.is_some() && proxy.presence != Presence::Running;
    inventory
        .proxies
        .is_some_and(|proxies| proxies.outage.is_some() || proxies.instances.iter().any(cannot_start))
}

/// Returns the number of nodes with which a hibernated StatefulSet resumes, or `None` if it is not
/// hibernated. The annotation alone is not conclusive, because the operator cannot remove it if another field
/// manager wrote it, for example during a restore.
pub(super) fn hibernated_nodes(set: &StatefulSet) -> Option<i32> {
    set.spec.as_ref()?.replicas.filter(|replicas| *replicas == 0)?;
    set.annotations().get(HIBERNATED_NODES)?.parse().ok()
}

/// Adjusts the desired objects for `spec.state` and the proxy rollout state.
pub(super) fn adjust(cluster: &DesiredCluster, rollout: &ProxyRollout, objects: &mut [Built]) {
    let hibernates = cluster.spec.state == WantedState::Hibernated;
    for Built { kind, name, object } in objects {
        let mut set = |path: &str, fields: Value| {
            if let Some(part) = object.pointer_mut(path) {
                names::merge(part, fields);
            }
        };
        if *kind == Kind::Deployment && *name == names::proxy(&cluster.name) {
            if let Some(time) = &rollout.restarted {
                set("/spec/template/metadata/annotations", json!({ RESTARTED: time }));
            }
            match (hibernates, rollout.is_paused) {
                (true, _) => set("/spec", json!({ "replicas": 0 })),
                (false, true) => set("/spec", json!({ "paused": true })),
                (false, false) => {}
            }
        } else if *kind == Kind::StatefulSet && hibernates {
            // Otherwise scaling to zero would delete the volumes if the retention policy is Delete.
            set("/spec/persistentVolumeClaimRetentionPolicy", json!({ "whenScaled": "Retain" }));
            let nodes = object.pointer_mut("/spec/replicas").map(|nodes| std::mem::replace(nodes, json!(0)));
            if let Some(nodes) = nodes {
                names::annotate(object, HIBERNATED_NODES, &nodes.to_string());
            }
        }
    }
}

fn key(cluster: &DesiredCluster) -> Key {
    (cluster.namespace.clone(), cluster.name.clone())
}

fn created(pod: &Pod) -> Option<Timestamp> {
    pod.metadata.creation_timestamp.as_ref().map(|time| time.0)
}

/// When a pod was created and whether it is ready. Returns `None` for a terminated pod. Evicted pods remain until they are garbage collected.
pub fn instance(pod: &Pod) -> Option<Instance> {
    let status = pod
        .status
        .as_ref()
        .filter(|status| !matches!(status.phase.as_deref(), Some("Failed" | "Succeeded")))?;
    let is_ready = status.conditions.iter().flatten().any(|one| one.type_ == "Ready" && one.status == "True");
    Some(Instance { started: created(pod)?, is_ready })
}

/// Whether all StatefulSets are hibernated.
pub fn is_hibernated(cluster: &DesiredCluster, stores: &Stores) -> bool {
    let sets = stores.sets_of(&key(cluster));
    !sets.is_empty() && sets.iter().all(|set| hibernated_nodes(set).is_some())
}

/// Whether a user has requested a restart of this pod.
pub fn is_restart_due(restarts: &Restarts, stores: &Stores, namespace: &str, node: &str) -> bool {
    let created = || created(hidden::shown(stores, namespace, node)?.as_ref());
    restarts.due(Some(node), created, Timestamp::now()).is_some()
}

fn paused_proxies(cluster: &DesiredCluster, stores: &Stores) -> Option<Arc<Deployment>> {
    let live = stores.deployments.get(&cluster.namespace, &names::proxy(&cluster.name));
    live.filter(|live| live.spec.as_ref().is_some_and(|spec| spec.paused == Some(true)))
}

/// Whether a proxy rollout is waiting for an update window.
pub fn are_proxies_deferred(cluster: &DesiredCluster, stores: &Stores) -> bool {
    let live = paused_proxies(cluster, stores);
    let status = live.as_ref().and_then(|live| live.status.as_ref());
    status.is_some_and(|status| status.updated_replicas.unwrap_or(0) < status.replicas.unwrap_or(0))
}

/// Returns the last applied spec, which stays in effect during a pause.
pub fn applied_spec(cluster: &DesiredCluster, stores: &Stores) -> Option<KvClusterSpec> {
    let config = stores.configs.get(&cluster.namespace, &names::config(&cluster.name))?;
    config.owner_references().iter().find(|owner| owner.uid == cluster.uid)?;
    serde_json::from_str(config.annotations().get(names::VALID_SPEC)?).ok()
}

/// Describes the changes that pausing the cluster makes.
pub fn pause_changes(cluster: &DesiredCluster, stores: &Stores) -> Vec<String> {
    let patches = pause_patches(cluster, stores).into_iter();
    patches.map(|((kind, name), _)| format!("update {kind} {name} to pause the cluster")).collect()
}

/// Returns the patches for a pause. They store the spec, so that the next operator knows about the pause even
/// if the spec is invalid by then, and they retain volumes in case someone scales down a StatefulSet for
/// maintenance.
fn pause_patches(cluster: &DesiredCluster, stores: &Stores) -> Vec<(Object, Value)> {
    let is_own = |owners: &[OwnerReference]| owners.iter().any(|owner| owner.uid == cluster.uid);
    let spec = serde_json::to_string(&cluster.spec).unwrap_or_default();
    let config = stores.configs.get(&cluster.namespace, &names::config(&cluster.name));
    let config = config
        .filter(|live| {
            is_own(live.owner_references()) && live.annotations().get(names::VALID_SPEC) != Some(&spec)
        })
        .map(|live| {
            let patch = json!({ "metadata": { "annotations": { names::VALID_SPEC: spec } } });
            ((Kind::ConfigMap.name(), live.name_any()), patch)
        });
    let deletes = |set: &&Arc<StatefulSet>| {
        let policy =
            set.spec.as_ref().and_then(|spec| spec.persistent_volume_claim_retention_policy.as_ref());
        is_own(set.owner_references())
            && policy.is_some_and(|policy| policy.when_scaled.as_deref() == Some("Delete"))
    };
    let retain = json!({ "spec": { "persistentVolumeClaimRetentionPolicy": { "whenScaled": "Retain" } } });
    let sets = stores.sets_of(&key(cluster));
    let sets =
        sets.iter().filter(deletes).map(|set| ((Kind::StatefulSet.name(), set.name_any()), retain.clone()));
    config.into_iter().chain(sets).chain(budget_patches(cluster, stores)).collect()
}

/// Returns the patches that remove a temporary block on evictions, which would last while objects are not reconciled.
fn budget_patches(cluster: &DesiredCluster, stores: &Stores) -> Vec<(Object, Value)> {
    let budgets = stores.budgets_of(&key(cluster));
    let own =
        budgets.iter().filter(|budget| budget.owner_references().iter().any(|it| it.uid == cluster.uid));
    own.filter_map(|budget| {
        Some(((Kind::PodDisruptionBudget.name(), budget.name_any()), endpoints::unblock_evictions(budget)?))
    })
    .collect()
}

impl KubernetesProvider {
    /// Whether a user has requested a restart of this pod.
    pub(super) fn is_restart_requested(&self, namespace: &str, node: &str) -> bool {
        is_restart_due(&lock(&self.orders).restarts, &self.stores, namespace, node)
    }

    /// Marks a node as outdated if a user has requested its restart.
    pub(super) fn mark_restart(&self, namespace: &str, node: &mut SightedNode) {
        if node.template == Template::Current && self.is_restart_requested(namespace, &node.name) {
            node.template = Template::Outdated;
        }
    }

    /// Marks the nodes in `inventory` that are due for a restart, and hides a proxy rollout that is
    /// deliberately paused.
    pub(super) fn see_lifecycle(&self, cluster: &DesiredCluster, inventory: &mut Inventory) {
        inventory.nodes.iter_mut().for_each(|node| self.mark_restart(&cluster.namespace, node));
        let Some(proxies) = &mut inventory.proxies else { return };
        let ready =
            paused_proxies(cluster, &self.stores).and_then(|live| live.status.as_ref()?.ready_replicas);
        if ready.is_some_and(|ready| ready >= i32::from(proxies.wanted)) {
            proxies.rollout = None;
        }
    }

    /// Returns the desired proxy rollout state. A change forces all objects to be compared again.
    pub(super) fn proxy_rollout(&self, cluster: &DesiredCluster, now: Timestamp) -> ProxyRollout {
        let mut orders = lock(&self.orders);
        let rollout = ProxyRollout::wanted(cluster, &self.stores, &orders.restarts, now);
        let has_changed = std::mem::replace(&mut orders.rollout, rollout.clone()) != rollout;
        drop(orders);
        if has_changed {
            lock(&self.memory).clean = None;
        }
        rollout
    }

    /// Whether objects must be left unchanged: during a pause, and until the nodes of a hibernating cluster
    /// are allowed to stop.
    pub(super) fn leaves_objects(&self, cluster: &DesiredCluster) -> bool {
        match cluster.spec.state {
            WantedState::Running => false,
            WantedState::Paused => true,
            WantedState::Hibernated => !lock(&self.orders).stops_nodes,
        }
    }

    /// Applies only the changes that a pause requires. `secrets` is the retry key for the Secret check, which
    /// continues during a pause.
    pub(super) async fn apply_pause(&self, cluster: &DesiredCluster, secrets: &Object) -> Applied<Error> {
        let mut applied = Applied::default();
        let patches = if cluster.spec.state == WantedState::Paused {
            pause_patches(cluster, &self.stores)
        } else {
            budget_patches(cluster, &self.stores)
        };
        for (object, patch) in &patches {
            let write = async || match object.0 {
                kind if kind == Kind::ConfigMap.name() => {
                    self.merge::<ConfigMap>(cluster, object, patch).await
                }
                kind if kind == Kind::StatefulSet.name() => {
                    self.merge::<StatefulSet>(cluster, object, patch).await
                }
                _ => self.merge::<PodDisruptionBudget>(cluster, object, patch).await,
            };
            if self.attempt(object.clone(), patch.to_string(), write).await.is_some() {
                self.metrics.wrote(object.0);
                lock(&self.memory).retries.wrote(object.clone(), patch.to_string(), None, Instant::now());
            }
        }
        self.inquiry.ask(&self.client, &cluster.namespace, Instant::now()).await;
        let mut memory = lock(&self.memory);
        let is_needed = |object: &Object| object == secrets || patches.iter().any(|(own, _)| own == object);
        memory.retries.keep(is_needed, Instant::now());
        memory.clean = None;
        applied.failures = memory.retries.errors(Instant::now());
        (applied.retry, applied.pending) = (memory.retries.next(), !patches.is_empty());
        applied
    }

    async fn merge<K>(
        &self,
        cluster: &DesiredCluster,
        (kind, name): &Object,
        patch: &Value,
    ) -> Result<(), Error>
    where
        K: Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>,
        K: Clone + DeserializeOwned + std::fmt::Debug,
    {
        let api: Api<K> = Api::namespaced(self.client.clone(), &cluster.namespace);
        let params = PatchParams { field_manager: Some(names::MANAGER.into()), ..PatchParams::default() };
        let written = api.patch(name, &params, &Patch::Merge(patch)).await;
        Ok(written.map(drop).map_err(|source| apply::failed("patch", kind, name, source))?)
    }
}
