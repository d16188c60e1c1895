//! Providers abstract over where a cluster runs. The engine makes decisions and talks to nodes, while a
//! provider creates the nodes and reports their observed state (a "sighting").

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Instant;

use kv_core::backup::orders::Report;
use kv_core::id::Epoch;
use kv_core::plan::{Condition, Presence, Problem, Template, Vote, Workload};
use kv_core::shard::NodeAddress;
use kv_core::source::Source;

use crate::object::ObjectMeta;
use crate::{consent, founded, rebuild, restore};

pub(crate) mod backup;
#[cfg(feature = "kubernetes")]
pub mod kubernetes;
pub mod local;
pub mod proxy;
pub mod tenure;
mod tls;

pub use backup::SightedBackup;
pub use proxy::{SightedProxies, SightedProxy};
use tenure::Tenure;
pub use tls::TlsProvider;

/// Runs the nodes of one cluster.
pub trait Provider: TlsProvider {
    /// The provider's error type. Its message names the affected object.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Returns the current state without contacting any node.
    ///
    /// # Errors
    /// Fails if the provider's backend does not respond.
    fn sight(&self) -> impl Future<Output = Result<Sighting, Self::Error>> + Send;

    /// Creates and updates workloads to match `wanted`, and deletes those of other shards. Writes nothing if
    /// they already match. A failed write does not block the others, and is retried by a later call.
    fn apply(&self, wanted: &[Workload]) -> impl Future<Output = Applied<Self::Error>> + Send;

    /// Stores the operator's vote for a shard, so that later sightings include it. The vote must not be acted
    /// on until this succeeds.
    ///
    /// # Errors
    /// Fails if the vote cannot be stored, or another operator has voted in this or a later epoch.
    fn vote(&self, shard: u16, vote: Vote) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Removes the switchover request for `node` after it was completed or rejected. A newer request for
    /// another node is kept.
    ///
    /// # Errors
    /// Fails if the request cannot be removed.
    fn end_wish(&self, shard: u16, node: &str) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Reads the Secrets referenced by `spec.source`.
    ///
    /// # Errors
    /// Fails if they are unreadable or incomplete.
    fn login(&self, source: &Source) -> impl Future<Output = Result<Login, Self::Error>> + Send;

    /// Reads a Secret that the spec names; `None` if it does not exist.
    ///
    /// # Errors
    /// If it cannot be read.
    fn secret(&self, name: &str) -> impl Future<Output = Result<Option<SecretValues>, Self::Error>> + Send;

    /// Reads the Secret that cert-manager issued for the cluster's current certificate request, or returns
    /// `None` if it has not been issued yet.
    ///
    /// # Errors
    /// Fails if the Secret cannot be read.
    fn issued(&self, name: &str) -> impl Future<Output = Result<Option<SecretValues>, Self::Error>> + Send {
        self.secret(name)
    }

