//! In-memory caches of all clusters' objects, fed by one watch per resource kind.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use futures::{StreamExt, future};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{ConfigMap, Container, PersistentVolumeClaim, Pod, Secret, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::core::PartialObjectMeta;
use kube::runtime::reflector::store::{Writer, WriterDropped};
use kube::runtime::reflector::{ObjectRef, Store};
use kube::runtime::watcher::{self, Event};
use kube::runtime::{WatchStreamExt, reflector};
use kube::{Api, Client, Resource, ResourceExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::build::Kind;
use super::hidden::UID_FLAG;
use super::machines::Machines;
use super::names;
use super::orphans::HOSTNAME_FLAG;
use super::packed::Packed;
use super::settling::keep_address_time;

/// Namespace and name of a KvCluster.
pub type Key = (String, String);

/// How long the operator waits at startup for the list of Deployments.
const LISTING: Duration = Duration::from_secs(2);

/// Wakes the engine of a cluster when one of the cluster's objects changes.
#[derive(Clone, Debug, Default)]
pub struct Wakers(Arc<Mutex<BTreeMap<Key, Arc<Notify>>>>);

impl Wakers {
    /// Registers `notify` for changes to the cluster's objects.
    pub fn insert(&self, key: Key, notify: Arc<Notify>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(key, notify);
    }

    /// Unregisters the cluster's waker.
    pub fn remove(&self, key: &Key) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(key);
    }

    /// Wakes all engines.
    pub fn wake_all(&self) {
        let wakers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        wakers.values().for_each(|notify| notify.notify_one());
    }

    fn wake(&self, label: &str, object: &impl Resource) {
        let meta = object.meta();
        let cluster = meta.labels.as_ref().and_then(|labels| labels.get(label));
        if let (Some(namespace), Some(cluster)) = (&meta.namespace, cluster) {
            let wakers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(notify) = wakers.get(&(namespace.clone(), cluster.clone())) {
                notify.notify_one();
            }
        }
    }
}

/// Cached objects of one kind that have a cluster label. They are indexed by cluster, because each of many
/// clusters looks up its objects in every reconciliation pass.
pub struct Objects<K: Resource<DynamicType = ()> + 'static> {
    /// Signals readiness. It has the objects only if `packed` is `None`.
    pub(crate) store: Store<K>,
    packed: Option<Arc<Packed<K>>>,
    names: Arc<RwLock<Names>>,
    /// The label that names the cluster.
    label: &'static str,
}

impl<K: Resource<DynamicType = ()> + Clone + 'static> Clone for Objects<K> {
    fn clone(&self) -> Self {
        let (store, packed) = (self.store.clone(), self.packed.clone());
        Self { store, packed, names: Arc::clone(&self.names), label: self.label }
    }
}

/// Object names indexed by cluster. May include deleted objects.
#[derive(Debug, Default)]
struct Names {
    known: BTreeMap<Key, BTreeSet<String>>,
    /// Buffer for a listing that is still in progress.
    listed: BTreeMap<Key, BTreeSet<String>>,
    /// Whether `known` has the result of a listing.
    is_complete: bool,
}

impl<K: Resource<DynamicType = ()> + Clone + 'static> Objects<K> {
    /// Wraps a store whose objects have their cluster name in `label`.
    pub fn new(store: Store<K>, label: &'static str) -> Self {
        Self { store, packed: None, names: Arc::default(), label }
    }

    /// Updates the index for a watch event. Must be called before the store applies the event, so that the
    /// index is complete once the store is ready.
    pub fn note(&self, event: &Event<K>) {
        let mut names = self.names.write().unwrap_or_else(PoisonError::into_inner);
        match event {
            Event::Apply(object) => add(&mut names.known, self.label, object),
            Event::Delete(object) => {
                if let Some((key, name)) = place(self.label, object)
                    && let Some(known) = names.known.get_mut(&key)
                {
                    known.remove(&name);
                    if known.is_empty() {
                        names.known.remove(&key);
                    }
                }
            }
            Event::Init => names.listed.clear(),
            Event::InitApply(object) => add(&mut names.listed, self.label, object),
            Event::InitDone => (names.known, names.is_complete) = (std::mem::take(&mut names.listed), true),
        }
    }

    /// Whether the first listing has completed.
    pub(crate) fn is_listed(&self) -> bool {
        self.names.read().unwrap_or_else(PoisonError::into_inner).is_complete
    }

    /// Looks up an object by name.
    #[must_use]
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<K>> {
        match &self.packed {
            Some(packed) => packed.get(namespace, name),
            None => self.store.get(&ObjectRef::new(name).within(namespace)),
        }
    }

    /// Returns a cluster's objects, sorted by name.
    #[must_use]
    pub fn of(&self, key: &Key) -> Vec<Arc<K>> {
        let names = self.names.read().unwrap_or_else(PoisonError::into_inner);
        let objects = names.known.get(key).into_iter().flatten().filter_map(|name| self.get(&key.0, name));
        objects.filter(|object| object.labels().get(self.label) == Some(&key.1)).collect()
    }
}

