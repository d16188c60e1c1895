//! The control protocol: the commands that the operator and other nodes send to a node, and the node's report.
//!
//! The commands are ordinary RESP commands on the data port, so that all but heartbeats reach the data thread. They belong to
//! the container command `KV`, and only the user [`USER`] may run them. Structures are sent as JSON.
//!
//! | command | effect |
//! |---|---|
//! | `KV REPORT` | none |
//! | `KV REPORT run-id epoch clock` | The operator, as a witness, grants the master of this run and epoch a lease. It counts from this time of the master's clock |
//! | `KV PING uid shard id epoch` | The node with this id asks. If it is the master of this epoch, the answer grants it a lease |
//! | `KV HEARTBEAT [id epoch]` | Like `KV PING`, but another thread answers, see [`heartbeat`](crate::heartbeat) |
//! | `KV PREPARE uid shard epoch [ENDED\|RENEWAL epoch]` | The node promises the epoch. Without `ENDED` or `RENEWAL` it refuses if it has heard the master within the lease (`STICKY`) |
//! | `KV ACCEPT config` ([`ShardConfig`]) | The node accepts the config, and takes its role |
//! | `KV PAUSE uid shard epoch milliseconds` | The master holds writes |
//! | `KV CUTOVER uid shard epoch` | The master, which follows a source, finds out whether it has all data of the source, see [`Following`] |
//! | `KV IMPORT uid shard epoch from slots` | The master imports these slots from the master of the shard `from`. Without slots, it gives up its present import |
//! | `KV EXPORT uid shard to slots` | The master of the shard `to` asks for these slots |
//! | `KV HOLD uid shard epoch to slots milliseconds` | The master holds writes to slots that it exports, once clients that watch their keys have finished or had their time |
//! | `KV MAP map` ([`ClusterMap`](crate::shard::ClusterMap)) | The node keeps the map |
//! | `KV LEARN map` | A new master tells the nodes of other shards that it leads, if no operator does. The map has only its shard |
//! | `KV CONFIG directives` (object of name → value) | The node sets these directives. Directives that are no longer named get back the values that they had at the start |
//! | `KV CONFIG SHARED table` | The node takes over what is newer in the table of directives that clients have set ([`SharedDirectives`](crate::directive::SharedDirectives)); the answer is its table |
//! | `KV GROUPS uid order` | The node takes a step in a change of key groups; the answer is about them, see [`protocol`](crate::key_groups::protocol) |
//! | `KV PERSIST uid` | The node puts all its data on its disk, and does so again when it ends; the answer is the offset that is there, or `null` until it is |
//! | `KV PERSIST uid CANCEL` | The node takes that back, and removes a snapshot that nothing would renew |
//! | `KV STREAM ...` | A program reads stream and snapshots without being a replica, see [`stream`](crate::backup::stream) |
//! | `KV SITE ...` | The link to another site reads and changes the shard's record, see [`sites`](crate::sites) |
//! | `KV DAMAGE` | none; the answer is a sentence on the files that the node has set aside at its start, or empty |
//! | `KV PUBLISH channel message [LAST]` | The node delivers a message that was published at another one; there is no answer |
//! | `KV COMBINED` | none; the answer lists the prefixes that clients have combined ([`Combination`](crate::key_groups::advice::Combination)) |
//! | `KV USERS` | none; the answer is the node's table of users ([`Table`](crate::users::Table)) |
//! | `KV USERS table` | The node takes over what is newer in the table, and lets these users in |
//! | `KV USERS CHECK table` | none; the answer is an object: the names of users whose rules the node cannot apply → why |
//!
//! The node answers after the effect, and after it has written promises and configs to disk. The answer to `KV EXPORT` is
//! `OK`, and then an endless stream of commands with the keys of the slots and their changes. All others without an answer
//! in the table are answered by the node's report ([`NodeReport`] as JSON in a bulk string). `KV REPORT ... SINCE digest` gets a short answer if only
//! numbers such as offsets have changed since the report with this digest, see [`Answer`](crate::pulse::Answer).
//!
//! A node accepts one config for each epoch. The same config again does no harm; another one is refused like an older one.
//! The planner relies on that, see [`Epoch::next_for`].
//!
//! Refusals are errors whose first word is a code: `STALEEPOCH` (names the newer epoch), `WRONGCLUSTER` (names the node's
//! own uid and shard), `NOPERM`, `ERR`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::election::Election;
use crate::id::{ClusterUid, Epoch, NodeId};
use crate::load::SlotLoads;
use crate::opinion::Opinion;
use crate::progress::{Moved, Progress};
use crate::shard::ShardConfig;
use crate::slot::SlotSet;
use crate::source::Following;