    /// Returns the nodes whose external address may not be reachable yet.
    fn settling_nodes(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    /// Records which shards have used the permission to fail over without a quorum ([`crate::force`]), or
    /// removes the record if `text` is `None`. Does nothing if the stored record does not match `before`.
    ///
    /// # Errors
    /// Fails if the record cannot be stored.
    fn keep_force(
        &self,
        text: Option<&str>,
        before: Option<&BTreeMap<u16, Epoch>>,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Returns the current control protocol password, or `None` if it never changes.
    fn control_password(&self) -> Option<String> {
        None
    }

    /// Returns the current proxy password, if there is one.
    fn proxy_password(&self) -> Option<String>;

    /// Whether proxy health affects the cluster's conditions.
    fn needs_proxies(&self) -> bool {
        false
    }

    /// Records that all responding nodes accept a password for the `default` user. `hash` is its SHA-256 in
    /// hex.
    fn note_password(&self, _hash: &str) {}

    /// Returns the operator's leadership term, or `None` without leader election.
    fn tenure(&self) -> Option<Arc<Tenure>> {
        None
    }

    /// Sets whether the nodes of a cluster in the Hibernated state may stop. Until then, and while the state
    /// is Paused, [`Provider::apply`] leaves workloads unchanged.
    fn stop_nodes(&self, _may: bool) {}

    /// Whether all workloads have been told to stop for hibernation, by this or a previous operator.
    /// Sightings report the node counts that they will resume with.
    fn has_stopped_nodes(&self) -> bool {
        false
    }

    /// Whether a user has requested a restart of this node. If so, sightings report it as outdated.
    fn is_restart_due(&self, _node: &str) -> bool {
        false
    }

    /// Whether a proxy update is waiting for an update window.
    fn has_outdated_proxies(&self) -> bool {
        false
    }

    /// Restarts a node with the current desired settings. The node keeps its volume.
    ///
    /// Does nothing if the node has been replaced since it was observed, or its template state is no longer
    /// `seen` (a stuck node may have become ready). Returns false if the shard cannot afford to lose a node
    /// right now. The caller should then retry later; retrying too early is harmless.
    ///
    /// # Errors
    /// Fails if the provider rejects the request.
    fn replace(&self, node: &str, seen: Template) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Returns the KvCluster annotations that confirm data loss, request rebuilds, record a restore, and
    /// record which shards have data. Returns `None` if the provider does not store annotations, in which
    /// case a shard that has lost its volumes starts empty.
    fn annotations(&self) -> Option<Annotations> {
        None
    }

    /// Sets or removes a KvCluster annotation with compare-and-swap. Returns false if its value is no longer
    /// `before`.
    ///
    /// # Errors
    /// Fails if the annotation cannot be written.
    fn swap_annotation(
        &self,
        _name: &str,
        _before: Option<&str>,
        _value: Option<&str>,
    ) -> impl Future<Output = Result<bool, Self::Error>> + Send {
        async { Ok(false) }
    }

    /// Returns the command that a user runs to let a shard start empty. `value` is the annotation value.
    fn consent_command(&self, shard: u16, value: &str) -> String {
        format!("{}={value}", consent::annotation(shard))
    }

    /// Restarts a node with an empty volume.
    ///
    /// # Errors
    /// Fails if the provider rejects the request.
    fn wipe(&self, _node: &str) -> impl Future<Output = Result<(), Self::Error>> + Send {
        async { Ok(()) }
    }

    /// Records the memory needed by the largest shard's data, and returns the resulting node limits. From
    /// then on, [`Provider::apply`] will not lower the memory limit below what that data needs.
    fn limit_memory(&self, _used: u64) -> MemoryLimits {
        MemoryLimits::default()
    }

    /// Returns each node's volume size in bytes, keyed by node name and capped at the spec's size. Uses only
    /// cached state.
    fn volume_sizes(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }

    /// Returns the observed state of `kv-backup`, using only cached state. Called at least once a second
    /// while `kv-backup` should be running.
    fn sight_backup(&self) -> SightedBackup {
        SightedBackup::default()
    }

    /// Returns the names of requested backups that are not known to be complete.
    fn requested_backups(&self) -> Vec<String> {
        Vec::new()
    }

    /// Called about once a second with the report from `kv-backup`, or the error from fetching it. Not called
    /// for clusters without `kv-backup`. Must not block.
    fn note_backups(&self, _report: Result<&Report, &str>) {}
}

/// Annotations by name.
pub type Annotations = BTreeMap<String, String>;

/// Selects the annotations that [`Provider::annotations`] returns.
pub(crate) fn own_annotations(meta: &ObjectMeta) -> Annotations {
    let is_own = |name: &str| {
        [
            founded::ANNOTATION,
            consent::PREFIX,
            rebuild::PREFIX,
            restore::ANNOTATION,
            crate::restarts::ANNOTATION,
        ]
        .iter()
        .any(|own| name.starts_with(own))
    };
    let own = meta.annotations.iter().flatten().filter(|(name, _)| is_own(name));
    own.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Returns the values of annotations named `prefix` followed by a shard index, keyed by shard.
pub(crate) fn of_shards<'a>(annotations: &'a Annotations, prefix: &str) -> BTreeMap<u16, &'a String> {
    let shard = |name: &str| {
        name.strip_prefix(prefix)?.parse().ok().filter(|shard: &u16| format!("{prefix}{shard}") == name)
    };
    annotations.iter().filter_map(|(name, value)| Some((shard(name)?, value))).collect()
}

/// Settings derived from the nodes' actual memory limits.
#[derive(Clone, Debug, Default)]
pub struct MemoryLimits {
    /// Per-node overrides of the spec's `maxmemory`, keyed by node name. `None` means no limit.
    pub(crate) maxmemory: BTreeMap<String, Option<String>>,
    /// Why the spec's limit is not being applied.
    pub(crate) refusal: Option<Problem>,
}

/// The reason reported when a node would lose its volume if it stopped.
pub(crate) const VOLUME_BEING_DELETED: &str = "VolumeBeingDeleted";

/// The values of a Secret by key.
pub type SecretValues = BTreeMap<String, Vec<u8>>;

/// Credentials with which a node authenticates to the external server that it replicates from.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Login {
    /// The user; `None` for the default user.
    pub username: Option<String>,
    /// The password, if the server requires one.
    pub password: Option<String>,
    /// CA certificates for verifying the server, in PEM format. `None` selects the system trust store.
    pub authorities: Option<String>,
    /// The client certificate and its key in PEM format, if the server requires them.
    pub certificate: Option<(String, String)>,
}

