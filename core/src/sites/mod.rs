//! Two sites: a primary that takes writes, and a standby that follows it.
//!
//! Each shard has a [`Record`] in its stream and its files. It says whether the shard takes writes, and at a standby up to where each slot
//! has the primary's stream. Each site runs a link, in `kv-backup`. The link only reads at the other site, and changes only its own.
//!
//! | request at the other site, as a user with `+sitesync` | answer |
//! |---|---|
//! | `SITESYNC MASTERS` | [`Masters`]; any node answers |
//! | `SITESYNC STATUS uid shard` | a [`Status`] |
//! | `SITESYNC READ uid shard replid offset kept` | a [`Status`], and confirmed bytes of the stream from `offset` on, at most [`PIECE`] |
//! | `SITESYNC SNAPSHOT uid shard slots` | a [`SnapshotStart`](crate::backup::stream::SnapshotStart), for the keys of these slots |
//! | `SITESYNC NEXT uid shard id` | 1 after the last bytes of this snapshot and otherwise 0, and its next bytes |
//! | `SITESYNC LIBRARIES uid shard` | the libraries of functions, as by `FUNCTION DUMP` |
//! | `SITESYNC USERS uid shard` | the table of the users that clients have made |
//!
//! Bytes of streams and snapshots are compressed by zstd.
//!
//! | request at the own site, as the control user | effect |
//! |---|---|
//! | `KV SITE STATUS uid shard` | none; the answer is a [`Status`] |
//! | `KV SITE ENTER uid shard order` | The shard goes on to a later stage ([`Order`]) |
//! | `KV SITE APPLY uid shard batch commands` | It applies commands, and moves the positions of their slots, in one transaction ([`Batch`]) |
//! | `KV SITE SYNCED uid shard epoch milliseconds` | It notes up to which time the site has all writes |
//! | `KV SITE LOST uid shard epoch loss` | It notes that the primary has lost data, and takes no more of these slots ([`Loss`]) |
//! | `KV SITE LIBRARIES uid shard epoch payload` | It replaces its libraries |

mod decide;
mod record;
mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;

pub use decide::{Hindrance, check_peer, decide, hindrance, is_peer_away, stage_of};
pub use record::{
    Batch, Discarded, Forced, Local, Loss, Order, Place, Places, Position, Record, Refused, SiteRole, Stage,
};
use serde::{Deserialize, Serialize};
pub use status::{Masters, Reach, Status, Wish, has_all, is_whole, new_loss, noted_loss, synced_ms};

use crate::backup::orders::Problem;

/// The directives by which the operator tells nodes of `spec.sites`: `self`, `primary` and `forceEpoch`.
pub const DIRECTIVES: [&str; 3] = ["kv-site", "kv-site-primary", "kv-site-force-epoch"];

/// The directive for `spec.sites.mode`. Any value but [`ACTIVE_ACTIVE`] means a primary and a standby.
pub const MODE_DIRECTIVE: &str = "kv-site-mode";

/// The value of [`MODE_DIRECTIVE`] by which all sites take writes.
pub const ACTIVE_ACTIVE: &str = "active-active";

/// The directive with the names of the other active-active sites, separated by commas.
pub const PEERS_DIRECTIVE: &str = "kv-site-peers";

/// The most bytes of the stream in one answer. Clients wait while they are copied.
pub const PIECE: usize = 256 * 1024;

/// A standby that lags by more milliseconds is not in sync, and no switchover begins.
pub const MOST_LAG_MS: u64 = 5000;

/// For how many milliseconds the primary must be away before `forceEpoch` acts. A failover there takes less, also that of a busy master
/// by the default of `spec.failover.busyAfter`.
pub const FORCE_AFTER_MS: u64 = 20_000;

/// `spec.sites.mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// One site takes writes, and the other follows it.
    #[default]
    Standby,
    /// All sites take writes, and merge those of the others.
    ActiveActive,
}

/// What the link is to do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LinkSettings {
    /// The mode.
    pub mode: Mode,
    /// The other sites. A standby and its primary have one.
    pub peers: Vec<PeerSettings>,
}

/// How the link reaches another site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PeerSettings {
    /// The name of that site.
    pub name: String,
    /// The host of any of its nodes. With TLS, the certificate of all its nodes must have this name.
    pub host: String,
    /// The port there.
    pub port: u16,
    /// The folder of the Secret with `password`, and perhaps `username`.
    pub secret_dir: PathBuf,
    /// The file with the authorities that sign its certificate; `None` for plaintext.
    pub ca_file: Option<PathBuf>,
}

/// What the link reports to the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SiteReport {
    /// The stage of this site; `None` until the sites have met.
    pub stage: Option<Stage>,
    /// The age of the newest state of the primary that the standby has whole; `None` until it has a full copy.
    pub lag_ms: Option<u64>,
    /// The number of slots that the standby has yet to copy.
    pub slots_to_copy: usize,
    /// The number of slots that this link has copied since its start.
    pub copied_slots: u64,
    /// The site that `spec.sites.primary` names at the other site; `None` while that is not known.
    pub primary_at_peer: Option<String>,
    /// What this site has last given up, when it returned.
    pub discarded: Option<Discarded>,
    /// What keeps the sites from being in sync. An active-active site has only its own faults here.
    pub problem: Option<Problem>,
    /// At an active-active site: how far it has the writes of each other one. Of the fields above it has only `problem`.
    pub peers: BTreeMap<String, PeerReport>,
    /// At an active-active site: the conflicts that its masters have met since their start.
    pub conflicts: Option<u64>,
}

/// What the link of an active-active site reports about another site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PeerReport {
    /// The age of the newest state of that site of which this one has all writes; `None` until the link knows of one.
    pub lag_ms: Option<u64>,
    /// The number of slots that are yet to be merged from a copy.
    pub slots_to_copy: usize,
    /// Why its writes do not arrive, or what differs in its spec.
    pub problem: Option<Problem>,
}
