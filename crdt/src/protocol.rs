//! The messages between the link of an active-active site and the masters of all sites.
//!
//! The link only reads at other sites, and changes only its own. It keeps nothing: masters check each update themselves, so a wrong
//! position costs time and no data. `site` is the name of the site that asks, and `term` a [`State::term`].
//!
//! | request at another site, as a user with `+sitesync` | answer |
//! |---|---|
//! | `SITESYNC MASTERS`, `LIBRARIES`, `USERS` | as for a [standby](kv_core::sites) |
//! | `SITESYNC STATE uid shard` | a [`State`] |
//! | `SITESYNC UPDATES uid shard site replid offset kept` | a [`State`], and confirmed bytes of the stream from `offset` on |
//! | `SITESYNC CONTEXTS uid shard site first` | a [`State`] with the slot to ask for next, if any, and commands with the [contexts](crate::Update::Context) from slot `first` up to there |
//! | `SITESYNC COPY uid shard site wanted` | the first of the wanted slots, and their [copies](crate::SlotCopy) |
//!
//! The bytes are compressed by zstd.
//!
//! | request at the own site, as the control user | answer |
//! |---|---|
//! | `KV SITE STATE uid shard` | a [`State`] |
//! | `KV SITE UPDATE uid shard term key update ...` | the slots that are behind; the rest is applied in one transaction |
//! | `KV SITE WANTED uid shard term slots` | the argument for `COPY` |
//! | `KV SITE MERGE uid shard term copies` | `OK` |
//! | `KV SITE HEARD uid shard term heard` | `OK`; see [`Heard`] |
//! | `KV SITE FUNCTIONS uid shard term payload` | `OK`; the libraries are replaced |
//!
//! Any node answers `SITESYNC CONFLICTS` with the recent [`Conflict`]s of its shard, the latest first.

use std::collections::BTreeMap;

use kv_core::sites::Status;
use serde::{Deserialize, Serialize};

use crate::Origin;

/// The name of the command that carries an [`Update`](crate::Update) in a stream.
pub const COMMAND: &str = "CRDT";

/// The most sites.
pub const MOST_SITES: usize = 5;

/// The state of a master that has its lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct State {
    /// What a master of any site says. It has no record, and `wish.primary` writes the types that do not merge.
    pub status: Status,
    /// The names of the other sites.
    pub peers: Vec<String>,
    /// False if the shard had keys before it was to be active-active. It then takes no part.
    pub is_active: bool,
    /// Some of its slots have not [caught up](crate::Update::CaughtUp) with the peers, so it writes nothing that does not merge.
    pub awaits_peers: bool,
    /// It has a `maxmemory-policy`, so its copies may lack values that other sites have.
    pub may_evict: bool,
    /// Changes when the shard may have lost writes, or has other slots.
    pub term: String,
    /// The origin of its writes; `None` until it writes.
    pub origin: Option<Origin>,
    /// For each site that reads the stream, the offset from which it has asked to keep it.
    pub kept: BTreeMap<String, u64>,
    /// How many conflicts it has noticed since it loaded its data.
    pub conflicts: u64,
}

/// How far the sites have each other's writes. Times are milliseconds since 1970, by the clock of the site that wrote.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Heard {
    /// For each peer, up to when this site has its writes. A key that expired before all of these was not prolonged in time.
    /// A master that is told of all its peers has caught up.
    pub sites: BTreeMap<String, u64>,
}

/// A write that lost against one that it did not know of.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Conflict {
    /// When this site noticed it, in milliseconds since 1970.
    pub time_ms: u64,
    /// The database.
    pub db: usize,
    /// The key: its first 256 bytes, with those escaped that are no printable ASCII.
    pub key: String,
    /// The field or member, in the same form.
    pub element: Option<String>,
    /// The writes were of different types, and not of different values.
    pub is_of_types: bool,
    /// The write that this site had before is the one that lost.
    pub lost_here: bool,
}