impl Login {
    /// Adds the contents of a TLS Secret: `ca.crt`, the `tls.crt` and `tls.key` pair, or both. `text` looks
    /// up a key. Returns `None` if the Secret has neither, or only half of the pair.
    #[must_use]
    pub fn with_certificates(mut self, text: impl Fn(&str) -> Option<String>) -> Option<Self> {
        self.authorities = text("ca.crt");
        self.certificate = match (text("tls.crt"), text("tls.key")) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) if self.authorities.is_some() => None,
            _ => return None,
        };
        Some(self)
    }

    /// Like [`Self::with_certificates`], but takes the Secret's data. Also returns `None` if a value is not
    /// PEM, because a node would treat it as a file name and leak it in error messages.
    pub(crate) fn with_secret(self, secret: &SecretValues) -> Option<Self> {
        let mut texts = BTreeMap::new();
        for key in ["ca.crt", "tls.crt", "tls.key"] {
            let text = kv_tls::text(secret.get(key).map_or(&[], Vec::as_slice)).ok()?;
            if !text.trim().is_empty() {
                texts.insert(key, text.contains("-----BEGIN").then_some(text)?);
            }
        }
        self.with_certificates(|key| texts.get(key).cloned())
    }
}

impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Login").field("username", &self.username).finish_non_exhaustive()
    }
}

/// The result of applying workloads.
#[derive(Debug)]
pub struct Applied<E> {
    /// One line for each change that was made.
    pub changes: Vec<String>,
    /// Why objects could not be reconciled. Each error names its object.
    pub failures: Vec<E>,
    /// When to call again, after a failure or because a change is not visible yet.
    pub retry: Option<Instant>,
    /// Whether Kubernetes has yet to process a written change. Until it does, outdated nodes may appear up to
    /// date.
    pub pending: bool,
}

impl<E> Default for Applied<E> {
    fn default() -> Self {
        Self { changes: Vec::new(), failures: Vec::new(), retry: None, pending: false }
    }
}

/// A cluster's state, as observed by its provider.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sighting {
    /// The workloads that exist.
    pub workloads: Vec<Workload>,
    /// The nodes that exist.
    pub nodes: Vec<SightedNode>,
    /// Shards that have existed for a while and have no volume that predates their workload.
    pub new_shards: BTreeSet<u16>,
    /// Shards with workload changes that Kubernetes has not processed yet. Until it does, outdated nodes may
    /// appear up to date.
    pub settling: BTreeSet<u16>,
    /// The operator's last vote in each shard.
    pub votes: BTreeMap<u16, Vote>,
    /// Problems that the nodes cannot report themselves. They make the cluster Degraded.
    pub problems: Vec<Problem>,
    /// Reasons why starting nodes are delayed.
    pub waits: Vec<Problem>,
    /// Recommendations for a working cluster. Each becomes a Warning event.
    pub advice: Vec<Problem>,
    /// Conditions that only the provider can evaluate.
    pub conditions: Vec<Condition>,
    /// The proxies, or `None` if none are configured.
    pub proxies: Option<SightedProxies>,
}

impl Sighting {
    /// The shards that have a workload or a node.
    #[must_use]
    pub fn shards(&self) -> BTreeSet<u16> {
        let nodes = self.nodes.iter().map(|node| node.shard);
        self.workloads.iter().map(|workload| workload.shard).chain(nodes).collect()
    }
}

/// A node's state, as observed by its provider.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SightedNode {
    /// The node's name, `NAME-SHARD-ORDINAL`.
    pub name: String,
    /// Index of the node's shard.
    pub shard: u16,
    /// The node's number within the shard.
    pub ordinal: u16,
    /// Whether the node's process is running.
    pub presence: Presence,
    /// An identifier that changes with each restart: the pod UID and restart count, or the PID.
    pub incarnation: String,
    /// Where the node can be reached, if known.
    pub address: Option<NodeAddress>,
    /// Whether the node was started from the current spec.
    pub template: Template,
    /// The Kubernetes node that hosts this node, if known. `None` for local processes, which share one host.
    pub machine: Option<String>,
    /// Whether the node was stopped on purpose, by the operator or by others, and has not been ready since.
    pub renewed: bool,
    /// The zone of the hosting Kubernetes node, if known.
    pub zone: Option<String>,
    /// Whether the hosting Kubernetes node is being drained.
    pub draining: bool,
    /// Whether the hosting Kubernetes node is unresponsive or not ready.
    pub machine_silent: bool,
    /// Whether another container in the node's pod is not ready, in which case Services do not route to the
    /// node.
    pub sidecar_down: bool,
}
