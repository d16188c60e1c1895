//! Where a cluster runs. The engine decides, and talks to nodes. A provider creates nodes, and says what it sees of
//! them.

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
    /// Why a call failed. The text names the object that is concerned.
    type Error: std::error::Error + Send + Sync + 'static;

    /// What exists now. Asks no node.
    ///
    /// # Errors
    /// If the provider does not answer.
    fn sight(&self) -> impl Future<Output = Result<Sighting, Self::Error>> + Send;

    /// Creates and changes workloads until they are as wanted, and deletes those of other shards. Writes nothing if
    /// nothing differs. If an object cannot be written, the others are written all the same, and a later call tries
    /// again.
    fn apply(&self, wanted: &[Workload]) -> impl Future<Output = Applied<Self::Error>> + Send;

    /// Stores the operator's vote in a shard, so that later sightings show it. Nobody may act on the vote before this
    /// has succeeded.
    ///
    /// # Errors
    /// If the vote cannot be stored, or another operator has voted under this epoch or a newer one.
    fn vote(&self, shard: u16, vote: Vote) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Removes the user's wish that `node` leads the shard, after it was fulfilled or refused. A newer wish for another
    /// node stays.
    ///
    /// # Errors
    /// If the wish cannot be removed.
    fn end_wish(&self, shard: u16, node: &str) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Reads the Secrets that `spec.source` names.
    ///
    /// # Errors
    /// If they cannot be read, or lack something.
    fn login(&self, source: &Source) -> impl Future<Output = Result<Login, Self::Error>> + Send;

    /// Reads a Secret that the spec names; `None` if it does not exist.
    ///
    /// # Errors
    /// If it cannot be read.
    fn secret(&self, name: &str) -> impl Future<Output = Result<Option<SecretValues>, Self::Error>> + Send;

    /// Reads the Secret of this name that cert-manager has made for the cluster's present order; `None` until it has.
    ///
    /// # Errors
    /// If it cannot be read.
    fn issued(&self, name: &str) -> impl Future<Output = Result<Option<SecretValues>, Self::Error>> + Send {
        self.secret(name)
    }

    /// The names of the nodes that have an external address, and that clients may not reach there yet.
    fn settling_nodes(&self) -> BTreeSet<String> {
        BTreeSet::new()
    }

    /// Stores for which shards the permission to go on without a quorum was used ([`crate::force`]). Without `text`,
    /// removes what is stored. Does nothing if the stored text is not the one for `before`.
    ///
    /// # Errors
    /// If it cannot be stored.
    fn keep_force(
        &self,
        text: Option<&str>,
        before: Option<&BTreeMap<u16, Epoch>>,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// The present password of the control protocol; `None` if it never changes.
    fn control_password(&self) -> Option<String> {
        None
    }

    /// The present password of the proxies; `None` while there is none.
    fn proxy_password(&self) -> Option<String>;

    /// Whether the proxies count in the conditions of the cluster.
    fn needs_proxies(&self) -> bool {
        false
    }

    /// Takes note that all nodes that answer accept a password for the user `default`. `hash` is its SHA-256 in hex digits.
    fn note_password(&self, _hash: &str) {}

    /// The operator's tenure; `None` if there is only one operator.
    fn tenure(&self) -> Option<Arc<Tenure>> {
        None
    }

    /// Says whether the nodes of a cluster with the state Hibernated may stop. Until they may, and while the state is Paused,
    /// [`Provider::apply`] changes no workload.
    fn stop_nodes(&self, _may: bool) {}

    /// Whether all workloads were told to stop for a hibernation, also by an earlier operator. Sightings show them with the nodes
    /// that they wake with.
    fn has_stopped_nodes(&self) -> bool {
        false
    }

    /// Whether a user has asked for the restart of this node. Sightings show it as outdated then.
    fn is_restart_due(&self, _node: &str) -> bool {
        false
    }

    /// Whether proxies wait for an update window.
    fn has_outdated_proxies(&self) -> bool {
        false
    }

    /// Restarts a node as it is wanted now. The node keeps its volume.
    ///
    /// Does nothing if the node is no longer the one that was seen, or its template is no longer `seen`: a stuck node
    /// may have become ready. Returns false if the shard must not lose a node at the moment. Then it should be called
    /// again later, and calls that come too early cost nothing.
    ///
    /// # Errors
    /// If the provider refuses.
    fn replace(&self, node: &str, seen: Template) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// The annotations of the KvCluster by which users consent to a loss or ask for a rebuild, and the records of a restore and of the
    /// shards that have data. `None` if the provider keeps none; a shard that has lost its volumes then starts empty.
    fn annotations(&self) -> Option<Annotations> {
        None
    }

    /// Sets an annotation of the KvCluster, or removes it. Returns false if it no longer has the value `before`.
    ///
    /// # Errors
    /// If it cannot be written.
    fn swap_annotation(
        &self,
        _name: &str,
        _before: Option<&str>,
        _value: Option<&str>,
    ) -> impl Future<Output = Result<bool, Self::Error>> + Send {
        async { Ok(false) }
    }

    /// The command by which a user lets a shard start empty. `value` is that of the annotation.
    fn consent_command(&self, shard: u16, value: &str) -> String {
        format!("{}={value}", consent::annotation(shard))
    }

    /// Stops a node, and starts it again on an empty volume.
    ///
    /// # Errors
    /// If the provider refuses.
    fn wipe(&self, _node: &str) -> impl Future<Output = Result<(), Self::Error>> + Send {
        async { Ok(()) }
    }

    /// Takes in how much memory the data of the largest shard need, and returns what follows for the nodes. From then on
    /// [`Provider::apply`] gives them no lower memory limit that is too small for that.
    fn limit_memory(&self, _used: u64) -> MemoryLimits {
        MemoryLimits::default()
    }

    /// The bytes of each node's volume, by the node's name, but no more than the spec asks for. Asks nobody.
    fn volume_sizes(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }

    /// What is seen of `kv-backup`. Asks nobody, and is called at least once a second while the program is to run.
    fn sight_backup(&self) -> SightedBackup {
        SightedBackup::default()
    }

    /// The names of the backups that users have asked for, and that are not known to be complete.
    fn requested_backups(&self) -> Vec<String> {
        Vec::new()
    }

    /// Takes in the report of `kv-backup` about once a second, or why there is none. Is not called for a cluster without the program.
    /// Must not wait.
    fn note_backups(&self, _report: Result<&Report, &str>) {}
}