/// The user that may run `KV` commands. It is not the default user, and may run no other commands but PING and AUTH.
pub const USER: &str = "kv-operator";

/// The user as which a replica authenticates to its parent. It has the control password, too.
pub const REPLICATION_USER: &str = "kv-replica";

/// First word of the error by which a node refuses an epoch older than one that it promised.
pub const STALE_EPOCH: &str = "STALEEPOCH";

/// First word of the error by which a node refuses to vote against a master that it hears.
pub const STICKY: &str = "STICKY";

/// For how long a node may take to stop after it was asked to. Then it is killed, as Kubernetes does with pods.
pub const STOP_GRACE: Duration = Duration::from_secs(30);

/// Which nodes may give a promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consent {
    /// Only nodes that do not hear the master. The others refuse.
    IfSilent,
    /// All nodes: the master is known to have ended, or agrees to switch over.
    Ended,
    /// All nodes: the master of the config with this epoch stays. Nodes with that config go on as before until they get the
    /// next one. For other nodes the promise is like any other.
    Renewal(Epoch),
}

impl Consent {
    /// The arguments of `KV PREPARE` for this consent.
    #[must_use]
    pub fn arguments(self) -> Vec<String> {
        match self {
            Self::IfSilent => Vec::new(),
            Self::Ended => vec![ENDED.into()],
            Self::Renewal(epoch) => vec![RENEWAL.into(), epoch.to_string()],
        }
    }

    /// The consent that the arguments of `KV PREPARE` ask for; `None` if they are invalid.
    #[must_use]
    pub fn of_arguments(arguments: &[&str]) -> Option<Self> {
        match arguments {
            [] => Some(Self::IfSilent),
            [ended] if ended.eq_ignore_ascii_case(ENDED) => Some(Self::Ended),
            [renewal, epoch] if renewal.eq_ignore_ascii_case(RENEWAL) => {
                epoch.parse().ok().map(|epoch| Self::Renewal(Epoch(epoch)))
            }
            _ => None,
        }
    }

    /// Whether a node with a config of this epoch goes on as before after its promise.
    #[must_use]
    pub fn renews(self, epoch: Epoch) -> bool {
        self == Self::Renewal(epoch)
    }
}

const ENDED: &str = "ENDED";
const RENEWAL: &str = "RENEWAL";

/// First word of the error by which a node refuses a message for another cluster or shard.
pub const WRONG_CLUSTER: &str = "WRONGCLUSTER";

