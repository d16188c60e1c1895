//! Runs one engine per KvCluster on Kubernetes. The controller starts the engine, forwards spec changes, and
//! stops it when the KvCluster is deleted. Kubernetes then garbage-collects the cluster's objects, whether or
//! not an operator is running.
//!
//! - `publish` writes the status and events, `recorders` detects repeated events, and `size` limits the size of the status.
//! - `desired` derives the engine's desired state from a KvCluster.
//! - `charge` ensures that only one operator installation manages a cluster.
//! - `unattended` sets Ready to Unknown when the last operator stops.
//! - `backups` reconciles KvBackups, and `delegation` reconciles KvUsers and KvOperations.
//! - `unknown` reads KvClusters written for later releases.
//! - `kept` restores fields pruned by the CRD of an earlier release.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ApiResource, DynamicObject, Patch, PatchParams};
use kube::runtime::controller::{Action, Config, Controller};
use kube::runtime::reflector::{ObjectRef, Store};
use kube::runtime::{WatchStreamExt, reflector, watcher};
use kube::{Client, Resource, ResourceExt};
use kv_api::annotations::force::{self, Force};
use kv_api::annotations::switchover_request::pending;
use kv_api::{InvalidField, KvCluster, KvClusterSpec, KvClusterStatus, NodeHealth, State};
use kv_engine::delegation::Delegation;
use kv_engine::provider::AnnotationStore;
use kv_engine::{ClusterEngine, DesiredState, INVALID_SPEC, STALLED, lock};
use kv_plan::Problem;
use kv_plan::spec::PlannerSpec;
use serde_json::json;
use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;
use tracing::{Instrument, Span};

use crate::build::DesiredCluster;
use crate::health::Metrics;
use crate::hook::Hook;
use crate::lease::Held;
use crate::pod_ids::PodIds;
use crate::secrets::Passwords;
use crate::stores::{
    Key, Objects, SecretWatch, Stores, Wakers, watch_backup_pods, watch_config, watch_secrets,
};
use crate::{Error, KubernetesProvider, explain, is_limited, names};

mod backups;
mod charge;
mod delegation;
mod desired;
mod kept;
mod kstatus;
mod pause;
pub mod publish;
mod recorders;
pub mod size;
#[cfg(test)]
mod tests;
pub mod unattended;
pub mod unknown;

use charge::Charges;
use desired::{invalid, not_applied, valid_generation, wanted};
use publish::{KubernetesPublisher, patch_status};
use recorders::Recorders;

/// How often to check for deleted KvClusters.
const GONE_PERIOD: Duration = Duration::from_millis(500);

/// Requeue delay for a KvCluster that another operator manages.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Requeue delay while Kubernetes is still deleting the objects of a previous KvCluster with the same name.
const LEFTOVERS: Duration = Duration::from_millis(500);

/// Retry delay after an engine fails to start.
const RETRY: Duration = Duration::from_secs(3);

/// Number of KvClusters in a page of the initial listing. Each takes over 100 kB until its field managers are dropped.
const PAGE_SIZE: u32 = 50;

/// Maximum number of KvClusters that are reconciled concurrently. An engine needs a connection to the API server while it
/// starts, and a new operator starts all engines.
const CONCURRENCY: u16 = 64;

/// Condition reason for a KvCluster whose engine cannot start. The rest of its status is stale.
pub const CANNOT_START: &str = "CannotStart";

