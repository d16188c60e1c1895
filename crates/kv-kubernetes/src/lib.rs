//! The Kubernetes provider. Runs each shard as a StatefulSet, with supporting Services, Secrets and other
//! objects. `controller` runs one engine per KvCluster.
//!
//! Pure modules:
//! - `build` builds the desired objects, and `differ` compares them with the live ones.
//! - `view` and `proxies` derive node and proxy state from pods, and `external` derives external addresses.
//! - `addresses` determines whether the Services for standalone clients route to the nodes or the proxies.
//! - `settling` determines when external addresses can be expected to work.
//! - `backup` finds the `kv-backup` pod, and `deployed` diagnoses why it or a proxy is not running.
//! - `volumes` compares volume sizes with the spec, and `claims` finds deleted and unused PVCs.
//! - `storage` replaces volumes, `resize` changes the resources of running pods, and `update` combines both.
//! - `memory` compares pod memory limits with the spec and the data size.
//! - `fit` compares the spec's CPU and memory with the sizes of the Kubernetes nodes.
//! - `spread` keeps temporary nodes out of the topology spread constraints, and `placement` finds better hosts.
//!
//! Modules that talk to the API server:
//! - `cluster` derives the desired state, `sight` observes the actual state, and `reconcile` resolves the
//!   differences.
//! - `apply` writes objects, and `retries` schedules retries of failed writes.
//! - `removal` removes pods for restarts and rebuilds, and `evict` does so within disruption budgets.
//! - `object` reads and annotates the KvCluster, and publishes its events.
//! - `stores` caches watched objects in the format of `packed`, `machines` caches Kubernetes nodes, and `hidden`
//!   finds pods that the watches miss.
//! - `witness` stores the operator's votes, `priority` lets them go first, and `lease` implements leader election.
//! - `tls` stores certificates, and `certificate` requests them from cert-manager.
//! - `own_secrets` maintains the generated Secrets, including `recovery` and `connection`.
//! - `pod_ids` detects OpenShift, which assigns the pods' user and group IDs.
//! - `orphans` adopts the objects of a previous cluster.
//! - `lifecycle` pauses and hibernates a cluster, and restricts proxy rollouts to the update windows.
//! - `retired` tracks the nodes of removed shards until Kubernetes stops them.
//! - `revisions` relabels running pods, and `preview` predicts how an edit would update them.
//! - `admission` withholds the changes that quotas or admission control would refuse.
//! - `stranded` finds pods whose volumes are tied to lost hosts.
//! - `trouble` diagnoses why nodes do not start, and `refused` triggers retries of rejected pods.
//!
//! This crate must not know the command line or local processes, and leaves decisions about shards to the engine.
//! It has no stable API: `kv-operator` re-exports the released items.

#![doc(hidden)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use kv_api::KvCluster;
use kv_api::annotations::switchover_request::{annotation, pending};
use kv_api::annotations::{Annotations, own_annotations};
use kv_api::annotations::{consent, force};
use kv_api::archiving::BackupWork;
use kv_archive::Report;
use kv_engine::provider::tenure::Tenure;
use kv_engine::provider::{
    AnnotationStore, Applied, BackupHost, Capacity, ClientRoute, ErrorType, Inventory, LifecycleControl,
    Login, MemoryLimits, SecretStore, SecretValues, SightedBackup, VoteStore, Workloads,
};
use kv_engine::{Identity, lock};
use kv_plan::{Problem, Template, Vote, Workload};
use kv_protocol::sites::SiteReport;
use kv_sizing::Size;
use kv_sizing::volume::DataSize;
use kv_types::id::{ClusterUid, Epoch};
use kv_types::source::Source;
use tokio::sync::Semaphore;

mod addresses;
mod admission;
pub mod apply;
pub(crate) mod backup;
pub mod build;
mod certificate;
pub(crate) mod claims;
mod cluster;
#[cfg_attr(all(clippy, not(test)), deprecated = "kept for external programs only")]
#[allow(deprecated)]
pub mod compat;
mod connection;
pub mod controller;
pub mod deployed;
pub mod differ;
mod endpoints;
pub mod evict;
pub mod external;
mod fit;
mod gauges;
pub mod health;
pub mod hidden;
pub mod hook;
pub mod lease;
pub mod lifecycle;
pub mod machines;
mod memory;
pub mod names;
mod object;
pub mod orphans;
mod own_secrets;
mod packed;
mod placement;
pub mod pod_ids;
pub mod preview;
mod priority;
mod proxies;
mod reconcile;
mod recovery;
mod refused;
mod removal;
mod resize;
mod retired;
pub mod retries;
pub mod revisions;
pub mod secrets;
mod settling;
mod sight;
mod spread;
pub mod storage;
pub mod stores;
mod stranded;
#[cfg(test)]
mod tests;
pub mod tls;
pub mod trouble;
mod update;
pub mod view;
pub mod volumes;
pub mod witness;