/// Annotations by name.
pub type Annotations = BTreeMap<String, String>;

/// Picks what [`Provider::annotations`] returns.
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

/// The values of the annotations whose names are `prefix` and the index of a shard.
pub(crate) fn of_shards<'a>(annotations: &'a Annotations, prefix: &str) -> BTreeMap<u16, &'a String> {
    let shard = |name: &str| {
        name.strip_prefix(prefix)?.parse().ok().filter(|shard: &u16| format!("{prefix}{shard}") == name)
    };
    annotations.iter().filter_map(|(name, value)| Some((shard(name)?, value))).collect()
}

/// What follows from the memory limits that nodes really have.
#[derive(Clone, Debug, Default)]
pub struct MemoryLimits {
    /// The `maxmemory` of nodes by name, in place of that of the spec; `None` for no limit.
    pub(crate) maxmemory: BTreeMap<String, Option<String>>,
    /// Why nodes do not get the limit of the spec.
    pub(crate) refusal: Option<Problem>,
}

/// The reason of the problem that a node would lose its volume if it stopped.
pub(crate) const VOLUME_BEING_DELETED: &str = "VolumeBeingDeleted";

/// The values of a Secret by key.
pub type SecretValues = BTreeMap<String, Vec<u8>>;

/// How a node logs in at the server that it follows.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Login {
    /// The user; `None` for the default user.
    pub username: Option<String>,
    /// The password, if the server wants one.
    pub password: Option<String>,
    /// PEM text of the authorities that sign the server's certificate; `None` for those of the system.
    pub authorities: Option<String>,
    /// PEM texts of the client certificate, and of its key, if the server wants one.
    pub certificate: Option<(String, String)>,
}

impl Login {
    /// Adds the contents of a Secret of certificates: `ca.crt`, and `tls.crt` with `tls.key`. `text` looks up a key.
    /// Returns `None` if the Secret has neither, or only one of the latter two.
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

    /// Like [`Self::with_certificates`], from the values of the Secret. Also returns `None` if one of them is no PEM: a node would take
    /// it for the name of a file, and show it in its errors.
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
    /// Why objects are not as wanted. Each failure names its object.
    pub failures: Vec<E>,
    /// When to call again: because something failed, or because a change does not show yet.
    pub retry: Option<Instant>,
    /// Whether a change is written, but Kubernetes has not taken it in yet. Until then, outdated nodes may seem to be
    /// up to date.
    pub pending: bool,
}

impl<E> Default for Applied<E> {
    fn default() -> Self {
        Self { changes: Vec::new(), failures: Vec::new(), retry: None, pending: false }
    }
}

/// What a provider sees of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sighting {
    /// The workloads that exist.
    pub workloads: Vec<Workload>,
    /// The nodes that exist.
    pub nodes: Vec<SightedNode>,
    /// The shards that have existed for a while, and whose nodes have no volume that is older than the workload.
    pub new_shards: BTreeSet<u16>,
    /// The shards whose changed workloads Kubernetes has not taken in yet. Until then, outdated nodes may seem to be up
    /// to date.
    pub settling: BTreeSet<u16>,
    /// The operator's last vote in each shard.
    pub votes: BTreeMap<u16, Vote>,
    /// Faults that the nodes themselves cannot report. They make the cluster Degraded.
    pub problems: Vec<Problem>,
    /// Causes of delays of nodes that are starting.
    pub waits: Vec<Problem>,
    /// Advice on a cluster that works. Each piece becomes a warning event.
    pub advice: Vec<Problem>,
    /// Conditions that only the provider can judge.
    pub conditions: Vec<Condition>,
    /// The proxies; `None` if the cluster is to have none.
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

/// What a provider sees of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SightedNode {
    /// The node's name, `NAME-SHARD-ORDINAL`.
    pub name: String,
    /// Index of the node's shard.
    pub shard: u16,
    /// The node's number within the shard.
    pub ordinal: u16,
    /// Whether the node's process runs.
    pub presence: Presence,
    /// Differs after each restart of the node: pod UID and restart count, or process id.
    pub incarnation: String,
    /// Where the node can be reached, if known.
    pub address: Option<NodeAddress>,
    /// Whether the node was started from the present spec.
    pub template: Template,
    /// The name of the node's machine, if known; `None` for local processes, which share one.
    pub machine: Option<String>,
    /// Whether the node was stopped on purpose, by the operator or by others, and has not been ready since.
    pub renewed: bool,
    /// The zone of the node's machine, if known.
    pub zone: Option<String>,
    /// Whether the node's machine is being drained.
    pub draining: bool,
    /// Whether the node's machine is silent, or not ready.
    pub machine_silent: bool,
    /// Whether another container of the node's pod is not ready. Services then send no clients to the node.
    pub sidecar_down: bool,
}