fn place(label: &str, object: &impl Resource) -> Option<(Key, String)> {
    let meta = object.meta();
    let cluster = meta.labels.as_ref()?.get(label)?;
    Some(((meta.namespace.clone()?, cluster.clone()), meta.name.clone()?))
}

fn add(names: &mut BTreeMap<Key, BTreeSet<String>>, label: &str, object: &impl Resource) {
    if let Some((key, name)) = place(label, object) {
        names.entry(key).or_default().insert(name);
    }
}

/// Caches of all objects that have a cluster label.
#[derive(Clone)]
pub struct Stores {
    /// Node pods.
    pub pods: Objects<Pod>,
    /// Proxy pods.
    pub proxies: Objects<Pod>,
    /// Proxy and `kv-backup` Deployments.
    pub deployments: Objects<Deployment>,
    /// StatefulSets.
    pub sets: Objects<StatefulSet>,
    /// Services.
    pub services: Objects<Service>,
    /// ConfigMaps.
    pub configs: Objects<ConfigMap>,
    /// PodDisruptionBudgets.
    pub budgets: Objects<PodDisruptionBudget>,
    /// NetworkPolicies.
    pub policies: Objects<NetworkPolicy>,
    /// PersistentVolumeClaims.
    pub claims: Objects<PersistentVolumeClaim>,
    /// Kubernetes nodes, if this operator is allowed to watch them.
    pub machines: Machines,
}

impl Stores {
    /// Starts the watches for one namespace or all namespaces. They run until `tasks` is dropped.
    pub fn start(client: &Client, namespace: Option<&str>, wakers: &Wakers, tasks: &mut JoinSet<()>) -> Self {
        let machines = Machines::watch(client, wakers, tasks);
        Self::with_machines(client, namespace, wakers, tasks, machines)
    }

    /// Like [`Self::start`], but shares an existing watch of the Kubernetes nodes.
    #[doc(hidden)]
    pub fn with_machines(
        client: &Client,
        namespace: Option<&str>,
        wakers: &Wakers,
        tasks: &mut JoinSet<()>,
        machines: Machines,
    ) -> Self {
        Self {
            pods: watch(names::CLUSTER, client, namespace, wakers, tasks, trim_pod),
            sets: watch(names::CLUSTER, client, namespace, wakers, tasks, fold),
            services: watch(names::CLUSTER, client, namespace, wakers, tasks, keep_address_time),
            configs: watch(names::CLUSTER, client, namespace, wakers, tasks, |_| ()),
            budgets: watch(names::CLUSTER, client, namespace, wakers, tasks, |_| ()),
            policies: watch(names::CLUSTER, client, namespace, wakers, tasks, |_| ()),
            claims: watch(names::CLUSTER, client, namespace, wakers, tasks, |_| ()),
            proxies: watch(names::PROXY_OF, client, namespace, wakers, tasks, trim_pod),
            deployments: watch(names::CLUSTER, client, namespace, wakers, tasks, |_| ()),
            machines,
        }
    }

    /// Waits for the initial listing of every kind.
    ///
    /// # Errors
    /// Fails if a watch has terminated.
    pub async fn ready(&self) -> Result<(), WriterDropped> {
        self.machines.ready().await;
        // The role in an older chart does not permit this watch, and clusters without proxies do not need it.
        let _in_time = tokio::time::timeout(LISTING, self.deployments.store.wait_until_ready()).await.is_ok();
        futures::try_join!(
            self.proxies.store.wait_until_ready(),
            self.pods.store.wait_until_ready(),
            self.sets.store.wait_until_ready(),
            self.services.store.wait_until_ready(),
            self.configs.store.wait_until_ready(),
            self.budgets.store.wait_until_ready(),
            self.policies.store.wait_until_ready(),
            self.claims.store.wait_until_ready(),
        )
        .map(drop)
    }

