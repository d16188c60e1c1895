//! The user-facing status of shards and nodes (`status.shards` in a KvCluster). The operator stores these
//! types directly, so their doc comments appear in `kubectl explain`. IDs and slots are plain strings, so
//! that a manually edited status can still be parsed.

use kv_protocol::control::{NodeReport, NodeState};
use kv_protocol::shard::{Role, ShardConfig};
use kv_types::host::with_port;
use kv_types::id::NodeId;
use serde::{Deserialize, Serialize};

use crate::health::{self, Finding};
use crate::hearing;
use crate::observed::Presence;
use crate::view::{View, is_following};

/// Status of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct ShardStatus {
    /// Index of the shard, starting at 0.
    pub index: u16,

    /// Epoch of the shard configuration. Increases with every configuration change; 0 until the shard is
    /// bootstrapped.
    #[serde(default)]
    pub epoch: u64,

    /// Name of the master; absent before the shard has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master: Option<String>,

    /// The slots that the shard serves, as ranges.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slots: Vec<String>,

    /// The shard's data size and its master's load as of the last status update. Absent until the shard has a
    /// master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<ShardUsage>,

    /// The external server that the shard replicates from. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceStatus>,

    /// The shard's nodes, sorted by name. In a cluster with more than 1000 nodes, only unhealthy nodes are
    /// listed, up to 200.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(
        feature = "schema",
        schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))
    )]
    pub nodes: Vec<NodeStatus>,
}

/// The size of a shard's data, and the load on its master.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, rename_all = "camelCase")]
pub struct ShardUsage {
    /// Number of keys.
    pub keys: u64,

    /// Total size of keys and values in bytes.
    pub data_bytes: u64,

    /// Bytes that count against `maxmemory`. With tiering, includes values stored on the volume.
    pub used_bytes: u64,

    /// `maxmemory` in bytes; absent if unlimited. With tiering, includes the volume's capacity for values.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,

    /// Commands per second.
    pub commands_per_second: u64,
}

/// The external server that a shard replicates from until the cutover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct SourceStatus {
    /// Host and port of the server.
    pub address: String,

    /// Whether the initial sync is complete and the shard is receiving the server's changes.
    #[serde(default)]
    pub following: bool,

    /// Replication lag behind the server in bytes; absent if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_bytes: Option<u64>,

    /// Describes a connection problem, or whatever is preventing the cutover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// Status of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// Name of the node and of its pod.
    pub name: String,

    /// The node's random ID; absent if the node has never responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,

    /// Master or Replica; absent if the node has not joined the shard yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(schema_with = "role_schema"))]
    pub role: Option<Role>,

    /// Name of the node that this one replicates from; absent for a master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,

    /// Address and port at which clients outside the pods' network reach the node; absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external: Option<String>,

    /// The node's current state.
    pub state: NodeHealth,

    /// Describes a problem with the node: which peers cannot reach it, why it is unresponsive (exited, frozen
    /// or unreachable), a failing health check, or a disk write error. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,

    /// The node's replication offset in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,

    /// Replication lag behind the master in bytes; absent for a master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_bytes: Option<u64>,

    /// An upper bound on the age of the oldest write that the node lacks, such as `120ms`; absent for a master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<String>,
}

/// A node's current state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub enum NodeHealth {
    /// The node is serving clients or replicating from its upstream.
    Ready,
    /// The node is connecting to its upstream, performing a full resync, or falling behind.
    Syncing,
    /// The node is running and waiting to be assigned a role in the shard.
    Joining,
    /// The node has promised a newer epoch and is waiting for that epoch's shard configuration.
    Fenced,
    /// The node has not started or has not responded yet.
    Starting,
    /// The node cannot write to its disk.
    DiskFull,
    /// The node is being deleted.
    Leaving,
    /// The node is unresponsive, has exited or does not exist.
    Down,
    /// A different node responds at this node's address.
    Stray,
}

/// The derived schema of an optional enum would admit null, which is never written.
#[cfg(feature = "schema")]
fn role_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({ "type": "string", "enum": ["Master", "Replica"] })
}

pub(super) fn shard_status(view: &View<'_>) -> ShardStatus {
    let mut names: Vec<String> = view.nodes.iter().map(|seen| seen.node.name.clone()).collect();
    let members = view.config.map(|config| config.members.as_slice()).unwrap_or_default();
    names.extend(view.missing());
    names.extend(members.iter().map(|member| member.name.clone()));
    names.sort_by(|a, b| (a.len(), a).cmp(&(b.len(), b)));
    names.dedup();
    let slots = view.config.map(|config| config.slots.ranges()).unwrap_or_default();
    ShardStatus {
        index: view.index,
        epoch: view.config.map_or(0, |config| config.epoch.0),
        master: view.config.map(|config| view.name_of(config, config.master)),
        slots: slots.iter().map(ToString::to_string).collect(),
        usage: view.config.map(|config| usage(view.node(config.master).and_then(|seen| seen.report))),
        source: view.config.and_then(|config| source_status(view, config)),
        nodes: names.into_iter().map(|name| node_status(view, name)).collect(),
    }
}