use apply::{Admitted, ApplyError};
use backup::Backups;
use build::DesiredCluster;
use certificate::Certificate;
pub use cluster::is_limited;
use evict::Evictions;
use external::ExternalAccess;
use health::Metrics;
use hidden::Hidden;
use lease::Held;
use orphans::Inheritance;
use own_secrets::OwnSecrets;
use priority::VOTES;
use reconcile::Fingerprint;
use refused::Attempts;
use retired::Retired;
use retries::Retries;
use revisions::{Relabelling, Revisions};
use secrets::{Passwords, SecretError};
use settling::NewPods;
use storage::Storage;
use stores::{Key, SecretWatch, Stores};
use trouble::inquiry::Inquiry;
use witness::{Witness, WitnessError};

/// Limits concurrent object writes across all clusters. If the API server were overloaded, many requests
/// would time out.
static WRITERS: Semaphore = Semaphore::const_new(16);

/// The provider for one cluster on Kubernetes.
pub struct KubernetesProvider {
    client: Client,
    pub(crate) stores: Stores,
    pub(crate) metrics: Arc<Metrics>,
    cluster: Mutex<Arc<DesiredCluster>>,
    /// Warnings about keys without a value in the last applied manifest.
    keys_without_value: Mutex<Vec<String>>,
    annotations: Mutex<Annotations>,
    /// The memory that the largest shard needs, in bytes.
    used: AtomicU64,
    data: Mutex<DataSize>,
    memory: Mutex<Memory>,
    secrets: Mutex<OwnSecrets>,
    inheritance: Inheritance,
    hidden: Hidden,
    inquiry: Inquiry,
    admission: admission::Admission,
    restarts: admission::Restarts,
    free_hosts: placement::FreeHosts,
    affinities: stranded::Affinities,
    sidecars: trouble::UnreadySidecars,
    witness: Witness,
    evictions: Evictions,
    admitted: Admitted,
    attempts: Attempts,
    revisions: Revisions,
    new_pods: NewPods,
    retired: Retired,
    orders: Mutex<lifecycle::Orders>,
    backups: Mutex<Backups>,
}

/// Cached state. Losing it only causes extra work.
struct Memory {
    /// The inputs of the last comparison that found no differences. The comparison is skipped while they are
    /// unchanged.
    clean: Option<(Fingerprint, Option<BackupWork>)>,
    /// A copy of the passwords, in case their Secrets are deleted.
    passwords: Passwords,
    /// The writes that failed.
    retries: Retries<Error>,
    /// Unlabelled pods found by the last observation.
    hidden: Vec<Arc<Pod>>,
    /// StatefulSets whose pods the API server rejects.
    refused: Vec<String>,
    /// Pods that differ from the current template only in labels and annotations.
    relabellings: Vec<Relabelling>,
    /// Pods whose nodes are ready for a lower memory limit.
    may_shrink: BTreeSet<String>,
}

