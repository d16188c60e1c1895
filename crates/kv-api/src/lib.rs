//! The `KvCluster` resource: the spec that users write, the status that they read, and the annotations.
//!
//! Doc comments of fields are the descriptions in `kubectl explain` and in `docs/reference/spec.md`. The API server checks the
//! rules in the schema, and `validate` checks the same rules for local clusters.
//!
//! This crate must not know how a cluster is run. It performs no I/O, and uses Kubernetes types but no client.
//! It has no stable API: `kv-operator` re-exports the released items.

#![doc(hidden)]
#![allow(clippy::duplicated_attributes, reason = "columns of one table share types and priorities")]

use std::collections::BTreeMap;

use crate::object::Quantity;
#[cfg(feature = "kubernetes")]
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

mod active_active;
mod advice;
pub mod annotations;
pub mod archiving;
mod autoscaling;
mod backup;
mod busy_after;
#[cfg_attr(all(clippy, not(test)), deprecated = "kept for external programs only")]
#[allow(deprecated)]
pub mod compat;
mod document;
mod duration;
mod encoding;
mod env;
pub mod expected;
mod external;
#[cfg(feature = "kubernetes")]
mod external_ips;
mod failover;
pub mod fields;
mod host_loss;
mod key_groups;
#[cfg(feature = "kubernetes")]
pub mod kv_backup;
pub mod kv_operation;
pub mod kv_user;
pub mod lifecycle;
pub mod memory;
mod metadata;
mod mistakes;
mod moves;
mod network;
pub mod object;
mod pod;
mod private_key;
mod proxy;
mod quantity;
mod rebalance;
mod receipt;
mod redact;
#[cfg(feature = "kubernetes")]
mod reference;
mod replication;
mod restore;
mod risks;
mod schedule;
mod scheduling;
mod schema;
mod sentinel;
mod service;
mod service_template;
mod settle_time;
mod sites;
pub mod sizing;
mod source;
mod state;
mod status;
#[cfg(feature = "kubernetes")]
pub mod status_reference;
mod store;
#[cfg(feature = "kubernetes")]
pub mod template;
pub mod testing;
mod tiering;
mod tls;
mod transactions;
mod updates;
mod users;
mod validate;

pub use kv_plan::{MoveState, NodeHealth, NodeStatus, ShardStatus, ShardUsage, SourceStatus};

pub use active_active::active_active_refusals;
use autoscaling::Autoscaling;
#[cfg(feature = "kubernetes")]
pub(crate) use backup::Scratch;
pub use backup::{Backup, BackupResources, RESTORABLE, Stream};
pub use document::{
    ReadError, is_cluster, keys_without_value, objects, objects_of_kind, read, secret_names, secrets,
};
pub use duration::duration;
pub use encoding::NEWER_FIELDS;
pub(crate) use encoding::newer_fields;
pub use env::EnvVar;
pub use external::{External, ExternalStatus, ExternalType, MachineAddress, Placeholders};
pub(crate) use failover::Failover;
pub use failover::{Failback, GameDays, OnIsolation, OnQuorumLoss, Preferred};
use fields::null_as_default;
use key_groups::Groups;
pub use metadata::Metadata;
pub use moves::MoveStatus;
pub use network::NetworkPolicy;
pub use pod::PodTemplate;
#[cfg(feature = "kubernetes")]
pub use private_key::{KeyAlgorithm, PrivateKey};
pub use proxy::{
    PROXY_PASSWORD_KEY, PROXY_USER, Proxy, ProxyInstance, ProxyResources, ProxyStatus, Reads, ReadsFrom,
    scale_out_warning,
};
pub use quantity::{bytes, quantity};
pub use rebalance::{Rebalance, RebalanceStrategy, SingleServerClients};
pub use receipt::{Candidate, Lost, Proposer, Receipt, ReceiptKind};
#[cfg(feature = "kubernetes")]
pub use reference::{delegation_reference, reference};
pub use replication::{Acknowledge, AcknowledgeMode, Replication, Topology, TopologyType};
pub(crate) use restore::RestoreSpec;
pub use restore::{HAS_DATA, NOT_ADDED, NOT_CHANGED, NOT_REMOVED, RESTORED, Restore};
pub use scheduling::{Scheduling, TaintEffect, Toleration, TolerationOperator};
#[cfg(feature = "kubernetes")]
pub use schema::{
    backup_definition, definition, definition_template, definition_yaml, operation_definition,
    strict_template_of, template_of, user_definition, yaml_of,
};
pub use service::{IpFamily, IpFamilyPolicy, Service};
pub use service_template::ServiceTemplate;
pub(crate) use sites::SitePeer;
pub use sites::{SITES_IN_SYNC, Sites};
pub(crate) use source::{Source, SourceTls};
pub use source::{SourceMaster, Writers, is_host};
pub use state::WantedState;
pub use status::{HIBERNATED, KvClusterStatus, PAUSED, RESTARTING, State, UNUSED_VOLUMES};
pub(crate) use store::{Encryption, Store};
pub use tiering::TIERING;
use tiering::Tiering;
pub use tls::{ClientCertificateMode, ClientCertificates, IssuerRef, Plaintext, Tls, UserFrom};
pub(crate) use updates::Updates;
pub use updates::Windows;
pub(crate) use users::Auth;
pub use users::{Access, AccessUser, PasswordPlace, PasswordRef, PasswordSource, SecretKeyRef, User};
pub use validate::{InvalidField, describe};

