//! Cross-site replication between a primary site, which accepts writes, and a standby site.
//!
//! Each shard keeps a [`Record`] in its replication stream and files. The record says whether the shard
//! accepts writes and, at a standby, how far each slot has applied the primary's stream. Each site runs a
//! cross-site replicator (the "link") in `kv-backup`, which only reads from the other site and only writes to
//! the local one.
//!
//! | request to the other site, as a user with `+sitesync` | reply |
//! |---|---|
//! | `SITESYNC MASTERS` | [`Masters`], from any node |
//! | `SITESYNC STATUS uid shard` | a [`Status`] |
//! | `SITESYNC READ uid shard replid offset kept` | a [`Status`], and up to [`PIECE`] confirmed bytes of the stream starting at `offset` |
//! | `SITESYNC SNAPSHOT uid shard slots` | a [`SnapshotStart`](crate::backup::stream::SnapshotStart) for the keys in these slots |
//! | `SITESYNC NEXT uid shard id` | a flag (1 for the last piece, otherwise 0), and the next piece of the snapshot |
//! | `SITESYNC LIBRARIES uid shard` | the function libraries, in `FUNCTION DUMP` format |
//! | `SITESYNC RESTARTS uid shard` | the restarts in which the shard's slots may have lost data |
//! | `SITESYNC SIZES uid shard` | the size of each slot |
//! | `SITESYNC USERS uid shard` | the table of users created by clients |
//!
//! Stream and snapshot data is compressed with zstd.
//!
//! | request to the local site, as the control user | effect |
//! |---|---|
//! | `KV SITE STATUS uid shard` | None. Replies with a [`Status`] |
//! | `KV SITE SIZES uid shard` | None. Replies with the size of each slot, and whether memory is full |
//! | `KV SITE ENTER uid shard order` | Advances the shard to a later stage ([`Order`]) |
//! | `KV SITE APPLY uid shard batch commands` | Applies commands and advances their slots' positions in one transaction ([`Batch`]) |
//! | `KV SITE SYNCED uid shard epoch milliseconds` | Records the time up to which the site has all writes |
//! | `KV SITE LOST uid shard epoch loss` | Records that the primary has lost data, and stops replicating those slots ([`Loss`]) |
//! | `KV SITE LIBRARIES uid shard epoch payload` | Replaces the shard's function libraries |

mod decide;
mod lineage;
mod peer;
mod restarts;
mod sizes;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;

pub use decide::{Hindrance, check_peer, decide, hindrance, is_peer_away, stage_of};
use kv_types::sites::{record, status};
#[doc(hidden)]
pub use peer::{PeerData, PeerObservations, clock_skew_ms, groups_to_adopt};
pub use record::{
    Batch, Discarded, Forced, Local, Loss, Order, Place, Places, Position, Record, Refused, SiteRole, Stage,
};
#[doc(hidden)]
pub use restarts::{Restart, Restarts};
use serde::{Deserialize, Serialize};
#[doc(hidden)]
pub use sizes::{SizedBatch, Sizes};
pub use status::{Masters, Reach, Status, Wish, has_all, is_whole, new_loss, noted_loss, synced_ms};

use crate::backup::orders::Problem;

/// The directives that pass `self`, `primary` and `forceEpoch` from `spec.sites` to the nodes.
pub const DIRECTIVES: [&str; 3] = ["kv-site", "kv-site-primary", "kv-site-force-epoch"];

/// The directive for `spec.sites.mode`. Any value but [`ACTIVE_ACTIVE`] means a primary and a standby.
pub const MODE_DIRECTIVE: &str = "kv-site-mode";

/// The [`MODE_DIRECTIVE`] value with which all sites accept writes.
pub const ACTIVE_ACTIVE: &str = "active-active";

/// The directive with the names of the other active-active sites, separated by commas.
pub const PEERS_DIRECTIVE: &str = "kv-site-peers";

/// Maximum number of stream bytes per reply. Clients are blocked while the bytes are copied.
pub const PIECE: usize = 256 * 1024;

/// Maximum lag in milliseconds at which a standby counts as in sync and a switchover may start.
pub const MOST_LAG_MS: u64 = 5000;

/// How long the primary must be unavailable before `forceEpoch` takes effect, in milliseconds. Longer than a
/// failover at the primary, even of a busy master with the default `spec.failover.busyAfter`.
pub const FORCE_AFTER_MS: u64 = 20_000;

/// `spec.sites.mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// One site accepts writes, and the other replicates from it.
    #[default]
    Standby,
    /// All sites accept writes and merge each other's writes.
    ActiveActive,
}

/// Settings of the cross-site replicator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LinkSettings {
    /// The mode.
    pub mode: Mode,
    /// The peer sites. Exactly one in standby mode.
    pub peers: Vec<PeerSettings>,
}

/// Connection settings for a peer site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PeerSettings {
    /// The peer's name.
    pub name: String,
    /// The host of any of the peer's nodes. With TLS, every node's certificate must be valid for this name.
    pub host: String,
    /// The port on that host.
    pub port: u16,
    /// Directory where the Secret with `password` and an optional `username` is mounted.
    pub secret_dir: PathBuf,
    /// CA bundle for verifying the peer's certificate. `None` for plaintext.
    pub ca_file: Option<PathBuf>,
}

/// The replicator's report to the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SiteReport {
    /// This site's stage. `None` until the sites have paired.
    pub stage: Option<Stage>,
    /// The age of the newest primary state that the standby has fully applied. `None` until the initial sync
    /// completes.
    pub lag_ms: Option<u64>,
    /// The number of slots that the standby has yet to copy.
    pub slots_to_copy: usize,
    /// Number of slots copied since the replicator started.
    pub copied_slots: u64,
    /// The site that `spec.sites.primary` names at the other site; `None` while that is not known.
    pub primary_at_peer: Option<String>,
    /// The writes that this site last discarded when it rejoined as a standby.
    pub discarded: Option<Discarded>,
    /// Why the sites are not in sync. In active-active mode, this covers only local problems.
    pub problem: Option<Problem>,
    /// Active-active only: replication status per peer. In that mode, `problem` is the only field above that
    /// is used.
    pub peers: BTreeMap<String, PeerReport>,
    /// Active-active only: the number of conflicts that the local masters have seen since they started.
    pub conflicts: Option<u64>,
}

/// Replication status for one active-active peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PeerReport {
    /// The age of the newest peer state that this site has fully applied. `None` until known.
    pub lag_ms: Option<u64>,
    /// The number of slots that are yet to be merged from a copy.
    pub slots_to_copy: usize,
    /// Why the peer's writes are not arriving, or how its spec differs.
    pub problem: Option<Problem>,
}