    /// The object of this kind and name as JSON.
    #[must_use]
    pub fn get(&self, kind: Kind, namespace: &str, name: &str) -> Option<Value> {
        match kind {
            Kind::ConfigMap => json(&self.configs, namespace, name),
            Kind::Service => json(&self.services, namespace, name),
            Kind::StatefulSet => serde_json::to_value(unfolded(&*self.sets.get(namespace, name)?)).ok(),
            Kind::PodDisruptionBudget => json(&self.budgets, namespace, name),
            Kind::NetworkPolicy => json(&self.policies, namespace, name),
            Kind::Deployment => json(&self.deployments, namespace, name),
        }
    }

    /// Returns a cluster's pods, sorted by name.
    #[must_use]
    pub fn pods_of(&self, key: &Key) -> Vec<Arc<Pod>> {
        self.pods.of(key)
    }

    /// Looks up a StatefulSet by name.
    #[must_use]
    pub fn set(&self, namespace: &str, name: &str) -> Option<Arc<StatefulSet>> {
        self.sets.get(namespace, name)
    }

    /// Returns a cluster's StatefulSets, sorted by name.
    #[must_use]
    pub fn sets_of(&self, key: &Key) -> Vec<Arc<StatefulSet>> {
        self.sets.of(key)
    }

    /// Returns a cluster's Services, sorted by name.
    #[must_use]
    pub fn services_of(&self, key: &Key) -> Vec<Arc<Service>> {
        self.services.of(key)
    }

    /// Returns a cluster's PodDisruptionBudgets, sorted by name.
    #[must_use]
    pub fn budgets_of(&self, key: &Key) -> Vec<Arc<PodDisruptionBudget>> {
        self.budgets.of(key)
    }

    /// Looks up a PodDisruptionBudget by name.
    #[must_use]
    pub fn budget(&self, namespace: &str, name: &str) -> Option<Arc<PodDisruptionBudget>> {
        self.budgets.get(namespace, name)
    }

    /// Returns a cluster's NetworkPolicies, sorted by name.
    #[must_use]
    pub fn policies_of(&self, key: &Key) -> Vec<Arc<NetworkPolicy>> {
        self.policies.of(key)
    }

    /// Returns a cluster's PersistentVolumeClaims, sorted by name.
    #[must_use]
    pub fn claims_of(&self, key: &Key) -> Vec<Arc<PersistentVolumeClaim>> {
        self.claims.of(key)
    }

    /// Returns a fingerprint that changes whenever one of the cluster's applied objects changes.
    #[must_use]
    pub fn version_of(&self, key: &Key) -> Vec<(Kind, String, String)> {
        let mut versions = Vec::new();
        versions.extend(versions_of(Kind::ConfigMap, &self.configs, key));
        versions.extend(versions_of(Kind::Service, &self.services, key));
        versions.extend(versions_of(Kind::StatefulSet, &self.sets, key));
        versions.extend(versions_of(Kind::PodDisruptionBudget, &self.budgets, key));
        versions.extend(versions_of(Kind::NetworkPolicy, &self.policies, key));
        versions.extend(versions_of(Kind::Deployment, &self.deployments, key));
        versions
    }
}

/// Metadata of Secrets that have a cluster label. Their data is not watched.
pub(crate) type SecretWatch = Objects<PartialObjectMeta<Secret>>;

/// Starts the Secret watch, which runs until `tasks` is dropped.
pub(crate) fn watch_secrets(
    client: &Client,
    namespace: Option<&str>,
    wakers: &Wakers,
    tasks: &mut JoinSet<()>,
) -> SecretWatch {
    // Drop annotations, because `kubectl apply` copies the Secret's data into an annotation.
    let trim = |secret: &mut PartialObjectMeta<Secret>| secret.metadata.annotations = None;
    watch(names::CLUSTER, client, namespace, wakers, tasks, trim)
}