/// The name of the container that runs a node.
pub const NODE_CONTAINER: &str = "node";

/// The former name of [`MoveState`].
#[deprecated(note = "use `MoveState`")]
pub type MoveStep = MoveState;

/// Desired state of the cluster.
#[cfg_attr(feature = "kubernetes", derive(CustomResource))]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[cfg_attr(
    feature = "kubernetes",
    kube(
        group = "kvcluster.io",
        version = "v1alpha1",
        kind = "KvCluster",
        plural = "kvclusters",
        shortname = "kvc",
        category = "kv",
        namespaced,
        status = "KvClusterStatus",
        scale(
            spec_replicas_path = ".spec.shards",
            status_replicas_path = ".status.currentShards",
            label_selector_path = ".status.selector"
        ),
        derive = "PartialEq",
        doc = "A replicated, sharded key-value cluster that speaks the Redis protocol.",
        printcolumn(name = "Shards", type_ = "integer", json_path = ".spec.shards"),
        printcolumn(name = "Replicas", type_ = "integer", json_path = ".spec.replicasPerShard"),
        printcolumn(name = "Ready", type_ = "string", json_path = ".status.ready"),
        printcolumn(name = "Masters", type_ = "string", json_path = ".status.masters"),
        printcolumn(name = "Status", type_ = "string", json_path = ".status['phase','state']"),
        printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
        printcolumn(name = "Recovery-Point", type_ = "string", json_path = ".status.recoveryPointAge"),
        printcolumn(name = "Topology", type_ = "string", json_path = ".status.topology", priority = "1"),
        printcolumn(name = "Image", type_ = "string", json_path = ".status.image", priority = "1"),
        printcolumn(name = "Moved", type_ = "string", json_path = ".status.moved", priority = "1")
    )
)]
// `encoding` implements the serde traits on top of the derived functions.
#[serde(rename_all = "camelCase", remote = "Self")]
#[schemars(rename = "KvClusterSpec", extend("x-kubernetes-validations" = [
    {
        "rule": "!has(oldSelf.state) || oldSelf.state != 'Hibernated' || (has(self.storage) && has(self.storage.volume))",
        "message": "spec.storage.volume cannot be removed from a hibernated cluster: set spec.state to Running first",
    },
    {
        "rule": "!has(self.state) || self.state != 'Hibernated' || (has(self.storage) && has(self.storage.volume))",
        "message": "spec.state Hibernated requires spec.storage.volume: without volumes, stopping the nodes would \
             lose the data",
    },
    {
        "rule": "!has(self.storage) || !has(self.storage.tiering) || has(self.storage.volume)",
        "message": "spec.storage.tiering requires spec.storage.volume",
    },
    {
        "rule": "!has(self.storage) || !has(self.storage.tiering) || (has(self.config) && 'maxmemory' in self.config \
                 ? string(self.config['maxmemory']) != '0' \
                 : has(self.resources) && has(self.resources.limits) && 'memory' in self.resources.limits)",
        "message": "spec.storage.tiering requires spec.resources.limits.memory, or a maxmemory above 0 in spec.config",
    },
    {
        "rule": "!has(self.storage) || !has(self.storage.tiering) || !has(self.config) || !('appendonly' in self.config) \
                 || string(self.config['appendonly']) != 'no'",
        "message": "spec.storage.tiering requires AOF persistence: remove appendonly from spec.config",
    },
    {
        "rule": "!has(self.replication.acknowledge.copies) \
                 || self.replication.acknowledge.copies <= self.replicasPerShard + 1",
        "message": "spec.replication.acknowledge.copies must be at most the number of nodes per shard \
             (spec.replicasPerShard + 1)",
    },
    {
        "rule": "self.failover.onIsolation != 'KeepWriting' || self.replication.acknowledge.mode == 'Async'",
        "message": "spec.failover.onIsolation KeepWriting requires spec.replication.acknowledge.mode Async",
    },
    {
        "rule": "!has(self.failover.preferred) || !has(self.failover.preferred.ordinal) \
                 || self.failover.preferred.ordinal <= self.replicasPerShard",
        "message": "spec.failover.preferred.ordinal must be at most spec.replicasPerShard",
    },
    {
        "rule": "self.replication.acknowledge.mode == 'Async' || self.replicasPerShard > 0",
        "message": "spec.replicasPerShard must be at least 1 unless spec.replication.acknowledge.mode is Async",
    },
    {
        "rule": "!has(self.replication.acknowledge.maxLag) || self.replicasPerShard > 0",
        "message": "spec.replicasPerShard must be at least 1 while spec.replication.acknowledge.maxLag is set",
    },
    {
        "rule": "!has(self.replication.acknowledge.replicas) \
                 || self.replication.acknowledge.replicas <= self.replicasPerShard",
        "message": "spec.replication.acknowledge.replicas must be at most spec.replicasPerShard",
    },
    {
        "rule": "!has(self.source) || !has(self.source.masters) || self.shards == size(self.source.masters)",
        "message": "spec.shards must be the number of spec.source.masters; spec.source.host allows any number",
    },
    {
        "rule": "!has(self.source) || \
                 [has(self.source.host), has(self.source.servers), has(self.source.masters)].exists_one(set, set)",
        "message": "spec.source must have exactly one of host, servers and masters",
    },
    {
        "rule": "!has(self.proxy) || !has(self.users) || !self.users.exists(user, user.name == 'kv-proxy')",
        "message": "spec.proxy reserves the user name kv-proxy: rename that user in spec.users",
    },
]))]
#[serde(expecting = "an object")]
pub struct KvClusterSpec {
    /// Number of shards. The 16384 hash slots are divided among them. Changing this value migrates slots
    /// while the cluster keeps serving clients.
    #[schemars(range(min = 1, max = 1024))]
    pub shards: u16,

