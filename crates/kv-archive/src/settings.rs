//! The configuration file of `kv-backup run`. A change restarts the process.

use std::path::PathBuf;

use kv_protocol::sites::LinkSettings;
use kv_types::id::ClusterUid;
use serde::{Deserialize, Serialize};

use crate::{Orders, RestoreSettings, StoreSettings};

/// The configuration of `kv-backup run`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Settings {
    /// The name of the cluster.
    pub cluster: String,
    /// The cluster UID that the nodes are configured with.
    pub uid: ClusterUid,
    /// The address and port to listen on. `[::]:PORT` includes IPv4, and falls back to it.
    pub listen: String,
    /// Seed nodes to query for the cluster map, as `HOST:PORT`. A host name may resolve to several addresses.
    pub nodes: Vec<String>,
    /// The file with the control password. It is read for each connection.
    pub password_file: PathBuf,
    /// Path of the `kv-tls-file`, reread for every connection. If it is missing or empty, plaintext is used.
    pub tls_file: Option<PathBuf>,
    /// Scratch directory for restores and restore tests (drills). The directory's contents are deleted.
    pub scratch: PathBuf,
    /// Path of the `kv-node` binary, used for restore tests.
    pub node_program: PathBuf,
    /// `spec.backup`.
    pub backup: Option<BackupSettings>,
    /// `spec.restore`.
    pub restore: Option<RestoreSettings>,
    /// `spec.sites`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sites: Option<LinkSettings>,
    /// Whether the cluster consists of local processes, which no other KvCluster can adopt.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_local: bool,
}

impl Settings {
    /// The UID of the archive that this process may write after the operator's latest `orders`, if any.
    ///
    /// The settings alone are not enough, because a tool such as Velero copies them together with the pod.
    #[must_use]
    pub fn archive_uid<'a>(&'a self, orders: Option<&'a Orders>) -> Option<&'a ClusterUid> {
        let Some(orders) = orders else { return self.is_local.then_some(&self.uid) };
        match &orders.archive {
            // Earlier operators name every archive after the nodes.
            None => Some(&self.uid),
            // A pod that was copied into another namespace still reads the original's nodes.
            Some(order) => (order.nodes_uid == self.uid).then_some(&order.uid),
        }
    }
}

/// How a cluster is archived.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupSettings {
    /// The destination store.
    pub store: StoreSettings,
    /// Whether the stream is archived between backups, too.
    pub has_stream: bool,
    /// Retention period in milliseconds.
    pub retention_ms: u64,
    /// How many milliseconds archiving continues after SIGTERM, unless a successor takes over first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handover_ms: Option<u64>,
}