fn usage(master: Option<&NodeReport>) -> ShardUsage {
    let Some(NodeReport { keys, usage, .. }) = master else { return ShardUsage::default() };
    ShardUsage {
        keys: *keys,
        data_bytes: usage.data_bytes,
        used_bytes: usage.used_bytes,
        max_bytes: Some(usage.max_bytes).filter(|bytes| *bytes > 0),
        commands_per_second: usage.commands_per_second,
    }
}

fn source_status(view: &View<'_>, config: &ShardConfig) -> Option<SourceStatus> {
    let address = config.source.as_ref()?.to_string();
    let report = view.node(config.master).filter(|seen| seen.answers).and_then(|seen| seen.report);
    let link = report.and_then(|report| report.source.clone()).unwrap_or_default();
    Some(SourceStatus {
        address,
        following: report.is_some_and(is_following),
        lag_bytes: link.lag_bytes,
        problem: link.problem,
    })
}

fn node_status(view: &View<'_>, name: String) -> NodeStatus {
    let seen = view.named(&name);
    let report = seen.and_then(|seen| seen.report);
    let member = view.config.and_then(|config| {
        let of_id = report.and_then(|report| config.member(report.id));
        let of_name = || config.members.iter().find(|member| member.name == name && report.is_none());
        of_id.or_else(of_name)
    });
    let config = view.config;
    let role = member.and_then(|member| config?.role(member.id));
    let is_replica = role == Some(Role::Replica);
    let offset = report.map(|report| report.offset);
    let master_offset =
        config.and_then(|config| view.node(config.master)?.report).map(|report| report.offset);
    let lag_bytes = match (is_replica, master_offset, offset) {
        (true, Some(master), Some(offset)) => Some(master.saturating_sub(offset)),
        _ => None,
    };
    // Older releases do not report the age of their data. It is at least that of their last acknowledgment.
    let data_age = || health::data_age_ms(view, seen?).or_else(|| ack_age(view, member?.id));
    let lag_ms = lag_bytes.and_then(|bytes| if bytes == 0 { Some(0) } else { data_age() });
    let external = seen.and_then(|seen| seen.node.address.as_ref()?.external.as_ref());
    NodeStatus {
        id: report.map(|report| report.id).or(member.map(|member| member.id)).map(|id| id.to_string()),
        role,
        parent: member.and_then(|member| Some(view.name_of(config?, member.parent?))),
        external: external.map(|external| with_port(&external.host, external.port)),
        state: state(view, config, &name),
        problem: seen.and_then(|seen| {
            health::finding(view, seen).map(|found| found.describe()).or_else(|| hearing::problem(view, seen))
        }),
        offset,
        lag_bytes,
        lag: lag_ms.map(|milliseconds| format!("{milliseconds}ms")),
        name,
    }
}

fn ack_age(view: &View<'_>, id: NodeId) -> Option<u64> {
    let fed = view.answering().flat_map(|(_, report)| &report.replicas).find(|fed| fed.id == Some(id))?;
    Some(fed.ack_age_ms)
}

fn state(view: &View<'_>, config: Option<&ShardConfig>, name: &str) -> NodeHealth {
    let Some(seen) = view.named(name) else { return NodeHealth::Down };
    let Some(report) = seen.report else {
        return match seen.node.presence {
            _ if seen.stray => NodeHealth::Stray,
            Presence::Starting => NodeHealth::Starting,
            Presence::Running if seen.node.silent_ms < view.spec.failover.down_after_ms => {
                NodeHealth::Starting
            }
            Presence::Running | Presence::Leaving | Presence::Exited => NodeHealth::Down,
        };
    };
    let member = config.and_then(|config| Some((config, config.member(report.id)?)));
    if !seen.answers {
        NodeHealth::Down
    } else if seen.leaving() {
        NodeHealth::Leaving
    } else if report.disk_error.is_some() {
        NodeHealth::DiskFull
    } else if member.is_some_and(|(config, member)| view.in_place(config, member)) {
        match health::finding(view, seen) {
            Some(Finding::Replication(_)) => NodeHealth::Syncing,
            Some(Finding::Probes(symptom, _)) if symptom.is_outage() => NodeHealth::Down,
            Some(Finding::Probes(..) | Finding::Proxies(..)) | None => NodeHealth::Ready,
        }
    } else {
        match report.state {
            NodeState::Fenced => NodeHealth::Fenced,
            NodeState::Blank | NodeState::Joining => NodeHealth::Joining,
            NodeState::Replica | NodeState::Master => NodeHealth::Syncing,
        }
    }
}