    /// Number of replicas per shard, not counting the master.
    #[serde(default = "default_replicas")]
    #[schemars(range(min = 0, max = 8))]
    pub replicas_per_shard: u16,

    /// Replication from each shard's master to its replicas. Changes take effect without a restart.
    #[serde(default)]
    pub replication: Replication,

    /// Failure detection and failover settings.
    #[serde(default)]
    pub failover: Failover,

    /// How slots are distributed and migrated between shards. Changes take effect without a restart.
    #[serde(default)]
    pub rebalance: Rebalance,

    /// Container image for the nodes. Defaults to the installed chart's node image, in which case upgrading
    /// the chart restarts this cluster's nodes. Set this field to control when that happens. A change
    /// triggers a rolling restart: each shard restarts one node at a time, and only while its other nodes are
    /// in sync. Replicas restart first, then the master after a switchover. The UpToDate condition lists
    /// outdated nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    pub image: Option<String>,

    /// Image pull Secrets in the same namespace, in addition to those of the `default` service account.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    pub image_pull_secrets: Vec<SecretRef>,

    /// Scheduling constraints for the pods. A change triggers a rolling restart. Local clusters ignore this
    /// field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduling: Option<Scheduling>,

    /// Pod customizations, such as labels, sidecar containers or `affinity`. Local clusters ignore this
    /// field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_template: Option<PodTemplate>,