/// What a node reports of itself. The data thread makes the report, so it is one consistent view.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeReport {
    /// Its random id.
    pub id: NodeId,
    /// Its name, from its start flags (`kv-node-name`).
    pub name: String,
    /// A random text that changes with every start of the process.
    pub run_id: String,
    /// The release that it runs.
    pub version: String,
    /// The cluster that it was started for (`kv-cluster-uid`).
    pub uid: ClusterUid,
    /// The shard that it was started for (`kv-shard`).
    pub shard: u16,
    /// The highest epoch that it promised or accepted.
    pub promised: Epoch,
    /// Whether its last promise was for a config with the same master, so that it goes on until it gets this config.
    #[serde(default)]
    pub renewing: bool,
    /// The config that it accepted last; `None` if it never accepted one.
    pub config: Option<ShardConfig>,
    /// What the node does at present.
    pub state: NodeState,
    /// Its link to its parent; `None` unless it is a replica.
    pub link: Option<Link>,
    /// Id of the replication history that it holds, 40 hex digits.
    pub replid: String,
    /// Bytes of the replication stream that it has written (master) or applied (replica).
    pub offset: u64,
    /// How trustworthy its data is in an election.
    pub data: DataState,
    /// The epoch of the last barrier in its data. Together with `offset` it tells which copy is newer.
    pub write_epoch: Epoch,
    /// Number of keys in all databases.
    pub keys: u64,
    /// Replicas that it feeds directly.
    pub replicas: Vec<FedReplica>,
    /// Whether client writes are held for a switchover.
    pub paused: bool,
    /// Whether a user has paused its clients (`CLIENT PAUSE`), for more than 5 seconds by now.
    #[serde(default)]
    pub clients_paused: bool,
    /// Whether it was told to stop (SIGTERM), and waits for another master if it is one.
    pub leaving: bool,
    /// Whether it is a replica that was asked a moment ago to take over from its master (`CLUSTER FAILOVER`).
    #[serde(default)]
    pub asked_to_lead: bool,
    /// Whether it is a master that was asked a moment ago to switch over to a replica (`SENTINEL FAILOVER`).
    #[serde(default)]
    pub asked_to_yield: bool,
    /// Digest of the cluster map that it holds, see [`digest`].
    pub map_digest: String,
    /// Digest of the directives that the operator sent it, see [`digest`].
    pub config_digest: String,
    /// Digest of its table of users ([`Table::digest`](crate::users::Table::digest)); `None` if it is of a release that keeps
    /// none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub users_digest: Option<String>,
    /// Full resynchronisations as a replica since it started.
    pub full_syncs: u64,
    /// Partial resynchronisations as a replica since it started.
    pub partial_syncs: u64,
    /// Milliseconds since the process started.
    pub uptime_ms: u64,
    /// Why it cannot write to its disk, for example because the disk is full; `None` if it can. Meanwhile it refuses writes
    /// (MISCONF).
    #[serde(default)]
    pub disk_error: Option<String>,
    /// Its port of the Sentinel protocol; 0 for none.
    #[serde(default)]
    pub sentinel_port: u16,
    /// Its clock at the time of this report, in milliseconds. The clock goes on while the machine is suspended.
    ///
    /// The operator sends this value back (`KV REPORT`) to grant a lease that counts from this time.
    #[serde(default)]
    pub clock_ms: u64,
    /// Whether a lease binds it: it hears the master of its config, or is that master and has its lease. It then votes for
    /// another master only if the old one is known to have ended.
    #[serde(default)]
    pub bound: bool,
    /// Whether it is a master whose lease is over, so that it refuses writes.
    #[serde(default)]
    pub isolated: bool,
    /// Its opinions of the other nodes of its shard.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<Opinion>,
    /// How safe the acknowledged writes of a master are; `None` unless replies wait for other nodes.
    #[serde(default)]
    pub durability: Option<Durability>,
    /// The link of a master to its source; `None` if the node follows none.
    #[serde(default)]
    pub source: Option<Following>,
    /// The data that it discarded when it began to follow its present master; `None` until then.
    #[serde(default)]
    pub discarded: Option<Discarded>,
    /// The slots that it sends to the master of another shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub export: Option<ExportReport>,
    /// The slots that it gets from the master of another shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<ImportReport>,
    /// How much memory its data needs, and how many commands it runs.
    #[serde(default)]
    pub usage: Usage,
    /// Bytes of each of its slots, including those that it gave away and still has. `None` unless it is a master, and for a
    /// moment after slots have moved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loads: Option<SlotLoads>,
    /// Commands per minute for each of its slots; `None` unless it is a master that has counted for a while.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commands: Option<SlotLoads>,
    /// What its clients do that a cluster of several shards would refuse; `None` if they do nothing of that kind, or if it
    /// is no master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub single_server: Option<SingleServerUse>,
    /// The slots that it last gave to another shard as a master, since the process started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved: Option<Moved>,
    /// When it first took writes in its present time as master, in milliseconds since 1970; `None` if it has not, or is no
    /// master.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serving_since_ms: Option<u64>,
    /// The last change of master that it proposed because no operator did; `None` if there was none since it started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub election: Option<Box<Election>>,
    /// Its TLS; `None` if it was started without `kv-tls-file`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsReport>,
}

impl NodeReport {
    /// The report of a node without config and data. Tests and simulated nodes set the fields that matter to them.
    #[must_use]
    pub fn blank(id: NodeId, name: String, uid: ClusterUid, shard: u16) -> Self {
        Self { id, name, uid, shard, ..Self::default() }
    }

    /// Whether the node takes writes.
    #[must_use]
    pub fn takes_writes(&self) -> bool {
        let durable = self.durability.is_none_or(|durability| durability.settled || durability.degraded);
        let leads = self.state == NodeState::Master && self.bound && durable;
        leads && !self.paused && self.disk_error.is_none()
    }
}

/// The TLS of a node that an operator looks after.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TlsReport {
    /// Digest of the text of `kv-tls-file` that it uses, see [`digest`].
    pub digest: String,
    /// Whether it accepts only TLS.
    pub refuses_plaintext: bool,
    /// Why it has not taken up the changed file; `None` if it uses the present one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// How much memory a node's data needs, and how many commands the node runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    /// Bytes of keys and values.
    pub data_bytes: u64,
    /// Bytes of slots that other shards serve: the keys are still coming in, or about to be deleted.
    pub foreign_bytes: u64,
    /// Bytes that count against `maxmemory`.
    pub used_bytes: u64,
    /// `maxmemory` in bytes; 0 for no limit.
    pub max_bytes: u64,
    /// Whether the node evicts keys that do not expire when memory is full (`maxmemory-policy allkeys-...`).
    pub evicts: bool,
    /// Commands per second, measured a moment ago.
    pub commands_per_second: u64,
}