/// Starts the watch for `kv-backup` pods, which runs until `tasks` is dropped.
pub(crate) fn watch_backup_pods(
    client: &Client,
    namespace: Option<&str>,
    wakers: &Wakers,
    tasks: &mut JoinSet<()>,
) -> Objects<Pod> {
    watch(names::BACKUP_OF, client, namespace, wakers, tasks, trim_pod)
}

fn versions_of<K>(kind: Kind, objects: &Objects<K>, key: &Key) -> Vec<(Kind, String, String)>
where
    K: Resource<DynamicType = ()> + Clone + 'static,
{
    objects
        .of(key)
        .iter()
        .map(|object| (kind, object.name_any(), object.resource_version().unwrap_or_default()))
        .collect()
}

fn json<K>(objects: &Objects<K>, namespace: &str, name: &str) -> Option<Value>
where
    K: Resource<DynamicType = ()> + Clone + Serialize + 'static,
{
    serde_json::to_value(&*objects.get(namespace, name)?).ok()
}

/// Configuration for all watches. The API server closes a watch after the timeout, and the next request
/// resumes it. A dead connection is thus detected within 25 seconds instead of the default five minutes.
pub fn watch_config() -> watcher::Config {
    watcher::Config::default().timeout(25)
}

/// Strips the fields that the operator does not use, which make up most of a pod.
fn trim_pod(pod: &mut Pod) {
    super::resize::keep_resources(pod);
    if let Some(mount) = mount(pod) {
        pod.annotations_mut().insert(HAS_CLAIM.to_owned(), (mount == Mount::Claim).to_string());
    }
    let Some(spec) = &mut pod.spec else { return };
    (spec.affinity, spec.tolerations, spec.topology_spread_constraints, spec.volumes) =
        (None, None, None, None);
    for container in &mut spec.containers {
        // After an in-place resize, the status has the effective resources.
        let mut statuses = pod.status.iter().flat_map(|status| &status.container_statuses).flatten();
        let in_force =
            statuses.find(|status| status.name == container.name).and_then(|status| status.resources.clone());
        container.resources =
            in_force.filter(|resources| resources.limits.is_some()).or(container.resources.take());
        (container.env, container.volume_mounts) = (None, None);
        let mut ports = container.ports.take().unwrap_or_default();
        ports.retain(|port| names::EXTERNAL_PORTS.iter().any(|kept| port.name.as_deref() == Some(kept.name)));
        container.ports = Some(ports).filter(|ports| !ports.is_empty());
        (container.readiness_probe, container.liveness_probe, container.security_context) =
            (None, None, None);
        // Keeps the flags that name the node's cluster, for `hidden` and `orphans`.
        let args = container.args.take().unwrap_or_default();
        let is_kept =
            |pair: &&[String]| matches!(pair, [flag, _] if flag == UID_FLAG || flag == HOSTNAME_FLAG);
        let kept: Vec<_> = args.windows(2).filter(is_kept).flatten().cloned().collect();
        container.args = Some(kept).filter(|kept| !kept.is_empty());
    }
    if let Ok(text) = serde_json::to_string(&std::mem::take(&mut spec.containers)) {
        pod.metadata.annotations.get_or_insert_default().insert(FOLDED.to_owned(), text);
    }
    let status = pod.status.iter_mut();
    for container in status.flat_map(|status| &mut status.container_statuses).flatten() {
        (container.resources, container.allocated_resources, container.volume_mounts) = (None, None, None);
        (container.container_id, container.user) = (None, None);
        container.image_id = String::new();
    }
}

/// What a pod mounts as its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mount {
    EmptyDir,
    Claim,
}

/// Cache-only annotation that replaces a pod's volumes.
const HAS_CLAIM: &str = "has claim";

/// Returns `None` if the pod has no data directory.
pub(super) fn mount(pod: &Pod) -> Option<Mount> {
    let of_spec = || {
        let volume =
            pod.spec.as_ref()?.volumes.as_ref()?.iter().find(|volume| volume.name == names::VOLUME)?;
        Some(volume.persistent_volume_claim.is_some())
    };
    let has_claim = of_spec().or_else(|| pod.annotations().get(HAS_CLAIM)?.parse().ok())?;
    Some(if has_claim { Mount::Claim } else { Mount::EmptyDir })
}