    /// Persistent storage. If unset, data is kept in memory only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<Storage>,

    /// Configuration directives for every node, as in redis.conf, such as `maxmemory: 512mb`. Directives that
    /// can be changed at runtime take effect immediately; others trigger a rolling restart. Directives
    /// managed by the operator are rejected. CONFIG SET cannot override a directive listed here: the operator
    /// reverts the change on a node, and the proxy rejects it. For other directives, CONFIG SET sent directly
    /// to a node lasts until that node restarts, while CONFIG SET sent through the proxy applies to all nodes
    /// and persists across restarts.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(extend("maxProperties" = 256))]
    pub config: BTreeMap<String, Scalar>,

    /// Compute resources for each node's container. CPU and memory are changed in place where Kubernetes allows
    /// it, and by a rolling restart otherwise. Default: requests of
    /// 10m CPU and 32Mi memory, or the namespace's LimitRange defaults. Unless `config` sets `maxmemory`, it
    /// defaults to 80% of `limits.memory`, so that nodes reject writes or evict keys instead of being
    /// OOM-killed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,

    /// The Services through which clients reach the cluster. Local clusters ignore this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Service>,

    /// Proxies for non-cluster-aware clients, behind the `NAME-proxy` Service. Clients see a single server
    /// across resharding and failovers. Changes do not restart nodes. If unset, a local cluster runs one proxy,
    /// and on Kubernetes the operator runs two proxies from a scale-out of a single shard until one shard remains.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<Box<Proxy>>,

    /// Restricts who can connect to nodes and proxies. If set, only the cluster's own pods, the operator and
    /// the peers allowed by the fields below can connect. If unset, the operator creates no NetworkPolicy, so
    /// any pod can connect. Local clusters ignore this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_policy: Option<NetworkPolicy>,

    /// Enables TLS for client, Sentinel, node-to-node and operator connections. With `{}`, the operator
    /// manages a CA and renews certificates automatically. The CA certificate for clients is in the `ca.crt`
    /// key of the `NAME-ca` Secret. Adding or removing this field triggers a rolling restart; changing its
    /// contents does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Box<Tls>>,

    /// Client authentication. Default: a generated password, stored in the `password` key of the `NAME-auth`
    /// Secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<Auth>,

    /// Additional ACL users, or custom rules for the `default` user. Changes reach all nodes within seconds,
    /// without a restart. The operator reverts changes made to these users with ACL SETUSER, and leaves other
    /// users alone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(
        length(max = 128),
        extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"])
    )]
    pub users: Vec<User>,

    /// Settings for clients that use the Sentinel protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sentinel: Option<sentinel::Sentinel>,

    /// Running Redis-compatible servers to migrate into a new cluster. The cluster starts as a
    /// read-only copy of the source. To cut over, remove spec.source: the cluster accepts writes as soon
    /// as it has all the data. Until then, setting spec.source again cancels the cutover. The Adopting
    /// condition and status.shards[].source report progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<Source>,

    // The remaining fields are described in their schemas. A doc comment would replace that description.
    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "WantedState::is_default")]
    #[schemars(schema_with = "WantedState::schema")]
    pub state: WantedState,

    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Updates::is_default")]
    #[schemars(schema_with = "Updates::schema")]
    pub updates: Updates,

    #[serde(default, deserialize_with = "null_as_default", skip_serializing_if = "Groups::is_default")]
    #[schemars(schema_with = "Groups::schema")]
    pub key_groups: Groups,

    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "Backup::schema")]
    pub backup: Option<Backup>,

    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "RestoreSpec::schema")]
    pub restore: Option<RestoreSpec>,

    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "Sites::schema")]
    pub sites: Option<Sites>,

    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "Autoscaling::schema")]
    pub autoscaling: Option<Box<Autoscaling>>,

    // Set only by `KvCluster::sized`.
    #[serde(skip)]
    pub sizing: Option<Box<crate::sizing::Sizing>>,
}

/// Persistent storage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[serde(expecting = "an object")]
pub struct Storage {
    /// A persistent volume for each node. If unset, data is kept in memory only, and a restarted node is
    /// empty until it has resynchronized. Adding or removing this field replaces the nodes one at a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<Volume>,

    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "Tiering::schema")]
    pub tiering: Option<Tiering>,
}