/// What clients do with the only shard of a cluster that they could not do with several shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SingleServerUse {
    /// Milliseconds since a client last used keys of several slots together; `None` if none has since the process started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub across_slots_ms: Option<u64>,
    /// The first database other than 0 that has keys. Only nodes of a release that cannot move such keys report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub database: Option<u32>,
}

/// The data that a node discarded when it began to follow a master, because the master never had it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Discarded {
    /// The master.
    pub master: NodeId,
    /// Epoch of the config under which it began to follow the master.
    pub epoch: Epoch,
    /// Bytes of the replication stream; `None` if the node was restarted before, so that the number is unknown.
    pub bytes: Option<u64>,
}

/// An export: slots that a master sends to the master of another shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExportReport {
    /// Index of the shard that gets the slots.
    pub to: u16,
    /// The slots.
    pub slots: SlotSet,
    /// Whether all keys were sent, so that only changes follow.
    pub following: bool,
    /// The id of the present hold, while writes to the slots are held. All earlier writes are on their way. While the hold
    /// waits for clients that watch keys, the stream has no mark with this id yet.
    pub held: Option<String>,
    /// Number of keys that were sent.
    pub keys: u64,
    /// Bytes that wait to be sent.
    pub pending_bytes: u64,
    /// How much of the data was sent.
    #[serde(default)]
    pub progress: Progress,
}

/// An import: slots that a master gets from the master of another shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImportReport {
    /// Index of the shard that has the slots.
    pub from: u16,
    /// The master of that shard, which sends them.
    pub source: NodeId,
    /// The slots.
    pub slots: SlotSet,
    /// The last hold before which all writes have arrived.
    pub complete: Option<Completion>,
    /// Why the import has stopped; `None` if it goes on.
    pub error: Option<String>,
}

/// Says that all writes from before a hold have arrived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Completion {
    /// The id of the hold.
    pub id: String,
    /// Offset of the importing shard's stream at that time. A node that has the stream up to here has all of these writes.
    pub offset: u64,
}

/// How safe the writes are that a master acknowledges.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Durability {
    /// The offset up to which as many nodes have the stream as the config asks for.
    pub durable: u64,
    /// Whether these nodes have all writes from before the present config was accepted.
    pub settled: bool,
    /// SemiSync only: whether replies leave without waiting, because the replicas lag too far behind.
    pub degraded: bool,
}

/// What a node does at present.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeState {
    /// It has no config yet. It serves nothing, and waits for its first one.
    #[default]
    Blank,
    /// It was the master when it stopped. It serves nothing until a newer config gives it a role.
    Joining,
    /// It is the master, and serves reads and writes.
    Master,
    /// It promised a newer epoch than that of its config. It refuses writes until it gets the config of that epoch.
    Fenced,
    /// It is a replica, and follows its parent.
    Replica,
}

/// How trustworthy a node's data is in an election.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DataState {
    /// The node has had no data since its volume was made.
    #[default]
    Empty,
    /// A full synchronisation is under way. The data is older, or incomplete.
    Syncing,
    /// The data was loaded from disk after a restart. The last acknowledged writes may be missing.
    Restored,
    /// The node has had the data since it was written or synchronised, without a restart.
    Live,
}

/// A replica's link to its parent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Link {
    /// The node that feeds it; `None` if it knows only an address.
    pub parent: Option<NodeId>,
    /// The state of the link.
    pub state: LinkState,
    /// Milliseconds since the parent was last heard.
    pub silent_ms: u64,
}

/// State of a replica's link to its parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkState {
    /// No connection yet, or the handshake is under way.
    Connecting,
    /// A full synchronisation is under way.
    Syncing,
    /// The stream flows.
    Streaming,
}

/// A replica, as the node that feeds it sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FedReplica {
    /// Its id; `None` for a replica of another kind, such as a Redis.
    pub id: Option<NodeId>,
    /// The last offset that it acknowledged.
    pub offset: u64,
    /// Milliseconds since the last acknowledgement.
    pub ack_age_ms: u64,
    /// Whether it receives the stream; false during a full synchronisation.
    pub online: bool,
}

/// Digest of a text by FNV-1a, 64 bits, as 16 hex digits. It tells versions of a text apart, and gives no protection
/// against forgery.
#[must_use]
pub fn digest(text: &[u8]) -> String {
    let hash = text.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, &byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{hash:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_those_of_fnv_1a() {
        assert_eq!(digest(b""), "cbf29ce484222325");
        assert_eq!(digest(b"a"), "af63dc4c8601ec8c");
    }
}
