//! State shared by all proxy threads.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use foldhash::HashMap;
use foldhash::fast::RandomState;
use kv_cgroup::receive_buffer::POOL;
use kv_protocol::health::Verdict;
use kv_protocol::shard::ClusterMap;
use kv_types::id::NodeId;
use kv_types::key_groups::KeyGroups;
use kv_types::key_groups::advice::SplitScope;
use serde::Deserialize;
use tokio::sync::Notify;

use crate::advice::Advice;
use crate::budget::{Budget, Container, Limits};
use crate::config::{Config, ReadFrom, Settings};
use crate::freshness::{Micros, Reason, Written};
use crate::scripts::Scripts;
use crate::table::Table;
use crate::tls::Tls;
use crate::view::Node;
use crate::worker::KnownUsers;

/// Number of buckets in the write-tracking table (2 MB).
const WRITTEN_PLACES: usize = 1 << 18;

/// Converts a duration to microseconds.
pub fn micros(duration: Duration) -> Micros {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Reads the clock that `Instant` uses. Workers do so for every batch of events and replies, and `Instant::elapsed` takes
/// three times as many instructions.
#[inline]
fn monotonic_time() -> Micros {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    time.tv_sec.cast_unsigned() * 1_000_000 + time.tv_nsec.cast_unsigned() / 1000
}

/// Locks a mutex, ignoring poisoning. No holder leaves the data inconsistent.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Zone information that the operator sends with a cluster map.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Zones {
    /// The zone of this proxy.
    pub zone: Option<String>,
    /// Each node's zone, keyed by node name.
    pub zones: BTreeMap<String, String>,
}

/// All cluster nodes, including those without slots. Fetched only when `ASK` redirects to an unknown node.
#[derive(Debug, Default)]
pub struct Members {
    /// Each address with its host name.
    pub known: Vec<(SocketAddr, String)>,
    pub are_wanted: bool,
}

/// The watcher's state, for status reporting.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// Why the proxy is not ready; `None` if it is.
    pub not_ready: Option<String>,
    /// Number of slots whose master is missing, unresponsive or isolated.
    pub slots_down: usize,
    /// Whether the nodes are known to belong to a KvCluster.
    pub is_managed: bool,
    pub nodes: Vec<NodeStatus>,
    /// The results of the health checks. Empty while no node is suspected.
    pub verdicts: BTreeMap<NodeId, Verdict>,
    /// Maps command IDs to names for metrics.
    pub table: Arc<Table>,
}

/// A node in the current view.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    pub node: Arc<Node>,
    pub shard: usize,
    /// The reason for a replica's read weight. `None` for a master.
    pub reason: Option<Reason>,
}

/// The argument of `PROXY MAP`.
#[derive(Debug, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pushed {
    #[serde(flatten)]
    pub map: ClusterMap,
    /// `None` if the operator does not send key groups.
    pub key_groups: Option<KeyGroups>,
    /// Overrides `key_groups`, which has only the list that release 0.2.0 can read.
    pub key_placement: Option<KeyGroups>,
}

/// State shared by all threads.
#[derive(Debug)]
pub struct Shared {
    pub config: Config,
    /// The clients whose cross-slot transactions are split across shards.
    pub split: SplitScope,
    pub advice: Mutex<Advice>,
    pub written: Written,
    /// When each key was last read from a master that uses LRU or LFU eviction.
    pub read_at_master: Written,
    pub scripts: Mutex<Scripts>,
    pub known_users: Mutex<KnownUsers>,
    pub tls: Mutex<Tls>,
    pub status: Mutex<Status>,
    /// The latest map pushed by the operator, until the watcher consumes it.
    pub pushed: Mutex<Option<(Pushed, Zones)>>,
    /// A node whose redirect showed that it has a newer topology than the proxy. The watcher queries this node first.
    pub hint: Mutex<Option<SocketAddr>>,
    pub members: Mutex<Members>,
    /// Wakes the watcher when a map is pushed, or when requests are waiting for a newer one.
    pub alarm: Notify,
    pub is_ending: AtomicBool,
    pub budget: Arc<Budget>,
    /// `None` without a memory limit.
    pub container: Mutex<Option<Container>>,
    pub clients: AtomicUsize,
    /// Every link to a node holds a clone, so the reference count is their number.
    pub links: Arc<()>,
    pub connections: AtomicU64,
    pub rejected_connections: AtomicU64,
    pub maps_pushed: AtomicU64,
    /// The port on which the proxy acts as a replica, or 0 if it is not open.
    pub readonly_port: AtomicU16,
    /// Whether any client may read from replicas, so that their staleness must be known precisely.
    pub reads_replicas: AtomicBool,
    /// Every node referenced by a view, a connection or a request.
    nodes: Mutex<HashMap<SocketAddr, Weak<Node>>>,
    started: Micros,
    hasher: RandomState,
}

