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
//! | `KV SITE LIBRARIES uid shard epoch payload` | It replaces its libraries |

mod decide;
mod record;
mod status;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

pub use decide::{Hindrance, check_peer, decide, hindrance, stage_of};
pub use record::{
    Batch, Discarded, Forced, Local, Order, Place, Places, Position, Record, Refused, SiteRole, Stage,
};
use serde::{Deserialize, Serialize};
pub use status::{Masters, Reach, Status, Wish, has_all, is_whole, lost_shard, synced_ms};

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

/// How the link reaches the other site.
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
    /// What keeps the sites from being in sync.
    pub problem: Option<Problem>,
}