/// Whether a pod's data exists only in memory.
pub(super) fn is_in_memory(pod: &Pod) -> bool {
    mount(pod) == Some(Mount::EmptyDir)
}

/// Returns a cached pod's containers, with the fields that survived trimming.
pub(super) fn containers(pod: &Pod) -> Vec<Container> {
    let folded = pod.metadata.annotations.as_ref().and_then(|annotations| annotations.get(FOLDED));
    let folded = folded.and_then(|text| serde_json::from_str(text).ok());
    folded.or_else(|| Some(pod.spec.as_ref()?.containers.clone())).unwrap_or_default()
}

/// Cache-only annotation that holds serialized pod and container specs. The space prevents collisions with
/// real Kubernetes keys.
const FOLDED: &str = "kept as text";

/// Serializes the pod template, so that it is parsed only when something changes.
fn fold(set: &mut StatefulSet) {
    let Some(template) = set.spec.as_mut().map(|spec| &mut spec.template) else { return };
    if let Some(Ok(text)) = template.spec.take().map(|spec| serde_json::to_string(&spec)) {
        let meta = template.metadata.get_or_insert_default();
        meta.annotations.get_or_insert_default().insert(FOLDED.to_owned(), text);
    }
}

/// Restores a StatefulSet to the form that the API server sent.
pub(super) fn unfolded(set: &StatefulSet) -> StatefulSet {
    let mut set = set.clone();
    if let Some(template) = set.spec.as_mut().map(|spec| &mut spec.template)
        && let Some(annotations) = template.metadata.as_mut().and_then(|meta| meta.annotations.as_mut())
        && let Some(text) = annotations.remove(FOLDED)
    {
        template.spec = serde_json::from_str(&text).ok();
    }
    set
}

/// A kind of namespaced object that can be watched.
pub(crate) trait Namespaced:
    Resource<DynamicType = (), Scope = NamespaceResourceScope>
    + Clone
    + Debug
    + DeserializeOwned
    + Send
    + Sync
    + 'static
{
}

impl<K> Namespaced for K where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned
        + Send
        + Sync
        + 'static
{
}

fn watch<K: Namespaced + Serialize>(
    label: &'static str,
    client: &Client,
    namespace: Option<&str>,
    wakers: &Wakers,
    tasks: &mut JoinSet<()>,
    trim: fn(&mut K),
) -> Objects<K> {
    let api: Api<K> = match namespace {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    };
    let (reader, mut writer): (Store<K>, Writer<K>) = reflector::store();
    let packed = Arc::new(Packed::new(label));
    let objects = Objects { packed: Some(Arc::clone(&packed)), ..Objects::new(reader, label) };
    let (wakers, known) = (wakers.clone(), objects.clone());
    let events =
        watcher::watcher(api, watch_config().labels(label)).default_backoff().modify(move |object| {
            trim(object);
            object.meta_mut().managed_fields = None;
        });
    let mut apply = move |event: Event<K>| {
        // The objects must be there when the index reports that the listing is complete.
        packed.apply(&event);
        known.note(&event);
        match &event {
            Event::Apply(object) | Event::Delete(object) | Event::InitApply(object) => {
                wakers.wake(label, object)
            }
            Event::Init | Event::InitDone => writer.apply_watcher_event(&event),
        }
    };
    tasks.spawn(events.for_each(move |event| {
        match event {
            Ok(event) => apply(event),
            Err(error) => {
                tracing::warn!(kind = %K::kind(&()), %error, "a watch was interrupted; restarting it")
            }
        }
        future::ready(())
    }));
    objects
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folded_set_is_the_same_when_it_is_unfolded() {
        let template = serde_json::json!({
            "metadata": { "annotations": { "a": "b" } },
            "spec": { "containers": [{ "name": "node", "env": [{ "name": "A", "value": "\"quoted\"" }] }] },
        });
        let set = serde_json::json!({ "metadata": { "name": "shop-0" }, "spec": { "selector": {}, "template": template } });
        let set: StatefulSet = serde_json::from_value(set).unwrap();
        let mut folded = set.clone();
        fold(&mut folded);
        assert!(folded.spec.as_ref().unwrap().template.spec.is_none());
        assert_eq!((unfolded(&folded), unfolded(&set)), (set.clone(), set));
    }
}