impl KubernetesProvider {
    /// A provider for a cluster whose Secrets exist.
    #[must_use]
    pub(crate) fn for_cluster(
        client: Client,
        stores: Stores,
        metrics: Arc<Metrics>,
        cluster: DesiredCluster,
        passwords: Passwords,
    ) -> Self {
        let memory = Memory {
            clean: None,
            passwords,
            retries: Retries::default(),
            hidden: Vec::new(),
            refused: Vec::new(),
            relabellings: Vec::new(),
            may_shrink: BTreeSet::new(),
        };
        let cluster = DesiredCluster { route: cluster.present_route(&stores), ..cluster };
        Self {
            evictions: Evictions::new(client.clone()),
            client,
            stores,
            metrics,
            cluster: Mutex::new(Arc::new(cluster)),
            keys_without_value: Mutex::default(),
            annotations: Mutex::default(),
            used: AtomicU64::new(0),
            data: Mutex::default(),
            memory: Mutex::new(memory),
            secrets: Mutex::new(OwnSecrets::new()),
            inheritance: Inheritance::default(),
            hidden: Hidden::default(),
            inquiry: Inquiry::default(),
            admission: admission::Admission::default(),
            restarts: admission::Restarts::default(),
            free_hosts: placement::FreeHosts::default(),
            affinities: stranded::Affinities::default(),
            sidecars: trouble::UnreadySidecars::default(),
            witness: Witness::new(None),
            admitted: Admitted::default(),
            attempts: Attempts::default(),
            revisions: Revisions::default(),
            new_pods: NewPods::default(),
            retired: Retired::default(),
            orders: Mutex::default(),
            backups: Mutex::default(),
        }
    }

    /// Uses a separate client for evictions. See [`Evictions::new`].
    #[must_use]
    pub fn evicting(self, client: Client) -> Self {
        Self { evictions: Evictions::new(client), ..self }
    }

    /// Sets the leader election Lease that this operator holds.
    #[must_use]
    pub fn elected(self, lease: Option<Held>) -> Self {
        Self { witness: Witness::new(lease), ..self }
    }

    /// Prepares the cluster for its engine: adopts orphaned objects, and restores or generates Secrets.
    /// Returns `None` if the caller must wait for Kubernetes and retry.
    pub(crate) async fn prepared(
        mut self,
        object: &KvCluster,
        watch: Option<SecretWatch>,
    ) -> Result<Option<(Self, Identity)>, Error> {
        let cluster = self.desired();
        if Inheritance::is_undecided(object, &cluster, &self.stores) {
            return Ok(None);
        }
        self.inheritance = Inheritance::of(object, &cluster, &self.stores);
        self.follow(object, DesiredCluster::clone(&cluster));
        lock(&self.secrets).watch = watch;
        let orphans = self.inheritance.orphans(&cluster, &self.stores);
        let adopted = self.adopt(&cluster, &orphans).await;
        // Only StatefulSets are important enough to delay the engine, and thus failover. The engine retries
        // and reports the other objects.
        if orphans.iter().any(|orphan| orphan.kind == build::Kind::StatefulSet) {
            return adopted.map(|()| None);
        }
        if !self.prepare_secrets(&cluster).await? {
            return Ok(None);
        }
        let identity = Identity {
            uid: ClusterUid(self.inheritance.of_nodes(&cluster).uid.clone()),
            name: cluster.name.clone(),
            control_password: lock(&self.memory).passwords.control.clone(),
        };
        Ok(Some((self, identity)))
    }

    /// Returns the current desired cluster.
    #[must_use]
    pub(crate) fn desired(&self) -> Arc<DesiredCluster> {
        Arc::clone(&lock(&self.cluster))
    }

    /// Returns the desired cluster with the external access that is in effect.
    pub(crate) fn exposed(&self) -> Arc<DesiredCluster> {
        admission::with_applied_host_ports(self.desired(), &self.stores)
    }

    /// Replaces the desired cluster, but keeps `has_tls` and `route`, which the engine controls.
    pub(crate) fn set_desired(&self, cluster: DesiredCluster) {
        let mut current = lock(&self.cluster);
        let cluster = DesiredCluster { has_tls: current.has_tls, route: current.route, ..cluster };
        if **current != cluster {
            *current = Arc::new(cluster);
        }
        drop(current);
        self.renew_backup_work();
    }

    /// Records restart requests, and checks the last-applied annotation from `kubectl apply` for keys without
    /// a value, which are not visible anywhere else.
    pub(crate) fn set_manifest(&self, object: &KvCluster) {
        lock(&self.orders).restarts = kv_api::lifecycle::Restarts::of(&object.metadata);
        let annotations = object.metadata.annotations.as_ref();
        let manifest =
            annotations.and_then(|all| all.get("kubectl.kubernetes.io/last-applied-configuration"));
        *lock(&self.keys_without_value) =
            manifest.map(|text| kv_api::keys_without_value(text)).unwrap_or_default();
    }

