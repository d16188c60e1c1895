//! `status.failovers`: records of failovers and switchovers, called receipts.

use kv_protocol::control::DataState;

use crate::object::MicroTime;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::schema;

/// The record of a failover or switchover. Timestamps come from the operator, which probes each node up to
/// four times per second, or from the nodes if they ran the election.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Receipt {
    /// Index of the shard.
    pub shard: u16,

    /// Name of the old master.
    pub from: String,

    /// Name of the new master.
    pub to: String,

    /// Whether this was a planned switchover or an unplanned failover.
    pub kind: ReceiptKind,

    /// Machine-readable reason, such as MasterExited.
    pub reason: String,

    /// Human-readable description of the reason.
    pub message: String,

    /// Who proposed the new master.
    pub by: Proposer,

    /// Name of the node that proposed the new master; absent if no node did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,

    /// Epoch of the shard configuration before the change.
    pub epoch_before: u64,

    /// Epoch in which the new master took over.
    pub epoch: u64,

    /// When the old master was last seen to accept writes; absent if it never was.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::optional_time")]
    pub last_served: Option<MicroTime>,

    /// When the need for a new master was detected. If the election left no record, this is when the operator
    /// first saw the new master.
    #[schemars(schema_with = "schema::time")]
    pub detected: MicroTime,

    /// When a quorum promised to follow the new master. Absent if the operator has no record of the
    /// election.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::optional_time")]
    pub promised: Option<MicroTime>,

    /// When the new master accepted the configuration. Absent if the operator has no record of the election.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::optional_time")]
    pub accepted: Option<MicroTime>,

    /// When the new master was first seen to accept writes; absent if it was replaced before that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "schema::optional_time")]
    pub served: Option<MicroTime>,

    /// Time from `lastServed` to `served`, such as `412ms`. This is an upper bound on how long writes were
    /// rejected, or paused during a switchover. If a previous operator changed the master, it includes the
    /// time until the current operator started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interruption: Option<String>,

    /// The nodes that were candidates for master. Empty if the operator has no record of the election.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub candidates: Vec<Candidate>,

    /// Whether acknowledged writes were lost.
    pub lost: Lost,

    /// Bytes of the old master's replication stream that the new master never received. Absent if unknown,
    /// for example until the old master returns. May include unacknowledged writes and traffic other than
    /// writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub discarded_bytes: Option<u64>,
}

/// Whether the master changed through a switchover or a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum ReceiptKind {
    /// A switchover.
    Planned,
    /// A failover after the master was lost.
    Unplanned,
    /// No operator was running, and the nodes left no record.
    Unknown,
}

impl From<Option<bool>> for ReceiptKind {
    /// `planned` is `None` if it is unknown whether the master changed by switchover or by failover.
    fn from(planned: Option<bool>) -> Self {
        match planned {
            Some(true) => Self::Planned,
            Some(false) => Self::Unplanned,
            None => Self::Unknown,
        }
    }
}

/// Who proposed a new master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum Proposer {
    /// The current operator.
    Operator,
    /// The nodes themselves.
    Nodes,
    /// An earlier operator, or nodes that left no record.
    Others,
}

/// Whether acknowledged writes were lost when the master changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(inline)]
pub enum Lost {
    /// None were lost: the new master had every write that the old one acknowledged.
    None,
    /// None were lost: enough nodes had each acknowledged write, so the new master had it as well.
    NoneByQuorum,
    /// Acknowledged writes among the `discardedBytes` were lost. The old master reported them when it returned.
    Discarded,
    /// Acknowledged writes among the `discardedBytes` were lost, and possibly more. The count is based on the
    /// old master's last report.
    AtLeast,
    /// There is no proof either way: the old master has not returned, or it has crashed and cannot tell.
    Unknown,
    /// All were lost: no node had any data.
    All,
}

/// A node that was a candidate for master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Candidate {
    /// Name of the node.
    pub name: String,
    /// Replication offset of the node, in bytes.
    pub offset: u64,
    /// Epoch of the last barrier in the node's data. A node with a higher epoch has newer data, regardless of
    /// its offset.
    pub write_epoch: u64,
    /// The state of the node's data.
    #[schemars(schema_with = "data_schema")]
    pub data: DataState,
    /// Whether the node had promised to follow the new master.
    pub promised: bool,
}

impl From<kv_protocol::election::Candidate> for Candidate {
    fn from(of: kv_protocol::election::Candidate) -> Self {
        let kv_protocol::election::Candidate { name, offset, write_epoch, data, promised } = of;
        Self { name, offset, write_epoch: write_epoch.0, data, promised }
    }
}

fn data_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({ "type": "string", "enum": ["Empty", "Syncing", "Restored", "Live"] })
}

impl Receipt {
    /// Milliseconds from `last_served` to `served`; `None` if either is missing.
    #[must_use]
    pub fn interruption_ms(&self) -> Option<u64> {
        let (last, served) = (self.last_served.as_ref()?, self.served.as_ref()?);
        u64::try_from(served.0.as_millisecond() - last.0.as_millisecond()).ok()
    }

    /// How the new master relates to the old one, as a phrase that follows "NAME is the master".
    #[doc(hidden)]
    pub fn succession(&self) -> String {
        match self.lost {
            _ if self.from != self.to => format!("in place of {}", self.from),
            Lost::All => "without its data".to_owned(),
            _ => "after a restart".to_owned(),
        }
    }

    /// Describes the data loss that the receipt records.
    #[must_use]
    pub fn told_loss(&self) -> String {
        let bytes = self.discarded_bytes.unwrap_or_default();
        match self.lost {
            Lost::None => "nothing lost".to_owned(),
            Lost::NoneByQuorum => "no acknowledged write lost (guaranteed by quorum)".to_owned(),
            Lost::Discarded => format!("{bytes} bytes of the replication stream discarded"),
            Lost::AtLeast => format!("at least {bytes} bytes of the replication stream lost"),
            Lost::Unknown => "unknown whether writes were lost".to_owned(),
            Lost::All => "all data lost".to_owned(),
        }
    }
}

/// Formats the receipt as one line: `shop-0-1 is the master in place of shop-0-0 ...`
impl std::fmt::Display for Receipt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { to, reason, epoch, .. } = self;
        let of = self.succession();
        write!(f, "{to} is the master {of} in epoch {epoch} ({reason})")?;
        if let Some(ms) = self.interruption_ms() {
            write!(f, ", after a write interruption of at most {ms} ms")?;
        }
        write!(f, "; {}", self.told_loss())
    }
}