/// An error while reconciling a KvCluster.
#[derive(Debug, thiserror::Error)]
pub enum ReconcileError {
    /// The Secrets of the cluster could not be created.
    #[error(transparent)]
    Provider(#[from] Error),
    /// The API server rejected a request or did not respond.
    #[error("cannot {what}: {why}")]
    Api {
        /// The operation that failed.
        what: &'static str,
        /// The API server's response.
        why: String,
    },
    /// The object does not come from an API server.
    #[error("the KvCluster has no name, namespace or UID")]
    Nameless,
}

/// The KvCluster controller.
pub struct Operator {
    /// The connection to the API server.
    pub client: Client,
    /// The connection for evictions, see [`Evictions::new`](crate::evict::Evictions::new).
    evictor: Client,
    /// Cached Kubernetes objects of all clusters.
    pub stores: Stores,
    /// Wakes the engines of clusters whose objects change.
    pub wakers: Wakers,
    /// The metrics of this operator.
    pub metrics: Arc<Metrics>,
    /// The node image to use if the spec does not set one.
    pub node_image: String,
    /// The name of this operator's pod.
    pub instance: String,
    /// The webhook that receives notifications.
    pub hook: Option<Hook>,
    /// The leader election Lease, or `None` if this is the only operator.
    pub lease: Option<Held>,
    /// Tracks which KvClusters are managed by other operators.
    charges: Charges,
    /// Watch on the Secrets of all clusters. Set when the operator starts running.
    secrets: Option<SecretWatch>,
    /// Watch on the `kv-backup` pods. Set when the operator starts running.
    backup_pods: Option<Objects<Pod>>,
    /// Whether KvClusters may set `externalIPs` on their Services.
    allows_external_ips: bool,
    recorders: Recorders,
    engines: Mutex<BTreeMap<Key, Running>>,
}

/// A running engine. It stops when this is dropped.
struct Running {
    uid: String,
    provider: Arc<KubernetesProvider>,
    object: Arc<Mutex<Arc<KvCluster>>>,
    wanted: watch::Sender<DesiredState>,
    delegation: Arc<Delegation>,
    task: AbortHandle,
    /// Background API writes, which are cancelled together with the engine.
    writes: JoinSet<()>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Operator {
    /// Creates an operator that does not manage any clusters yet.
    #[must_use]
    pub fn new(
        client: Client,
        stores: Stores,
        wakers: Wakers,
        metrics: Arc<Metrics>,
        node_image: String,
        instance: String,
        hook: Option<Hook>,
    ) -> Self {
        let charges = Charges::new(client.clone(), None, instance.clone());
        let (evictor, engines) = (client.clone(), Mutex::default());
        Self {
            client,
            evictor,
            stores,
            wakers,
            metrics,
            node_image,
            instance,
            hook,
            lease: None,
            charges,
            secrets: None,
            backup_pods: None,
            allows_external_ips: false,
            recorders: Recorders::default(),
            engines,
        }
    }

    /// Uses a separate client for evictions.
    #[must_use]
    pub fn evicting(self, evictor: Client) -> Self {
        Self { evictor, ..self }
    }

    /// Sets whether KvClusters may set `externalIPs` on their Services. Disallowed by default.
    #[must_use]
    pub fn allowing_external_ips(self, allows_external_ips: bool) -> Self {
        Self { allows_external_ips, ..self }
    }

    /// Makes the operator act only while it holds this Lease in `namespace`.
    #[must_use]
    pub fn elected(self, namespace: &str, lease: Held) -> Self {
        let name = format!("{namespace}/{}", lease.name);
        let charges = Charges::new(self.client.clone(), Some(name), self.instance.clone());
        Self { lease: Some(lease), charges, ..self }
    }

    /// Manages the KvClusters in one namespace or in all namespaces until `stop` completes. Dropping the
    /// future also stops all engines.
    pub async fn run(self, namespace: Option<&str>, stop: impl Future<Output = ()> + Send + Sync + 'static) {
        let resource = ApiResource::erase::<KvCluster>(&());
        let api: Api<DynamicObject> = match namespace {
            Some(namespace) => Api::namespaced_with(self.client.clone(), namespace, &resource),
            None => Api::all_with(self.client.clone(), &resource),
        };
        let (clusters, writer) = reflector::store();
        let cache = clusters.clone();
        self.metrics.export(move || cache.state());
        let changed = watcher(api, watch_config().page_size(PAGE_SIZE))
            // The list of field managers takes more memory than the rest of a KvCluster.
            .modify(|object| object.meta_mut().managed_fields = None)
            .try_filter_map(|event| std::future::ready(Ok(unknown::event(event))))
            .reflect(writer)
            .applied_objects();
        let controller = Controller::for_stream(changed, clusters.clone())
            .with_config(Config::default().concurrency(CONCURRENCY));
        let mut watches = JoinSet::new();
        let secrets = Some(watch_secrets(&self.client, namespace, &self.wakers, &mut watches));
        let backup_pods = Some(watch_backup_pods(&self.client, namespace, &self.wakers, &mut watches));
        let operator = Arc::new(Self { secrets, backup_pods, ..self });
        let work = controller
            .graceful_shutdown_on(stop)
            .run(reconcile, retry, Arc::clone(&operator))
            .for_each(|_| std::future::ready(()));
        let recheck = async {
            loop {
                sleep(GONE_PERIOD).await;
                operator.stop_gone(&clusters);
                operator.show_backups();
            }
        };
        tokio::select! {
            () = work => {}
            () = recheck => {}
            () = operator.keep_backups(namespace, &clusters) => {}
            () = operator.keep_delegated(namespace, &clusters) => {}
        }
    }

    /// Stops the engines of deleted KvClusters. The controller is not notified of deletions, and an
    /// interrupted watch misses them too.
    fn stop_gone(&self, clusters: &Store<KvCluster>) {
        self.stop(|key, running| {
            let object = clusters.get(&ObjectRef::new(&key.1).within(&key.0));
            object.is_none_or(|object| object.uid().as_ref() != Some(&running.uid))
        });
    }

    /// Number of running engines.
    #[cfg(test)]
    fn engines(&self) -> usize {
        lock(&self.engines).len()
    }

    fn stop(&self, goes: impl Fn(&Key, &Running) -> bool) {
        let mut engines = lock(&self.engines);
        engines.retain(|key, running| {
            let stays = !goes(key, running);
            if !stays {
                self.wakers.remove(key);
                tracing::info!(namespace = %key.0, cluster = %key.1, "the cluster was deleted; Kubernetes will garbage-collect its objects");
            }
            stays
        });
        self.metrics.clusters(engines.len());
    }

    /// Removes the finalizer set by earlier releases, so that deletion does not have to wait for the
    /// operator.
    async fn release(&self, object: &KvCluster) -> Result<(), ReconcileError> {
        if !object.finalizers().iter().any(|finalizer| finalizer == names::FINALIZER) {
            return Ok(());
        }
        let left: Vec<_> =
            object.finalizers().iter().filter(|finalizer| *finalizer != names::FINALIZER).collect();
        let metadata = json!({ "resourceVersion": object.resource_version(), "finalizers": left });
        let api: Api<KvCluster> =
            Api::namespaced(self.client.clone(), &object.namespace().unwrap_or_default());
        let patch = Patch::Merge(json!({ "metadata": metadata }));
        match api.patch_metadata(&object.name_any(), &PatchParams::default(), &patch).await {
            Ok(_) => self.metrics.wrote("KvCluster"),
            // The object was deleted, or has changed and will be reconciled again.
            Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => {}
            Err(error) => return Err(failed("remove the finalizer")(error)),
        }
        Ok(())
    }

    /// Updates the saved copies of fields that an older CRD would prune. Returns the KvCluster with pruned
    /// fields restored, or `None` if it was modified concurrently.
    async fn keep_fields(&self, object: Arc<KvCluster>) -> Result<Option<Arc<KvCluster>>, ReconcileError> {
        let restored = unknown::is_read(&object).then(|| kept::restored(&object)).flatten();
        let Some(restored) = restored else { return Ok(Some(object)) };
        let [had, record] = [&*object, &restored].map(|one| one.annotations().get(kept::ANNOTATION));
        if had != record {
            let api: Api<KvCluster> =
                Api::namespaced(self.client.clone(), &object.namespace().unwrap_or_default());
            let metadata = json!({ "resourceVersion": object.resource_version(), "annotations": { kept::ANNOTATION: record } });
            let patch = Patch::Merge(json!({ "metadata": metadata }));
            match api.patch_metadata(&object.name_any(), &PatchParams::default(), &patch).await {
                Ok(_) => self.metrics.wrote("KvCluster"),
                Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => return Ok(None),
                // With a stale record, a field that a user removed would be treated as pruned.
                Err(error) if had.is_some() => return Err(failed("annotate the KvCluster")(error)),
                Err(error) => {
                    tracing::warn!(%error, "cannot save the fields that a rollback to 0.1.0 would drop")
                }
            }
        }
        Ok(Some(Arc::new(restored)))
    }

    async fn apply(&self, object: Arc<KvCluster>) -> Result<Action, ReconcileError> {
        let key = key(&object)?;
        if self.charges.take(&object).await.map_err(failed("start managing the KvCluster"))?.is_some() {
            lock(&self.engines).remove(&key);
            return Ok(Action::requeue(RECHECK_INTERVAL));
        }
        let Some(object) = self.keep_fields(object).await? else { return Ok(Action::await_change()) };
        if let Err(error) = self.release(&object).await {
            tracing::warn!(cluster = %object.name_any(), %error, "cannot remove an obsolete finalizer; it will be removed when the cluster is deleted");
        }
        let object = self.in_force(&key, self.sized(&key, &object)).await?;
        let generation = object.metadata.generation.unwrap_or_default();
        let checked = self.check(&object);
        if self.update(&key, &object, generation, &checked) {
            return Ok(Action::await_change());
        }
        let (object, wanted) = match checked {
            Ok(spec) => {
                let wanted = wanted(&object, spec, &self.stores);
                (object, wanted)
            }
            Err(fields) => match self.last_valid(&object).await? {
                Some((valid, spec)) => {
                    let generation = valid_generation(&object);
                    let problems = vec![not_applied(&object, &fields)];
                    let wanted = DesiredState {
                        generation,
                        problems,
                        force: Force::Denied,
                        ..wanted(&valid, spec, &self.stores)
                    };
                    (Arc::new(valid), wanted)
                }
                None => {
                    tracing::warn!(cluster = %object.name_any(), "{}", kv_api::describe(&fields));
                    self.report(&object, generation, &invalid(&object, &fields)).await?;
                    return Ok(Action::await_change());
                }
            },
        };
        let generation = wanted.generation;
        match self.start(key, &object, wanted).await {
            Ok(true) => Ok(Action::await_change()),
            Ok(false) => Ok(Action::requeue(LEFTOVERS)),
            Err(ReconcileError::Provider(error)) if error.is_in_passing() => Ok(Action::requeue(LEFTOVERS)),
            Err(error) => {
                let problem = Problem { reason: CANNOT_START.into(), message: error.to_string() };
                self.report(&object, generation, &problem).await?;
                Err(error)
            }
        }
    }

    /// Returns the KvCluster with the sizes in effect. If their record was lost, its running engine or its
    /// objects have a copy.
    fn sized(&self, key: &Key, object: &Arc<KvCluster>) -> Arc<KvCluster> {
        let engines = lock(&self.engines);
        let running = engines.get(key).filter(|running| Some(&running.uid) == object.uid().as_ref());
        let last = running.and_then(|running| Some(running.wanted.borrow().sizing.as_ref()?.record.clone()));
        let last = last.or_else(|| crate::storage::copied_sizes(&self.stores, key));
        let sized = object.sized_or(last.as_ref().filter(|record| !record.is_empty()));
        // The engine keeps the result, and can usually share the cached object.
        if sized == **object { Arc::clone(object) } else { Arc::new(sized) }
    }

    /// Validates a spec, including against this operator's `externalIPs` policy. A cluster's last valid spec
    /// is exempt from the policy, so that the addresses its clients use keep working.
    fn check(&self, object: &KvCluster) -> Result<PlannerSpec, Vec<InvalidField>> {
        let refused = if self.allows_external_ips { Vec::new() } else { object.spec.external_ips() };
        match unknown::checked(object) {
            Ok(spec) if refused.is_empty() => Ok(spec),
            checked => Err([checked.err().unwrap_or_default(), refused].concat()),
        }
    }

    /// Sends the desired state to the KvCluster's engine. Returns false if no engine is running.
    fn update(
        &self,
        key: &Key,
        object: &Arc<KvCluster>,
        generation: i64,
        checked: &Result<PlannerSpec, Vec<InvalidField>>,
    ) -> bool {
        let mut engines = lock(&self.engines);
        let Some(running) = engines.get_mut(key) else { return false };
        if Some(&running.uid) != object.uid().as_ref() || running.task.is_finished() {
            engines.remove(key);
            return false;
        }
        running.provider.set_manifest(object);
        let is_annotated = running.provider.set_annotations(object);
        let switchover_requests = pending(&object.metadata);
        let next = match checked {
            Ok(spec) => {
                if let Some(cluster) = DesiredCluster::of(object, &self.node_image) {
                    // A new LimitRange must not restart running pods.
                    let DesiredCluster { is_limited, pod_ids, .. } = *running.provider.desired();
                    running.provider.follow(object, DesiredCluster { is_limited, pod_ids, ..cluster });
                }
                *lock(&running.object) = Arc::clone(object);
                let before = running.wanted.borrow().force.clone();
                let force = match (Force::requested_by(object), before) {
                    // Losing the annotation, for instance through `kubectl replace`, must not permit another
                    // forced failover.
                    (Force::Granted, Force::Used(shards)) => {
                        let (provider, text) = (Arc::clone(&running.provider), force::write(&shards));
                        while running.writes.try_join_next().is_some() {}
                        running.writes.spawn(async move {
                            drop(provider.record_forced_failover(Some(&text), None).await)
                        });
                        Force::Used(shards)
                    }
                    (now, _) => now,
                };
                DesiredState { generation, force, ..wanted(object, spec.clone(), &self.stores) }
            }
            Err(fields) => {
                // The Stalled condition reports the latest generation, even though its spec is invalid.
                let mut shown = lock(&running.object);
                *shown = Arc::new(KvCluster { spec: shown.spec.clone(), ..KvCluster::clone(object) });
                drop(shown);
                let last = running.wanted.borrow().clone();
                // The desired state keeps the generation of the last valid spec. Otherwise tools would consider
                // the latest generation rolled out.
                DesiredState {
                    problems: vec![not_applied(object, fields)],
                    switchover_requests,
                    force: Force::Denied,
                    ..last
                }
            }
        };
        running.wanted.send_if_modified(|wanted| {
            let changed = *wanted != next;
            if changed {
                *wanted = next;
            }
            changed || is_annotated
        });
        true
    }

    /// Starts the engine for a KvCluster. Returns false if the caller should retry shortly.
    async fn start(
        &self,
        key: Key,
        object: &Arc<KvCluster>,
        wanted: DesiredState,
    ) -> Result<bool, ReconcileError> {
        let cluster = DesiredCluster::of(object, &self.node_image).ok_or(ReconcileError::Nameless)?;
        let is_limited = is_limited(&self.client, &key.0).await.map_err(failed("list LimitRanges"))?;
        let pod_ids = PodIds::of(object, &self.stores, &self.client).await;
        let pod_ids = pod_ids.map_err(failed("find out whether this is OpenShift"))?;
        let cluster = DesiredCluster { is_limited, pod_ids, ..cluster };
        let uid = cluster.uid.clone();
        let provider = KubernetesProvider::for_cluster(
            self.client.clone(),
            self.stores.clone(),
            Arc::clone(&self.metrics),
            cluster,
            Passwords::default(),
        );
        let Some((provider, identity)) = provider.prepared(object, self.secrets.clone()).await? else {
            return Ok(false);
        };
        provider.set_manifest(object);
        provider.set_annotations(object);
        let provider = provider.watching_backups(self.backup_pods.clone());
        let provider = Arc::new(provider.elected(self.lease.clone()).evicting(self.evictor.clone()));
        let object = Arc::new(Mutex::new(Arc::clone(object)));
        let latest = Arc::clone(&object);
        let publisher = KubernetesPublisher::for_object(
            self.client.clone(),
            Arc::clone(&provider),
            move || Arc::clone(&lock(&latest)),
            self.instance.clone(),
            self.hook.clone(),
        )
        .with_recorders(self.recorders.clone());
        let wake = Arc::new(Notify::new());
        self.wakers.insert(key.clone(), Arc::clone(&wake));
        let (wanted, wanted_rx) = watch::channel(wanted);
        tracing::info!(namespace = %key.0, cluster = %key.1, "this operator now manages the cluster");
        let before = lock(&object).status.clone();
        let span = span(&key.0, &key.1);
        let delegation = Arc::new(Delegation::new(Arc::clone(&wake)));
        let engine = span.in_scope(|| {
            ClusterEngine::new(identity, Arc::clone(&provider), publisher, wake, before.as_ref())
                .with_delegation(Arc::clone(&delegation))
        });
        let task = tokio::spawn(Box::new(engine).run(wanted_rx).instrument(span.clone()));
        let running = Running {
            uid,
            provider,
            object,
            wanted,
            delegation,
            task: task.abort_handle(),
            writes: JoinSet::new(),
        };
        tokio::spawn(end_with(task).instrument(span));
        let mut engines = lock(&self.engines);
        engines.insert(key, running);
        self.metrics.clusters(engines.len());
        Ok(true)
    }

    /// The last valid spec, from an annotation of the cluster's ConfigMap.
    async fn last_valid(
        &self,
        object: &KvCluster,
    ) -> Result<Option<(KvCluster, PlannerSpec)>, ReconcileError> {
        let namespace = object.namespace().unwrap_or_default();
        let api: Api<ConfigMap> = Api::namespaced(self.client.clone(), &namespace);
        let found =
            api.get_opt(&names::config(&object.name_any())).await.map_err(failed("get the ConfigMap"))?;
        let spec = found
            .filter(|map| {
                map.owner_references().iter().any(|owner| Some(&owner.uid) == object.uid().as_ref())
            })
            .and_then(|map| {
                serde_json::from_str::<KvClusterSpec>(map.annotations().get(names::VALID_SPEC)?).ok()
            });
        Ok(spec.and_then(|spec| {
            let valid = KvCluster { spec, ..object.clone() };
            let core = valid.validate().ok()?;
            Some((valid, core))
        }))
    }

    /// Records in the KvCluster's status why it has no engine.
    async fn report(
        &self,
        object: &KvCluster,
        generation: i64,
        problem: &Problem,
    ) -> Result<(), ReconcileError> {
        let mut status = object.status.clone().unwrap_or_default();
        status.observed_generation = Some(generation);
        let stalled = (problem.reason == INVALID_SPEC).then_some((STALLED, "True"));
        let conditions =
            [("Ready", "False"), ("Progressing", "False"), ("Degraded", "True")].into_iter().chain(stalled);
        status.conditions =
            conditions.map(|(type_, value)| condition(object, generation, type_, value, problem)).collect();
        mark_unknown(&mut status);
        status.state = Some(State::of(&status.conditions));
        if object.status.as_ref() == Some(&status) {
            return Ok(());
        }
        self.metrics.wrote("KvCluster");
        patch_status(&self.client, object, &status).await.map_err(failed("write the status"))
    }
}

/// Clears the health of nodes and proxies from a status, because they are not being probed. The last known
/// roles and slots are kept.
fn mark_unknown(status: &mut KvClusterStatus) {
    for fraction in [&mut status.ready, &mut status.masters] {
        if let Some((_, wanted)) = fraction.split_once('/') {
            *fraction = format!("0/{wanted}");
        }
    }
    (status.ready_nodes, status.proxy) = (0, None);
    for node in status.shards.iter_mut().flat_map(|shard| &mut shard.nodes) {
        node.state = NodeHealth::Down;
        node.problem =
            Some("state unknown: the operator cannot probe the node; see the Degraded condition".into());
        (node.offset, node.lag_bytes, node.lag) = (None, None, None);
    }
}

/// Exits the process if an engine panics. The restarted operator recovers from the observed state.
async fn end_with(task: tokio::task::JoinHandle<()>) {
    if let Err(error) = task.await
        && error.is_panic()
    {
        tracing::error!(%error, "an engine panicked; restarting the operator");
        std::process::exit(1);
    }
}

/// A span that adds the cluster's namespace and name to log lines at every level.
pub fn span(namespace: &str, cluster: &str) -> Span {
    tracing::error_span!(parent: None, "kvcluster", namespace, cluster)
}

async fn reconcile(object: Arc<KvCluster>, operator: Arc<Operator>) -> Result<Action, ReconcileError> {
    let key = key(&object)?;
    if object.metadata.deletion_timestamp.is_none() {
        return operator.apply(object).instrument(span(&key.0, &key.1)).await;
    }
    operator.stop(|found, _| *found == key);
    operator.release(&object).await?;
    Ok(Action::await_change())
}

fn retry(object: Arc<KvCluster>, error: &ReconcileError, _: Arc<Operator>) -> Action {
    let (namespace, cluster) = (object.namespace(), object.name_any());
    tracing::warn!(namespace, cluster, %error, "cannot reconcile the KvCluster; retrying");
    Action::requeue(RETRY)
}

fn key(object: &KvCluster) -> Result<Key, ReconcileError> {
    let namespace = object.namespace().ok_or(ReconcileError::Nameless)?;
    Ok((namespace, object.metadata.name.clone().ok_or(ReconcileError::Nameless)?))
}

fn failed(what: &'static str) -> impl FnOnce(kube::Error) -> ReconcileError {
    move |source| ReconcileError::Api { what, why: explain(&source) }
}

fn condition(object: &KvCluster, generation: i64, type_: &str, value: &str, problem: &Problem) -> Condition {
    let before = object.status.as_ref().map(|status: &KvClusterStatus| status.conditions.as_slice());
    let old = before.unwrap_or_default().iter().find(|old| old.type_ == type_ && old.status == value);
    Condition {
        type_: type_.into(),
        status: value.into(),
        reason: problem.reason.clone(),
        message: problem.message.clone(),
        last_transition_time: old
            .map_or_else(|| Time(Timestamp::now()), |old| old.last_transition_time.clone()),
        observed_generation: Some(generation),
    }
}
