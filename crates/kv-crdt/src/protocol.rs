//! The protocol between an active-active site's cross-site replicator and the masters of all sites.
//!
//! The replicator only reads from other sites and only writes to the local one. It is stateless: masters
//! validate every update themselves, so a wrong position costs time but never data. `site` is the name of the
//! requesting site, and `term` is a [`State::term`].
//!
//! | request to another site, as a user with `+sitesync` | reply |
//! |---|---|
//! | `SITESYNC MASTERS`, `LIBRARIES`, `USERS` | the same as for a standby |
//! | `SITESYNC STATE uid shard` | a [`State`] |
//! | `SITESYNC UPGRADED uid shard` | an empty string; releases that do not understand [notes](crate::note) reply with an error |
//! | `SITESYNC UPDATES uid shard site replid offset kept [omission]` | a [`State`], and confirmed bytes of the stream starting at `offset`; only upgraded sites accept an `Omission` |
//! | `SITESYNC CONTEXTS uid shard site first` | a [`State`], the next slot to request (if any), and commands with the [contexts](crate::Update::Context) from slot `first` up to that slot |
//! | `SITESYNC COPY uid shard site wanted` | a prefix of the wanted slots, and their [copies](crate::SlotCopy) |
//! | `SITESYNC COPYSMALL uid shard site wanted` | like `COPY`, but also lists the slots that were skipped because they need a chunked merge |
//! | `SITESYNC CHUNK uid shard site id request` | the next chunk of the merge `id`; an empty request ends the merge |
//!
//! Payloads are compressed with zstd.
//!
//! | request to the local site, as the control user | reply |
//! |---|---|
//! | `KV SITE STATE uid shard` | a [`State`] |
//! | `KV SITE UPDATE uid shard term key update ...` | the slots that are behind; the other updates are applied in one transaction |
//! | `KV SITE PREFIX uid shard term key update ...` | like `UPDATE`, but stops at the first update whose slot is behind |
//! | `KV SITE CONVERT uid shard flag` | why the shard's keys cannot be replicated yet, if so; the flag says whether the other sites are empty, which starts the conversion |
//! | `KV SITE WANTED uid shard term slots` | the argument for `COPY` |
//! | `KV SITE MERGE uid shard term copies` | `OK` |
//! | `KV SITE LARGE uid shard term slots` | those of the slots that need a chunked merge |
//! | `KV SITE BEGIN uid shard term id slot` | `OK`; starts the chunked merge `id` |
//! | `KV SITE REQUEST uid shard term id` | the next request for `SITESYNC CHUNK` |
//! | `KV SITE CHUNK uid shard term id chunk` | whether the merge is complete; an empty chunk ends the merge |
//! | `KV SITE HEARD uid shard term heard` | the Unix time of the last merge that needed purged tombstones, if any, or `OK` from release 0.2.0; see [`Heard`] |
//! | `KV SITE RELEASE uid shard` | the node's writer ID, which it stops using; sent to the former master in a switchover |
//! | `KV SITE ADOPT uid shard released` | whether the node has all writes of that ID, and will continue to use it |
//! | `KV SITE FUNCTIONS uid shard term payload` | `OK`; the libraries are replaced |
//!
//! Any node replies to `SITESYNC CONFLICTS` with its shard's recent [`Conflict`]s, newest first.

use std::collections::BTreeMap;

use kv_types::sites::status::Status;
use serde::{Deserialize, Serialize};

use crate::Origin;

/// The name of the command that carries an [`Update`](crate::Update) in a stream.
pub const COMMAND: &str = "CRDT";

/// The byte that replaces the key and the update of an [omitted](Omission) write. No update starts with it.
#[doc(hidden)]
pub const OMITTED: u8 = 0xff;

/// Maximum number of sites.
pub const MOST_SITES: usize = 5;

/// The state of a master that holds its lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct State {
    /// The fields shared with standby mode. There is no record, and `wish.primary` is the site that may write
    /// non-mergeable types.
    pub status: Status,
    /// The names of the other sites.
    pub peers: Vec<String>,
    /// False while the shard has keys from before active-active mode was enabled that have not been converted. It then
    /// does not participate.
    pub is_active: bool,
    /// Whether some slots have not [caught up](crate::Update::CaughtUp) with the peers, in which case
    /// non-mergeable writes are rejected.
    pub awaits_peers: bool,
    /// Whether the master has an evicting `maxmemory-policy`, so that its copies may be missing values that
    /// other sites have.
    pub may_evict: bool,
    /// Changes whenever the shard may have lost writes or its slots change.
    pub term: String,
    /// The writer ID of the master's writes; `None` until the first write.
    pub origin: Option<Origin>,
    /// For each site that reads the stream, the offset from which it has asked for the stream to be retained.
    pub kept: BTreeMap<String, u64>,
    /// Number of conflicts detected since the data was loaded.
    pub conflicts: u64,
}

/// How far a site has caught up with its peers. Times are Unix milliseconds by the writing site's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Heard {
    /// For each peer, the time up to which this site has its writes. If a key expired before all of these
    /// times, no site extended its TTL in time. A master is caught up once every peer is listed.
    pub sites: BTreeMap<String, u64>,
}

/// The argument of `KV SITE HEARD`. Earlier releases read it as a [`Heard`].
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Progress {
    #[serde(flatten)]
    pub heard: Heard,
    /// Whether all masters of all peers have answered `SITESYNC UPGRADED`, if that is known.
    pub are_upgraded: Option<bool>,
    /// Whether all peers are known to have an eviction policy.
    pub all_evict: bool,
    /// The current Unix time in milliseconds according to the peer whose clock is furthest behind.
    pub earliest_clock_ms: Option<u64>,
}

/// The writes that a site does not want in a stream, because they are its own or it receives them directly. It must not
/// change in the middle of a command.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Omission {
    /// The offset of a command at or before the requested offset.
    pub boundary: u64,
    pub origins: Vec<Origin>,
}

/// A write that lost to a concurrent write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Conflict {
    /// When this site detected the conflict, as Unix time in milliseconds.
    pub time_ms: u64,
    /// The database.
    pub db: usize,
    /// The first 256 bytes of the key, with everything except printable ASCII escaped.
    pub key: String,
    /// The field or member, in the same form.
    pub element: Option<String>,
    /// Whether the writes conflicted in type rather than in value.
    pub is_of_types: bool,
    /// Whether the losing write is the one that this site already had.
    pub lost_here: bool,
}