impl Shared {
    pub fn new(settings: Settings, tls: Tls) -> Self {
        let (split, config) = (settings.split_scope(), settings.config);
        let needs_writes = config.reads.from != ReadFrom::Master && config.reads.own_writes;
        let read_places = if config.reads.from == ReadFrom::Master { 0 } else { WRITTEN_PLACES };
        let container = kv_cgroup::usage(Path::new("/"), 0).map(Container::from);
        Self {
            budget: Budget::new(Limits::of(&config, container, 0).budget),
            container: Mutex::new(container),
            known_users: Mutex::default(),
            readonly_port: AtomicU16::new(0),
            reads_replicas: AtomicBool::new(config.reads.from != ReadFrom::Master),
            config,
            split,
            advice: Mutex::default(),
            read_at_master: Written::new(read_places),
            written: Written::new(if needs_writes { WRITTEN_PLACES } else { 0 }),
            scripts: Mutex::default(),
            tls: Mutex::new(tls),
            status: Mutex::new(Status {
                not_ready: Some("no node has responded yet".into()),
                ..Status::default()
            }),
            pushed: Mutex::default(),
            hint: Mutex::default(),
            members: Mutex::default(),
            alarm: Notify::new(),
            is_ending: AtomicBool::new(false),
            clients: AtomicUsize::new(0),
            links: Arc::default(),
            connections: AtomicU64::new(0),
            rejected_connections: AtomicU64::new(0),
            maps_pushed: AtomicU64::new(0),
            nodes: Mutex::default(),
            started: monotonic_time(),
            hasher: RandomState::default(),
        }
    }

    /// The number of connections to clients and to nodes.
    pub fn sockets(&self) -> usize {
        self.clients.load(Relaxed) + Arc::strong_count(&self.links) - 1
    }

    /// Adapts the budget to the container and the number of connections, and returns the limits.
    pub fn update_limits(&self) -> Limits {
        let container = *lock(&self.container);
        let limits = Limits::of(&self.config, container, self.sockets());
        // The limits leave the whole pool free.
        container.inspect(|container| POOL.resize(container.limit, u64::MAX));
        self.budget.set_limit(limits.budget);
        limits
    }

    /// The current time, which is never 0.
    pub fn now(&self) -> Micros {
        monotonic_time() - self.started + 1
    }

    /// Gets or creates the node at `address`. A new node is assumed to be up until the watcher finds
    /// otherwise.
    pub fn node(&self, address: SocketAddr, host: &str) -> Arc<Node> {
        let mut nodes = lock(&self.nodes);
        nodes.get(&address).and_then(Weak::upgrade).unwrap_or_else(|| {
            let node = Node::new(address, host);
            nodes.insert(address, Arc::downgrade(&node));
            node
        })
    }

    /// All nodes in use, including those without slots.
    pub fn nodes(&self) -> Vec<Arc<Node>> {
        let mut nodes = lock(&self.nodes);
        nodes.retain(|_, node| node.strong_count() > 0);
        nodes.values().filter_map(Weak::upgrade).collect()
    }

    /// Hashes a key consistently across threads.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        self.hasher.hash_one(key)
    }

    /// Why the proxy is not ready for new clients, or `None` if it is ready.
    pub fn not_ready(&self) -> Option<String> {
        let is_ending = self.is_ending.load(std::sync::atomic::Ordering::Relaxed);
        is_ending
            .then(|| "the proxy is shutting down".into())
            .or_else(|| lock(&self.status).not_ready.clone())
    }
}
