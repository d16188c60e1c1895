//! Clusters on Kubernetes: a StatefulSet for each shard, and the Services, Secrets and other objects around them.
//!
//! These modules are pure:
//! - `build` makes the wanted objects, and `differ` compares them with the live ones.
//! - `view` reads pods as nodes, `proxies` as proxies, and `external` their addresses outside the pods' network.
//! - `backup` finds the pod of `kv-backup`, and `deployed` says why it or a proxy does not run.
//! - `volumes` compares the sizes of volumes with the spec, and `claims` finds those that are deleted or left over.
//! - `memory` compares the memory limits of pods with the spec and with the data.
//! - `settling` says from when these addresses work.
//!
//! These talk to the API server:
//! - `cluster` finds what a KvCluster asks for, `sight` gathers what there is, and `reconcile` removes the differences.
//! - `apply` writes objects, and `retries` says when to try again what failed.
//! - `removal` removes pods that are to be restarted or rebuilt, and `evict` does so within disruption budgets.
//! - `object` reads and annotates the KvCluster, and publishes its events.
//! - `stores` holds what the watches show, `machines` likewise for Nodes, and `hidden` finds pods that the watches
//!   miss.
//! - `witness` stores the operator's votes, and `lease` chooses which of several operators acts.
//! - `tls` stores certificates, and `certificate` orders them from cert-manager.
//! - `own_secrets` keeps the generated Secrets, among them `recovery` and `connection`.
//! - `orphans` adopts the objects of a former cluster.
//! - `lifecycle` pauses and hibernates a cluster, and keeps its proxies to the update windows.
//! - `retired` knows the nodes of removed shards before Kubernetes stops them.
//! - `revisions` gives running pods new labels.
//! - `trouble` finds out why nodes do not start, and `refused` has refused pods tried again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::Timestamp;
use kube::Client;
use kv_core::backup::orders::Report;
use kv_core::id::{ClusterUid, Epoch};
use kv_core::plan::{Template, Vote, Workload};
use kv_core::source::Source;
use tokio::sync::Semaphore;

use super::backup::BackupWork;
use super::tenure::Tenure;
use super::{
    Annotations, Applied, Login, MemoryLimits, Provider, SecretValues, SightedBackup, Sighting,
    own_annotations,
};
pub use crate::controller::{self, publish};
use crate::crd::KvCluster;
use crate::engine::Identity;
pub(crate) use crate::engine::lock;
use crate::wish::{annotation, wishes};
use crate::{consent, force};

pub mod apply;
pub(crate) mod backup;
pub mod build;
mod certificate;
pub(crate) mod claims;
mod cluster;
mod connection;
pub(crate) mod deployed;
pub mod differ;
pub mod evict;
pub mod external;
mod gauges;
pub mod health;
pub mod hidden;
pub mod lease;
pub(crate) mod lifecycle;
pub mod machines;
mod memory;
pub mod names;
mod object;
pub(crate) mod orphans;
mod own_secrets;
mod proxies;
mod reconcile;
mod recovery;
mod refused;
mod removal;
mod retired;
pub mod retries;
pub mod revisions;
pub mod secrets;
mod settling;
mod sight;
pub mod stores;
#[cfg(test)]
pub(crate) mod tests;
pub mod tls;
pub mod trouble;
pub mod view;
pub mod volumes;
pub mod witness;

use apply::{Admitted, ApplyError};
use backup::Backups;
use build::Cluster;
use certificate::Certificate;
pub use cluster::is_limited;
use evict::Evictions;
use external::Exposure;
use health::Metrics;
use hidden::Hidden;
use lease::Held;
use orphans::Inheritance;
use own_secrets::OwnSecrets;
use reconcile::Fingerprint;
use refused::Attempts;
use retired::Retired;
use retries::Retries;
use revisions::{Relabelling, Revisions};
use secrets::{Passwords, SecretError};
use settling::NewPods;
use stores::{Key, SecretWatch, Stores};
use trouble::inquiry::Inquiry;
use witness::{Witness, WitnessError};

/// Limits how many objects are written at a time, for all clusters together. An overloaded API server would answer many
/// requests too late.
static WRITERS: Semaphore = Semaphore::const_new(16);