/// A volume for each node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [{
    "rule": "!has(self.maxSize) || (isQuantity(self.maxSize) \
             && (!isQuantity(self.size) || quantity(self.maxSize).compareTo(quantity(self.size)) >= 0))",
    "message": "spec.storage.volume.maxSize must be a quantity of at least spec.storage.volume.size",
}]))]
pub struct Volume {
    /// Size of each node's volume, such as `10Gi`. A larger size expands the volumes if their storage class allows
    /// that. Otherwise, and for a smaller size, the volumes are replaced one at a time.
    #[schemars(
        length(min = 1, max = 32),
        extend("x-kubernetes-validations" = [
            {
                "rule": "isQuantity(self) && quantity(self).isGreaterThan(quantity('0'))",
                "message": "spec.storage.volume.size must be a quantity above 0, such as 10Gi",
            },
        ])
    )]
    pub size: String,

    /// If set, the operator raises the size up to this value before the volumes fill.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 32))]
    pub max_size: Option<String>,

    /// Storage class of the volumes. If unset, the default storage class is used. An empty string selects no
    /// class, for manually provisioned volumes. A change replaces the volumes one at a time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,

    /// Whether volumes are kept when the KvCluster or a node is deleted. A new KvCluster with the same name
    /// reuses the retained volumes and their data, and must have the same number of shards.
    #[serde(default)]
    pub retention: Retention,

    /// What happens to a node whose volume is tied to a host that was deleted or is being drained. Wait: its pod stays
    /// Pending. Rebuild: the volume is deleted, and the node resyncs on another host, provided that its shard has a
    /// serving master. Default: Wait. Local clusters ignore this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_host_loss: Option<host_loss::OnHostLoss>,

    /// How long a pod must have been unschedulable before `onHostLoss: Rebuild` applies, from 10s to 168h. Set it above
    /// the time that a drained host needs for a reboot. Default: 5m.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = schema::MAX_DURATION),
        regex(pattern = duration::PATTERN),
        extend("x-kubernetes-validations" = duration::rules("spec.storage.volume.rebuildAfter", "10s", "168h"))
    )]
    pub rebuild_after: Option<String>,

    /// Labels and annotations of the PersistentVolumeClaims, in addition to those that the operator sets.
    #[serde(default, skip_serializing_if = "Metadata::is_empty")]
    pub metadata: Metadata,
}

/// Whether unused volumes are kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum Retention {
    /// Keep the volumes and their data.
    #[default]
    Retain,
    /// Delete the volumes and their data.
    Delete,
}

/// Compute resources of a container.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Resources {
    /// Resource limits for each node, such as `memory: 1Gi`. Set the memory limit at least 25% above
    /// `maxmemory` in spec.config. A node that approaches the limit evicts keys or rejects writes even below
    /// `maxmemory`, and a node that exceeds it is OOM-killed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schema::quantities")]
    pub limits: BTreeMap<String, Quantity>,

    /// Resource requests for each node, such as `cpu: 500m`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "schema::quantities")]
    pub requests: BTreeMap<String, Quantity>,
}

/// The name of a Secret in the same namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SecretRef {
    /// Name of the Secret.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
}

/// A number or a string.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "expected a number or a string; put words such as yes, no, on and off in quotes"
)]
pub enum Scalar {
    /// Written as a number.
    Number(i64),
    /// Written as a string.
    Text(String),
}

impl std::fmt::Display for Scalar {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Text(text) => text.fmt(f),
        }
    }
}

/// The KvCluster object. With the `kubernetes` feature, a derive macro generates this type instead.
#[cfg(not(feature = "kubernetes"))]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KvCluster {
    pub api_version: String,
    pub kind: String,
    /// Name and other metadata.
    pub metadata: crate::object::ObjectMeta,
    /// Desired state of the cluster.
    pub spec: KvClusterSpec,
    /// The last known state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<KvClusterStatus>,
}

impl KvCluster {
    /// The per-node volume, or `None` for an in-memory cluster.
    #[must_use]
    pub fn volume(&self) -> Option<&Volume> {
        self.spec.storage.as_ref().and_then(|storage| storage.volume.as_ref())
    }
}

fn default_replicas() -> u16 {
    1
}
