//! Providers abstract over where a cluster runs. The engine makes decisions and talks to nodes, while a
//! provider creates the nodes and reports their observed state (an "inventory").

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use kv_plan::condition::Condition;
use kv_plan::spec::Replacements;
use kv_plan::{Presence, Problem, Template, Vote, Workload};
use kv_protocol::shard::NodeAddress;
use kv_sizing::Dimension;

mod addresses;
pub mod proxy;
pub mod tenure;
mod tls;
mod traits;

pub use addresses::{ClientRoute, SightedAddresses};
pub use proxy::{SightedProxies, SightedProxy};
pub use tls::TlsProvider;
pub(crate) use traits::Platform;
pub use traits::{
    AnnotationStore, BackupHost, Capacity, ErrorType, LifecycleControl, SecretStore, VoteStore, Workloads,
};

/// Settings derived from the nodes' actual memory limits.
#[derive(Clone, Debug, Default)]
pub struct MemoryLimits {
    /// Per-node overrides of the spec's `maxmemory`, keyed by node name. `None` means no limit.
    #[doc(hidden)]
    pub maxmemory: BTreeMap<String, Option<String>>,
    /// Why the spec's limit is not being applied.
    #[doc(hidden)]
    pub refusal: Option<Problem>,
    /// The running nodes whose memory limit is about to be lowered.
    #[doc(hidden)]
    pub shrinking: BTreeSet<String>,
}

/// The reasons for a [`Refusal`].
pub const QUOTA_EXCEEDED: &str = "ResourcesExceedQuota";
pub const TEMPLATE_REFUSED: &str = "PodTemplateRefused";
pub const TEMPORARY_NODE_REFUSED: &str = "TemporaryNodeRefused";

/// The reasons reported when the platform does not provide a pod or a volume.
pub const UNSCHEDULABLE: &str = "Unschedulable";
pub const VOLUME_NOT_BOUND: &str = "VolumeNotBound";
pub const VOLUME_TOO_SMALL: &str = "VolumeTooSmall";

/// The reason for an update that only waits for volumes to grow.
pub const EXPANDING_VOLUMES: &str = "ExpandingVolumes";

/// The reason reported when the data does not fit in a new volume size.
pub const VOLUME_SIZE_REFUSED: &str = "VolumeSizeRefused";

/// The reason reported when new resources need a rolling update.
pub const RESIZE_NEEDS_RESTART: &str = "ResizeNeedsRestart";

/// The reason reported when a pod's image cannot be pulled.
pub const IMAGE_NOT_PULLED: &str = "ImageNotPulled";

/// The reason reported when a pod keeps crashing.
pub const CRASH_LOOP: &str = "CrashLoop";

/// The reason reported when a pod has run out of memory.
pub const OOM_KILLED: &str = "OOMKilled";

/// The reason reported when a pod cannot start without a Secret.
pub const SECRET_MISSING: &str = "SecretMissing";

/// Lists the first few nodes for a message, and counts the rest.
pub fn list_nodes<'a>(mut names: impl Iterator<Item = &'a str>) -> String {
    const SHOWN: usize = 3;
    let shown = names.by_ref().take(SHOWN).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// The reason reported when a node would lose its volume if it stopped.
pub const VOLUME_BEING_DELETED: &str = "VolumeBeingDeleted";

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
    #[doc(hidden)]
    pub fn with_secret(self, secret: &SecretValues) -> Option<Self> {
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
pub struct Inventory {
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
    /// The addresses for standalone clients, or `None` if the provider cannot route them to proxies.
    pub addresses: Option<SightedAddresses>,
    /// The nodes whose storage differs from the spec, and the shards that have a temporary node for that reason.
    pub replacements: Replacements,
    /// Whether the spec has volumes, but a node is still running without one.
    pub lacks_volumes: bool,
    /// Whether a node was OOM-killed and has not recovered.
    pub is_out_of_memory: bool,
    /// Describes a change of the nodes' resources that is in progress.
    pub update: Option<Problem>,
    /// The changes that are withheld because the platform would refuse them. They are among the `problems` too.
    pub refusals: Vec<Refusal>,
    /// The nodes that have been waiting for a host or a volume for a long time.
    pub stuck: Vec<StuckNode>,
    /// Whether a volume has grown, although its file system has not.
    pub has_expanded_disk: bool,
    /// The nodes that are due for a rebuild, because their volumes are tied to lost hosts.
    pub stranded: BTreeSet<String>,
}

/// A change that the platform would refuse.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub problem: Problem,
    /// The sizes that stay in effect instead of those in the spec.
    pub kept: Vec<(Dimension, u64)>,
}

/// A node that the platform has not placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StuckNode {
    pub shard: u16,
    pub ordinal: u16,
    /// Unix time in milliseconds.
    pub created_ms: u64,
    /// Whether a host would take the node if it had more free memory.
    pub lacks_memory: bool,
}

impl Inventory {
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

/// The state of a cluster's `kv-backup`, as observed by the provider.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SightedBackup {
    /// The IP address and port that the operator connects to, or `None` while `kv-backup` is not running.
    #[doc(hidden)]
    pub address: Option<(String, u16)>,
    /// The `BackupWork::restore_id` with which the process at `address` was started. After `spec.restore`
    /// is corrected, this prevents sending commands to the old process.
    #[doc(hidden)]
    pub restore_id: Option<String>,
    /// The host and port that nodes connect to. They are stable across restarts and known before `kv-backup`
    /// starts.
    #[doc(hidden)]
    pub source: Option<(String, u16)>,
    /// If `kv-backup` is failing to run, a message that names the object and says what to do.
    #[doc(hidden)]
    pub problem: Option<String>,
    /// How many bytes of scratch space the process at `address` can use before its pod is evicted.
    #[doc(hidden)]
    pub scratch_limit: Option<u64>,
    /// The cross-site replicator, if it runs in a separate process.
    #[doc(hidden)]
    pub replicator: Option<Box<Self>>,
}
