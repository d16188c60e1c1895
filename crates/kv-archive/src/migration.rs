//! The messages of a migration from `spec.source`.

use std::fmt;

use kv_protocol::continuity::CopyOrigin;
use kv_types::key_groups::KeyGroups;
use serde::{Deserialize, Serialize};

use crate::Exclude;

/// The host and port of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Address {
    pub host: String,
    pub port: u16,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

/// Where the data of a source is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Location {
    /// A standalone server, or any node of a Redis Cluster.
    Host(Address),
    /// Exactly these servers.
    Servers(Vec<Address>),
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host(address) => address.fmt(f),
            Self::Servers(all) => match all.as_slice() {
                [one] => one.fmt(f),
                [one, other] => write!(f, "{one} and {other}"),
                _ => write!(f, "{} servers", all.len()),
            },
        }
    }
}

/// How to authenticate to a source. Certificates and keys are in PEM format.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Credentials {
    pub username: Option<String>,
    pub password: Option<String>,
    pub has_tls: bool,
    /// `None` selects the system's CAs.
    pub ca: Option<String>,
    /// The client certificate and its key.
    pub certificate: Option<(String, String)>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// How data is read from a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Method {
    Replicate,
    Scan,
}

/// The settings that determine what is copied. A change restarts the copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CopySettings {
    pub location: Location,
    /// `None` selects the method automatically.
    pub method: Option<Method>,
    pub exclude: Exclude,
    pub groups: KeyGroups,
    /// Whether the data passes through `kv-backup`. Otherwise, the masters replicate from the source directly.
    pub is_routed: bool,
}

/// How far a migration should proceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Goal {
    /// Copy the data and follow the changes.
    Copy,
    /// Stop the source's writers for a limited time, and verify the copy.
    Verify,
    /// Keep the writers stopped, and let the masters cut over.
    CutOver,
    /// All shards have cut over. Keep the source from accepting writes.
    Fence,
    /// Let the source accept writes again.
    Release,
}

/// The operator's instructions for a migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MigrationOrder {
    pub goal: Goal,
    pub copy: CopySettings,
    pub credentials: Credentials,
    /// Whether to pause the source's writers. Otherwise, the user stops them.
    pub pauses_writers: bool,
    /// The rate limit of a scan, per server.
    pub max_bytes_per_second: u64,
    /// Whether [`CopySettings::groups`] are in effect on the nodes. No copy starts before then.
    pub has_groups: bool,
    /// The password of each [`restore_user`](crate::restore_user).
    pub password: String,
    /// [`MigrationReport::counters`] from an earlier report, with which a new process detects missed writes.
    pub counters: Vec<WriteCounters>,
    /// [`MigrationReport::origins`] from an earlier report, with which a new process detects a replaced source.
    #[serde(default)]
    pub origins: Vec<CopyOrigin>,
    /// The user's [`Decision`](kv_protocol::continuity::Decision), or empty if there is none.
    #[serde(default)]
    pub decision: String,
}

/// The statistics of a source server that reveal writes by clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WriteCounters {
    pub address: Address,
    /// Identifies the process. Empty if the server does not report that.
    pub run_id: String,
    /// The number of write commands, or `None` if the server has no command statistics.
    pub writes: Option<u64>,
    /// The number of commands that often change nothing, such as `BLPOP` or `SORT`.
    pub possible_writes: u64,
    /// The server's own count of changes, which it may reset at any time.
    pub changes: u64,
    /// Whether the writers had been stopped. Otherwise, the counters are from shortly before a direct cutover.
    pub is_final: bool,
}

impl WriteCounters {
    /// Follows counters that the server has reset, so that the next write is noticed.
    pub fn lower_to(&mut self, now: &Self) {
        (self.writes, self.possible_writes) =
            (self.writes.min(now.writes), self.possible_writes.min(now.possible_writes));
        self.changes = self.changes.min(now.changes);
    }

    /// Whether clients have written to the same process since `before`.
    #[must_use]
    pub fn has_writes_since(&self, before: &Self) -> bool {
        let may_have_written = self.writes.is_none() || self.possible_writes > before.possible_writes;
        self.writes > before.writes || (may_have_written && self.changes > before.changes)
    }
}

/// How far a migration has proceeded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MigrationPhase {
    #[default]
    Connecting,
    Copying,
    /// A scan is complete, and is being compared with the source.
    Comparing,
    /// Ready for a cutover, unless there are obstacles.
    Following,
    Verifying,
    /// The writers are stopped, and the nodes have all data.
    Verified,
    /// The source is being watched after the cutover.
    Fencing,
    Released,
}

/// The status of a migration. Its messages may name keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MigrationReport {
    pub phase: MigrationPhase,
    /// Whether the masters cannot replicate from the source directly.
    pub needs_routing: bool,
    /// Describes the method and the progress, or why the source was released.
    pub detail: Option<String>,
    /// An estimate of the changes that the nodes do not have yet. `None` if that is unknown.
    pub lag_bytes: Option<u64>,
    /// Why the last attempt failed. It will be retried.
    pub problem: Option<String>,
    /// What prevents a cutover until the user acts.
    pub obstacles: Vec<String>,
    /// What the user should know before a cutover.
    pub warnings: Vec<String>,
    /// The source's statistics when its writers were stopped.
    pub counters: Vec<WriteCounters>,
    /// A server that has accepted writes since the cutover.
    pub written: Option<Address>,
    /// The address of a master that is not paused after the cutover.
    pub unpaused: Option<String>,
    /// The servers that the nodes' data is being copied from. Empty if this process does not know them.
    pub origins: Vec<CopyOrigin>,
    /// Whether [`Self::problem`] keeps a routed copy from reading the source.
    pub is_disconnected: bool,
}