    /// Records the annotations that the engine reads. Returns whether they have changed.
    pub(crate) fn set_annotations(&self, object: &KvCluster) -> bool {
        let now = own_annotations(&object.metadata);
        let have_changed = std::mem::replace(&mut *lock(&self.annotations), now.clone()) != now;
        if have_changed {
            self.renew_backup_work();
        }
        have_changed
    }

    /// Returns all DNS names and IP addresses that external clients may connect to.
    #[must_use]
    pub fn external_hosts(&self) -> BTreeSet<String> {
        ExternalAccess::of(&self.exposed(), &self.stores).map(|exposure| exposure.hosts()).unwrap_or_default()
    }
}

/// An error while reconciling a cluster on Kubernetes.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// An object could not be read or written.
    #[error(transparent)]
    Apply(#[from] apply::ApplyError),
    /// A Secret could not be read or created.
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// A vote could not be stored.
    #[error(transparent)]
    Witness(#[from] WitnessError),
}

impl Error {
    /// Whether the error is transient.
    #[must_use]
    pub const fn is_in_passing(&self) -> bool {
        matches!(
            self,
            Self::Apply(ApplyError::Leftover { .. })
                | Self::Secret(SecretError::Apply(ApplyError::Leftover { .. }))
        )
    }
}

impl ErrorType for KubernetesProvider {
    type Error = Error;
}

impl Workloads for KubernetesProvider {
    async fn observe(&self) -> Result<Inventory, Error> {
        self.read_inventory().await
    }

    async fn apply(&self, wanted: &[Workload]) -> Applied<Error> {
        self.reconcile(wanted).await
    }

    async fn replace(&self, node: &str, seen: Template) -> Result<bool, Error> {
        self.replace_pod(node, seen, false).await
    }

    async fn replace_storage(&self, node: &str, seen: Template) -> Result<bool, Error> {
        self.replace_pod(node, seen, true).await
    }

    async fn wipe(&self, node: &str) -> Result<(), Error> {
        self.wipe_node(node).await
    }

    fn settling_nodes(&self) -> BTreeSet<String> {
        let hidden = lock(&self.memory).hidden.clone();
        let cluster = self.exposed();
        ExternalAccess::of(&cluster, &self.stores)
            .map(|exposure| exposure.settling(&hidden))
            .unwrap_or_default()
    }

    fn needs_proxies(&self) -> bool {
        true
    }

    fn route_clients(&self, route: ClientRoute) {
        let mut cluster = lock(&self.cluster);
        let route = cluster.next_route(route);
        if cluster.route != route {
            Arc::make_mut(&mut cluster).route = route;
        }
    }
}

impl Capacity for KubernetesProvider {
    fn limit_memory(&self, used: u64) -> MemoryLimits {
        self.used.store(used, Ordering::Relaxed);
        let cluster = self.desired();
        let key: Key = (cluster.namespace.clone(), cluster.name.clone());
        let pods = self.stores.pods_of(&key);
        let refused = memory::refused(&cluster, &self.stores.sets_of(&key), &pods, used);
        memory::limits(&cluster, &pods, &resize::find(&cluster, &self.stores, Timestamp::now()), refused)
    }

    fn allow_shrinking(&self, nodes: BTreeSet<String>) {
        lock(&self.memory).may_shrink = nodes;
    }

    fn limit_volumes(&self, data: DataSize) -> Option<Problem> {
        *lock(&self.data) = data;
        Storage::of(&self.desired(), &self.stores).refused(data).map(|(_, problem)| problem)
    }

    fn check_size(&self, size: &Size) -> Result<(), String> {
        self.admission.check_size(&self.desired(), size)
    }

    fn volume_sizes(&self) -> BTreeMap<String, u64> {
        let cluster = self.with_applicable_storage();
        let key: Key = (cluster.namespace.clone(), cluster.name.clone());
        let pods = self.stores.pods_of(&key);
        let nodes = pods.iter().filter_map(|pod| pod.metadata.name.clone());
        volumes::sizes(&cluster, nodes, &self.stores.claims_of(&key))
    }
}

impl VoteStore for KubernetesProvider {
    async fn vote(&self, shard: u16, vote: Vote) -> Result<(), Error> {
        let cluster = self.desired();
        let cached = self.stores.set(&cluster.namespace, &names::shard(&cluster.name, shard));
        Ok(VOTES.run(self.witness.store_vote(&self.client, &cluster, shard, vote, cached)).await?)
    }

    fn leadership_term(&self) -> Option<Arc<Tenure>> {
        self.witness.lease.as_ref().map(|lease| Arc::clone(&lease.tenure))
    }
}

impl AnnotationStore for KubernetesProvider {
    fn annotations(&self) -> Option<Annotations> {
        Some(lock(&self.annotations).clone())
    }

    async fn swap_annotation(
        &self,
        name: &str,
        before: Option<&str>,
        value: Option<&str>,
    ) -> Result<bool, Error> {
        let stood = AtomicBool::new(false);
        let stands = |meta: &ObjectMeta| {
            let stands =
                meta.annotations.as_ref().and_then(|all| all.get(name)).map(String::as_str) == before;
            stood.store(stands, Ordering::Relaxed);
            stands
        };
        self.annotate(name, value, stands).await?;
        Ok(stood.load(Ordering::Relaxed))
    }

    async fn remove_switchover_request(&self, shard: u16, node: &str) -> Result<(), Error> {
        let stands = |meta: &ObjectMeta| pending(meta).get(&shard).is_some_and(|target| target == node);
        self.annotate(&annotation(shard), None, stands).await
    }

    async fn record_forced_failover(
        &self,
        text: Option<&str>,
        before: Option<&BTreeMap<u16, Epoch>>,
    ) -> Result<(), Error> {
        let due = |meta: &ObjectMeta| force::is_due(meta, text, before);
        self.annotate(force::ANNOTATION, text, due).await
    }

    fn restore_command(&self, shard: u16) -> String {
        let DesiredCluster { namespace, name, .. } = &*self.desired();
        format!("kubectl kv restore -n {namespace} {name} --shard {shard}")
    }

    fn start_cluster_empty_command(&self) -> String {
        let DesiredCluster { namespace, name, .. } = &*self.desired();
        format!("kubectl kv start-empty -n {namespace} {name}")
    }

    fn start_empty_command(&self, shard: u16, value: &str) -> String {
        let DesiredCluster { namespace, name, .. } = &*self.desired();
        format!(
            "kubectl annotate kvc -n {namespace} {name} --overwrite {}={value}",
            consent::annotation(shard)
        )
    }
}

impl SecretStore for KubernetesProvider {
    async fn secret(&self, name: &str) -> Result<Option<SecretValues>, Error> {
        Ok(secrets::read_values(&self.client, &self.desired(), name).await?)
    }

    async fn issued_certificate(&self, _: &str) -> Result<Option<SecretValues>, Error> {
        Ok(Certificate::of(&self.client, &self.desired()).await?.issued().await?)
    }

    async fn source_credentials(&self, source: &Source) -> Result<Login, Error> {
        Ok(secrets::read_credentials(&self.client, &self.desired(), source).await?)
    }

    fn control_password(&self) -> Option<String> {
        Some(lock(&self.memory).passwords.control.clone())
    }

    fn proxy_password(&self) -> Option<String> {
        lock(&self.memory).passwords.proxy.clone()
    }

    fn note_password(&self, hash: &str) {
        lock(&self.secrets).accepted = Some(hash.to_owned());
    }
}

impl LifecycleControl for KubernetesProvider {
    fn stop_nodes(&self, may: bool) {
        lock(&self.orders).stops_nodes = may;
    }

    fn has_stopped_nodes(&self) -> bool {
        lifecycle::is_hibernated(&self.desired(), &self.stores)
    }

    fn is_restart_due(&self, node: &str) -> bool {
        self.is_restart_requested(&self.desired().namespace, node)
    }

    fn has_outdated_proxies(&self) -> bool {
        lifecycle::are_proxies_deferred(&self.desired(), &self.stores)
    }
}

impl BackupHost for KubernetesProvider {
    fn observe_backup(&self) -> SightedBackup {
        self.observe_backup_pod(Timestamp::now())
    }

    fn requested_backups(&self) -> Vec<String> {
        lock(&self.backups).requested.clone()
    }

    fn note_backups(&self, report: Result<&Report, &str>) {
        lock(&self.backups).note(report);
    }

    fn note_sites(&self, report: Option<&SiteReport>) {
        lock(&self.backups).note_sites(report);
    }
}

/// Formats an error. For API errors, returns only the server's message.
#[must_use]
pub fn explain(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        error => error.to_string(),
    }
}