/// One cluster on Kubernetes.
pub struct KubernetesProvider {
    client: Client,
    pub(crate) stores: Stores,
    pub(crate) metrics: Arc<Metrics>,
    cluster: Mutex<Arc<Cluster>>,
    /// Warnings of the keys without a value in the manifest that was applied last.
    keys_without_value: Mutex<Vec<String>>,
    annotations: Mutex<Annotations>,
    /// The bytes that the data of the largest shard take.
    used: AtomicU64,
    memory: Mutex<Memory>,
    secrets: Mutex<OwnSecrets>,
    inheritance: Inheritance,
    hidden: Hidden,
    inquiry: Inquiry,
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

/// What saves work. Nothing is lost without it.
struct Memory {
    /// Everything that was compared when nothing differed last. While it stays the same, nothing needs to be compared
    /// again.
    clean: Option<(Fingerprint, Option<BackupWork>)>,
    /// The passwords in the Secrets, in case somebody deletes the Secrets.
    passwords: Passwords,
    /// The writes that failed.
    retries: Retries<Error>,
    /// The pods without labels that the last sighting found.
    hidden: Vec<Arc<Pod>>,
    /// The StatefulSets whose pods are refused by the API server.
    refused: Vec<String>,
    /// The pods that lack only labels and annotations of the present template.
    relabellings: Vec<Relabelling>,
}

impl KubernetesProvider {
    /// A provider for a cluster whose Secrets exist.
    #[must_use]
    pub fn new(
        client: Client,
        stores: Stores,
        metrics: Arc<Metrics>,
        cluster: Cluster,
        passwords: Passwords,
    ) -> Self {
        let memory = Memory {
            clean: None,
            passwords,
            retries: Retries::default(),
            hidden: Vec::new(),
            refused: Vec::new(),
            relabellings: Vec::new(),
        };
        Self {
            evictions: Evictions::new(client.clone()),
            client,
            stores,
            metrics,
            cluster: Mutex::new(Arc::new(cluster)),
            keys_without_value: Mutex::default(),
            annotations: Mutex::default(),
            used: AtomicU64::new(0),
            memory: Mutex::new(memory),
            secrets: Mutex::new(OwnSecrets::new()),
            inheritance: Inheritance::default(),
            hidden: Hidden::default(),
            inquiry: Inquiry::default(),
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

    /// Uses another client for evictions, see [`Evictions::new`].
    #[must_use]
    pub fn evicting(self, client: Client) -> Self {
        Self { evictions: Evictions::new(client), ..self }
    }

    /// For an operator that acts as long as it holds this Lease.
    #[must_use]
    pub fn elected(self, lease: Option<Held>) -> Self {
        Self { witness: Witness::new(lease), ..self }
    }

    /// Makes the cluster fit for an engine: adopts its orphans, and restores or generates its Secrets. Returns `None` if that
    /// must wait a moment for Kubernetes.
    pub(crate) async fn prepared(
        mut self,
        object: &KvCluster,
        watch: Option<SecretWatch>,
    ) -> Result<Option<(Self, Identity)>, Error> {
        let cluster = self.cluster();
        if Inheritance::is_undecided(object, &cluster, &self.stores) {
            return Ok(None);
        }
        self.inheritance = Inheritance::of(object, &cluster, &self.stores);
        self.follow(object, Cluster::clone(&cluster));
        lock(&self.secrets).watch = watch;
        let orphans = self.inheritance.orphans(&cluster, &self.stores);
        let adopted = self.adopt(&cluster, &orphans).await;
        // No other object is worth a cluster without failover. The engine tries those again, and reports them.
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

    /// The cluster as it is wanted now.
    #[must_use]
    pub fn cluster(&self) -> Arc<Cluster> {
        Arc::clone(&lock(&self.cluster))
    }

    /// Replaces the wanted cluster. Whether its nodes start with TLS stays as the engine has said.
    pub fn set_cluster(&self, cluster: Cluster) {
        let mut current = lock(&self.cluster);
        let cluster = Cluster { has_tls: current.has_tls, ..cluster };
        if **current != cluster {
            *current = Arc::new(cluster);
        }
        drop(current);
        self.renew_backup_work();
    }

    /// Takes note of the manifest that `kubectl apply` keeps in an annotation. Only there does a key without a value still show.
    /// Also takes note of the requests for restarts.
    pub(crate) fn set_manifest(&self, object: &KvCluster) {
        lock(&self.orders).restarts = crate::lifecycle::Restarts::of(&object.metadata);
        let annotations = object.metadata.annotations.as_ref();
        let manifest =
            annotations.and_then(|all| all.get("kubectl.kubernetes.io/last-applied-configuration"));
        *lock(&self.keys_without_value) =
            manifest.map(|text| crate::crd::keys_without_value(text)).unwrap_or_default();
    }

    /// Takes note of the annotations that the engine reads. Returns whether they have changed.
    pub(crate) fn set_annotations(&self, object: &KvCluster) -> bool {
        let now = own_annotations(&object.metadata);
        let have_changed = std::mem::replace(&mut *lock(&self.annotations), now.clone()) != now;
        if have_changed {
            self.renew_backup_work();
        }
        have_changed
    }

    /// All DNS names and IP addresses that clients outside the pods' network may dial.
    #[must_use]
    pub fn external_hosts(&self) -> BTreeSet<String> {
        Exposure::of(&self.cluster(), &self.stores).map(|exposure| exposure.hosts()).unwrap_or_default()
    }
}

/// Why a cluster on Kubernetes is not as wanted.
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
    /// Whether the error will soon pass by itself.
    #[must_use]
    pub const fn is_in_passing(&self) -> bool {
        matches!(
            self,
            Self::Apply(ApplyError::Leftover { .. })
                | Self::Secret(SecretError::Apply(ApplyError::Leftover { .. }))
        )
    }
}

impl Provider for KubernetesProvider {
    type Error = Error;

    async fn sight(&self) -> Result<Sighting, Error> {
        self.look().await
    }

    async fn apply(&self, wanted: &[Workload]) -> Applied<Error> {
        self.reconcile(wanted).await
    }

    fn control_password(&self) -> Option<String> {
        Some(lock(&self.memory).passwords.control.clone())
    }

    fn proxy_password(&self) -> Option<String> {
        lock(&self.memory).passwords.proxy.clone()
    }

    fn needs_proxies(&self) -> bool {
        true
    }

    fn note_password(&self, hash: &str) {
        lock(&self.secrets).accepted = Some(hash.to_owned());
    }

    fn tenure(&self) -> Option<Arc<Tenure>> {
        self.witness.lease.as_ref().map(|lease| Arc::clone(&lease.tenure))
    }

    fn stop_nodes(&self, may: bool) {
        lock(&self.orders).stops_nodes = may;
    }

    fn has_stopped_nodes(&self) -> bool {
        lifecycle::is_hibernated(&self.cluster(), &self.stores)
    }

    fn is_restart_due(&self, node: &str) -> bool {
        self.is_asked_to_restart(&self.cluster().namespace, node)
    }

    fn has_outdated_proxies(&self) -> bool {
        lifecycle::are_proxies_deferred(&self.cluster(), &self.stores)
    }

    async fn vote(&self, shard: u16, vote: Vote) -> Result<(), Error> {
        Ok(self.witness.vote(&self.client, &self.cluster(), shard, vote).await?)
    }

    async fn login(&self, source: &Source) -> Result<Login, Error> {
        Ok(secrets::login(&self.client, &self.cluster(), source).await?)
    }

    async fn secret(&self, name: &str) -> Result<Option<SecretValues>, Error> {
        Ok(secrets::values(&self.client, &self.cluster(), name).await?)
    }

    async fn issued(&self, _: &str) -> Result<Option<SecretValues>, Error> {
        Ok(Certificate::of(&self.client, &self.cluster()).await?.issued().await?)
    }

    fn settling_nodes(&self) -> BTreeSet<String> {
        let hidden = lock(&self.memory).hidden.clone();
        let cluster = self.cluster();
        Exposure::of(&cluster, &self.stores).map(|exposure| exposure.settling(&hidden)).unwrap_or_default()
    }

    async fn end_wish(&self, shard: u16, node: &str) -> Result<(), Error> {
        let stands = |meta: &ObjectMeta| wishes(meta).get(&shard).is_some_and(|wish| wish == node);
        self.annotate(&annotation(shard), None, stands).await
    }

    async fn keep_force(
        &self,
        text: Option<&str>,
        before: Option<&BTreeMap<u16, Epoch>>,
    ) -> Result<(), Error> {
        let due = |meta: &ObjectMeta| force::is_due(meta, text, before);
        self.annotate(force::ANNOTATION, text, due).await
    }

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

    fn consent_command(&self, shard: u16, value: &str) -> String {
        let Cluster { namespace, name, .. } = &*self.cluster();
        format!(
            "kubectl annotate kvc -n {namespace} {name} --overwrite {}={value}",
            consent::annotation(shard)
        )
    }

    async fn wipe(&self, node: &str) -> Result<(), Error> {
        self.wipe_node(node).await
    }

    fn limit_memory(&self, used: u64) -> MemoryLimits {
        self.used.store(used, Ordering::Relaxed);
        let cluster = self.cluster();
        let key: Key = (cluster.namespace.clone(), cluster.name.clone());
        let pods = self.stores.pods_of(&key);
        memory::limits(&cluster, &pods, memory::refused(&cluster, &self.stores.sets_of(&key), &pods, used))
    }

    fn volume_sizes(&self) -> BTreeMap<String, u64> {
        let cluster = self.cluster();
        let key: Key = (cluster.namespace.clone(), cluster.name.clone());
        let pods = self.stores.pods_of(&key);
        let nodes = pods.iter().filter_map(|pod| pod.metadata.name.clone());
        volumes::sizes(&cluster, nodes, &self.stores.claims_of(&key))
    }

    async fn replace(&self, node: &str, seen: Template) -> Result<bool, Error> {
        self.replace_pod(node, seen).await
    }

    fn sight_backup(&self) -> SightedBackup {
        self.look_at_backup(Timestamp::now())
    }

    fn requested_backups(&self) -> Vec<String> {
        lock(&self.backups).requested.clone()
    }

    fn note_backups(&self, report: Result<&Report, &str>) {
        lock(&self.backups).note(report);
    }
}

/// The error as a text; of an answer of the API server, only the message.
#[must_use]
pub fn explain(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        error => error.to_string(),
    }
}
