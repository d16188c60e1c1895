//! The state that all threads of a proxy use.

use std::hash::BuildHasher;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use foldhash::fast::RandomState;
use kv_core::key_groups::KeyGroups;
use kv_core::shard::ClusterMap;
use serde::Deserialize;
use tokio::sync::Notify;

use crate::config::{Config, ReadFrom, Settings, TransactionsAcrossShards};
use crate::freshness::{Micros, Reason, Written};
use crate::scripts::Scripts;
use crate::table::Table;
use crate::tls::Tls;
use crate::view::Node;

/// How many places the record of writes has: 2 MB.
const WRITTEN_PLACES: usize = 1 << 18;

/// A duration as the proxy counts time.
pub fn micros(duration: Duration) -> Micros {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// The content of a mutex. No holder leaves it half changed.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The zones that the operator tells with a map.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Zones {
    /// The zone of this proxy.
    pub zone: Option<String>,
    /// The zone of each node by its name.
    pub zones: std::collections::BTreeMap<String, String>,
}

/// All nodes of a cluster, also those without slots. They are asked for only when `ASK` names an unknown one.
#[derive(Debug, Default)]
pub struct Members {
    /// Each address with its host name.
    pub known: Vec<(SocketAddr, String)>,
    pub are_wanted: bool,
}

/// What the watcher knows, for people.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// Why the proxy is not ready; `None` if it is.
    pub not_ready: Option<String>,
    /// How many slots have no master, or one that is silent or isolated.
    pub slots_down: usize,
    pub nodes: Vec<NodeStatus>,
    /// Gives the names of counted commands.
    pub table: Arc<Table>,
}

/// A node of the present view.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    pub node: Arc<Node>,
    pub shard: usize,
    /// For a replica, why it has its weight. `None` for a master.
    pub reason: Option<Reason>,
}

/// The argument of `PROXY MAP`.
#[derive(Debug, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pushed {
    #[serde(flatten)]
    pub map: ClusterMap,
    /// `None` if the operator does not tell them.
    pub key_groups: Option<KeyGroups>,
}

/// The state that all threads use.
#[derive(Debug)]
pub struct Shared {
    pub config: Config,
    /// Whether each shard runs its part of a transaction with keys of several slots.
    pub splits_transactions: bool,
    pub written: Written,
    /// When keys were last read at a master that evicts unused keys.
    pub read_at_master: Written,
    pub scripts: Mutex<Scripts>,
    pub tls: Mutex<Tls>,
    pub status: Mutex<Status>,
    /// The map that the operator has sent, until the watcher takes it.
    pub pushed: Mutex<Option<(Pushed, Zones)>>,
    /// The node that knows better, by a redirection. The watcher asks it for the map first.
    pub hint: Mutex<Option<SocketAddr>>,
    pub members: Mutex<Members>,
    /// Tells the watcher that a map was pushed, or that requests wait for a better one.
    pub alarm: Notify,
    pub is_ending: AtomicBool,
    pub clients: AtomicUsize,
    pub connections: AtomicU64,
    pub rejected_connections: AtomicU64,
    pub maps_pushed: AtomicU64,
    /// Each node that a view, a link or a request has.
    nodes: Mutex<HashMap<SocketAddr, Weak<Node>>>,
    started: Instant,
    hasher: RandomState,
}

impl Shared {
    pub fn new(settings: Settings, tls: Tls) -> Self {
        let Settings { config, transactions_across_shards } = settings;
        let needs_writes = config.reads.from != ReadFrom::Master && config.reads.own_writes;
        let read_places = if config.reads.from == ReadFrom::Master { 0 } else { WRITTEN_PLACES };
        Self {
            config,
            splits_transactions: transactions_across_shards == TransactionsAcrossShards::Split,
            read_at_master: Written::new(read_places),
            written: Written::new(if needs_writes { WRITTEN_PLACES } else { 0 }),
            scripts: Mutex::default(),
            tls: Mutex::new(tls),
            status: Mutex::new(Status {
                not_ready: Some("no node has answered yet".into()),
                ..Status::default()
            }),
            pushed: Mutex::default(),
            hint: Mutex::default(),
            members: Mutex::default(),
            alarm: Notify::new(),
            is_ending: AtomicBool::new(false),
            clients: AtomicUsize::new(0),
            connections: AtomicU64::new(0),
            rejected_connections: AtomicU64::new(0),
            maps_pushed: AtomicU64::new(0),
            nodes: Mutex::default(),
            started: Instant::now(),
            hasher: RandomState::default(),
        }
    }

    /// The present time, which is never 0.
    pub fn now(&self) -> Micros {
        micros(self.started.elapsed()) + 1
    }

    /// The node at an address. A new one counts as answering until the watcher finds otherwise.
    pub fn node(&self, address: SocketAddr, host: &str) -> Arc<Node> {
        let mut nodes = lock(&self.nodes);
        nodes.get(&address).and_then(Weak::upgrade).unwrap_or_else(|| {
            let node = Node::new(address, host);
            nodes.insert(address, Arc::downgrade(&node));
            node
        })
    }

    /// All nodes that are in use, also those that have no slots.
    pub fn nodes(&self) -> Vec<Arc<Node>> {
        let mut nodes = lock(&self.nodes);
        nodes.retain(|_, node| node.strong_count() > 0);
        nodes.values().filter_map(Weak::upgrade).collect()
    }

    /// The hash of a key, the same in all threads.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        self.hasher.hash_one(key)
    }

    /// Why the proxy should get no new clients; `None` if it is ready.
    pub fn not_ready(&self) -> Option<String> {
        let is_ending = self.is_ending.load(std::sync::atomic::Ordering::Relaxed);
        is_ending
            .then(|| "the proxy was asked to end".into())
            .or_else(|| lock(&self.status).not_ready.clone())
    }
}
