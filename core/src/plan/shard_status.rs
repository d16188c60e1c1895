//! How the shards and their nodes are, as users read it: `status.shards` of a KvCluster. The operator stores these types as they are, so
//! that their doc comments are what `kubectl explain` shows. Ids and slots are plain text: a status that somebody changed by hand can
//! still be read.

use serde::{Deserialize, Serialize};

use crate::control::{NodeReport, NodeState};
use crate::host::with_port;
use crate::id::NodeId;
use crate::plan::hearing;
use crate::plan::observed::Presence;
use crate::plan::view::{View, is_following};
use crate::shard::{Role, ShardConfig};

/// A shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct ShardStatus {
    /// Index of the shard, from 0.
    pub index: u16,

    /// Epoch of the shard's config. It grows with every change of the config; 0 before the shard is founded.
    #[serde(default)]
    pub epoch: u64,

    /// Name of the master; absent before the shard has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master: Option<String>,

    /// The slots that the shard serves, as ranges.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slots: Vec<String>,

    /// The size of the shard's data and the load on its master, as the master reported them when the status was written; absent
    /// before the shard has a master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<ShardUsage>,

    /// The server that the shard follows; absent if the shard has data of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceStatus>,

    /// The nodes in order of their name. A cluster of more than 1000 nodes shows only those that are not well, and 200 at most.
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

    /// Bytes of keys and values.
    pub data_bytes: u64,

    /// Bytes that count against `maxmemory`. With tiering, also those of the values on the volume.
    pub used_bytes: u64,

    /// `maxmemory` in bytes; absent for no limit. With tiering, also the room for values on the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,

    /// Commands per second.
    pub commands_per_second: u64,
}

/// The server that a shard follows until the cut-over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct SourceStatus {
    /// Host and port of the server.
    pub address: String,

    /// Whether the shard has the server's data, and receives its changes.
    #[serde(default)]
    pub following: bool,

    /// Bytes of the server's replication stream that are still to come; absent while that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_bytes: Option<u64>,

    /// What is wrong with the connection, or prevents the cut-over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct NodeStatus {
    /// Name of the node and of its pod.
    pub name: String,

    /// The node's random id; absent if the node never answered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,

    /// Whether the node is the shard's writer or a copy; absent if it is no member of the shard yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(schema_with = "role_schema"))]
    pub role: Option<Role>,

    /// Name of the node that feeds this one; absent for a master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<String>,

    /// Address and port at which clients outside the pods' network reach the node; absent if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external: Option<String>,

    /// What the node does at present.
    pub state: NodeHealth,

    /// What is wrong with the node: which others it does not answer, why it answers nobody (ended, frozen, not reached), or that its disk takes
    /// no writes. Absent if nothing is wrong.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,

    /// Bytes of the replication stream that the node has written or applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,

    /// Bytes of the replication stream by which the node is behind its master; absent for a master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_bytes: Option<u64>,

    /// For how long the node has been behind its parent, such as `3ms`; absent for a master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<String>,
}

/// What a node does at present.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(inline))]
pub enum NodeHealth {
    /// It serves clients, or copies the stream of its parent.
    Ready,
    /// It copies the data of its parent, or connects to it.
    Syncing,
    /// It answers, and waits for its place in the shard.
    Joining,
    /// It promised a newer epoch, and waits for the shard's config of that epoch.
    Fenced,
    /// Its process does not run yet, or has not answered yet.
    Starting,
    /// It cannot write to its disk.
    DiskFull,
    /// It is being deleted.
    Leaving,
    /// It does not answer, its process has ended, or it is not there.
    Down,
    /// Another node answers in its place.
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
    // If bytes are missing, the replica has been behind since its last acknowledgement.
    let lag_ms = lag_bytes.and_then(|bytes| if bytes == 0 { Some(0) } else { ack_age(view, member?.id) });
    let external = seen.and_then(|seen| seen.node.address.as_ref()?.external.as_ref());
    NodeStatus {
        id: report.map(|report| report.id).or(member.map(|member| member.id)).map(|id| id.to_string()),
        role,
        parent: member.and_then(|member| Some(view.name_of(config?, member.parent?))),
        external: external.map(|external| with_port(&external.host, external.port)),
        state: health(view, config, &name),
        problem: seen.and_then(|seen| hearing::problem(view, seen)),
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

fn health(view: &View<'_>, config: Option<&ShardConfig>, name: &str) -> NodeHealth {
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
        NodeHealth::Ready
    } else {
        match report.state {
            NodeState::Fenced => NodeHealth::Fenced,
            NodeState::Blank | NodeState::Joining => NodeHealth::Joining,
            NodeState::Replica | NodeState::Master => NodeHealth::Syncing,
        }
    }
}
