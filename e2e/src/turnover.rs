//! Clients for cutover ("turnover") tests. They write to an existing server or Redis Cluster until it pauses
//! writes, then switch to the KvCluster that replaces it. Afterwards, every write acknowledged by either side
//! must be present.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kv_types::slot::{SlotSet, key_slot};
use redis::{Connection, RedisResult};

use crate::cluster::{Error, Result};

/// Reply timeout, after which the client tries another server.
const TIMEOUT: Duration = Duration::from_millis(100);
/// Number of keys that the writer cycles through.
const KEYS: u64 = 1_000_003;
/// Commands in one pipeline.
const PIPE: usize = 1000;
/// Number of writes that a shard must accept for its cutover to count as complete.
const ENOUGH: u64 = 200;

/// A server.
#[derive(Clone, Debug)]
pub struct Server {
    /// HOST:PORT
    pub address: String,
    /// Password of the default user.
    pub password: Option<String>,
}

impl Server {
    fn connect(&self, timeout: Duration) -> RedisResult<Connection> {
        let client = redis::Client::open(format!("redis://{}", self.address))?;
        let mut connection = client.get_connection_with_timeout(Duration::from_secs(2))?;
        if let Some(password) = &self.password {
            redis::cmd("AUTH").arg(password).query::<()>(&mut connection)?;
        }
        connection.set_read_timeout(Some(timeout))?;
        Ok(connection)
    }
}

/// A set of slots, with its source server and target shard.
#[derive(Clone, Debug)]
pub struct Route {
    /// The slots.
    pub slots: SlotSet,
    /// The server that owns the slots before the cutover.
    pub source: Server,
    /// The nodes of the shard that takes over.
    pub nodes: Vec<Server>,
}

impl Route {
    /// A connection to the shard's master.
    fn master(&self) -> Result<Connection> {
        for node in &self.nodes {
            let mut connection = node.connect(Duration::from_secs(30))?;
            let role: redis::Value = redis::cmd("ROLE").query(&mut connection)?;
            let redis::Value::Array(words) = role else { continue };
            let name = words.first().map(redis::from_redis_value_ref::<String>);
            if name.is_some_and(|name| name.is_ok_and(|name| name == "master")) {
                return Ok(connection);
            }
        }
        Err(Error::Unexpected(format!("no master among {:?}", self.nodes)))
    }
}

fn route_of(routes: &[Route], key: &str) -> Result<usize> {
    let slot = key_slot(key.as_bytes());
    let found = routes.iter().position(|route| route.slots.contains(slot));
    found.ok_or_else(|| Error::Unexpected(format!("no route covers slot {slot}")))
}

/// Writes `keys` keys to the source servers, and returns them.
///
/// # Errors
/// If a write fails.
pub fn fill(routes: &[Route], keys: u64) -> Result<BTreeMap<String, u64>> {
    let all: BTreeMap<_, _> = (0..keys).map(|n| (format!("old:{n}"), n)).collect();
    for (index, route) in routes.iter().enumerate() {
        let mut connection = route.source.connect(Duration::from_secs(30))?;
        let own: Vec<_> =
            all.iter().filter(|(key, _)| route_of(routes, key).is_ok_and(|of| of == index)).collect();
        for some in own.chunks(PIPE) {
            let mut pipe = redis::pipe();
            some.iter().for_each(|(key, n)| _ = pipe.set(key, **n).ignore());
            pipe.query::<()>(&mut connection)?;
        }
    }
    Ok(all)
}

/// Lists the expected keys that are missing or wrong on the target masters.
///
/// # Errors
/// If a shard has no master.
pub fn missing(routes: &[Route], expected: &BTreeMap<String, u64>) -> Result<Vec<String>> {
    let mut missing = Vec::new();
    for (index, route) in routes.iter().enumerate() {
        let mut master = route.master()?;
        let own: Vec<_> =
            expected.iter().filter(|(key, _)| route_of(routes, key).is_ok_and(|of| of == index)).collect();
        for some in own.chunks(PIPE) {
            let mut pipe = redis::pipe();
            some.iter().for_each(|(key, _)| _ = pipe.get(key));
            let found: Vec<Option<u64>> = pipe.query(&mut master)?;
            let differ = some.iter().zip(found).filter(|((_, n), found)| *found != Some(**n));
            missing.extend(differ.map(|((key, n), found)| format!("{key} is {found:?}, not {n}")));
        }
    }
    Ok(missing)
}

/// The result of a cutover.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// The last acknowledged value of each key.
    pub kept: BTreeMap<String, u64>,
    /// The longest write outage of any shard during the cutover.
    pub gap: Duration,
}

/// A client that writes to all shards from a background thread.
pub struct Writer {
    taken: Vec<Arc<AtomicU64>>,
    ended: Arc<AtomicBool>,
    thread: JoinHandle<Result<Outcome>>,
}

impl Writer {
    /// Starts writing.
    #[must_use]
    pub fn start(routes: Vec<Route>) -> Self {
        let ended = Arc::<AtomicBool>::default();
        let lanes: Vec<_> = routes.iter().cloned().map(Lane::new).collect();
        let taken = lanes.iter().map(|lane| Arc::clone(&lane.taken)).collect();
        let end = Arc::clone(&ended);
        let thread = thread::spawn(move || write(&routes, lanes, &end));
        Self { taken, ended, thread }
    }

    /// Whether every shard of the KvCluster is accepting writes.
    #[must_use]
    pub fn has_turned_over(&self) -> bool {
        self.taken.iter().all(|taken| taken.load(Ordering::SeqCst) >= ENOUGH)
    }

    /// Waits for the cutover to complete, then stops writing.
    ///
    /// # Errors If the cutover takes longer than `within`.
    pub fn finish(self, within: Duration) -> Result<Outcome> {
        let began = Instant::now();
        while !self.has_turned_over() && began.elapsed() < within && !self.thread.is_finished() {
            thread::sleep(Duration::from_millis(20)); // polling interval
        }
        let whole = self.has_turned_over();
        self.ended.store(true, Ordering::SeqCst);
        let outcome = self.thread.join().map_err(|_| Error::Unexpected("the writer panicked".into()))??;
        let (what, last) = ("a KvCluster that takes writes".to_owned(), format!("{:?}", self.taken));
        if whole { Ok(outcome) } else { Err(Error::TooLate { what, waited_s: within.as_secs(), last }) }
    }
}

/// Writes until stopped. Unacknowledged writes are not retried.
fn write(routes: &[Route], mut lanes: Vec<Lane>, ended: &AtomicBool) -> Result<Outcome> {
    let mut kept = BTreeMap::new();
    for n in 0.. {
        if ended.load(Ordering::SeqCst) {
            break;
        }
        let key = format!("key:{}", n % KEYS);
        let Some(lane) = lanes.get_mut(route_of(routes, &key)?) else { continue };
        if lane.set(&key, n) {
            kept.insert(key, n)
        } else {
            kept.remove(&key)
        };
    }
    let gap = lanes.iter().filter_map(|lane| Some(lane.arrived?.duration_since(lane.left?))).max();
    Ok(Outcome { kept, gap: gap.unwrap_or_default() })
}

/// The client's connection for one shard's slots.
struct Lane {
    route: Route,
    connection: Option<Connection>,
    at_source: bool,
    /// Index of the target node to try.
    turn: usize,
    taken: Arc<AtomicU64>,
    /// When the source last accepted a write. `arrived` is when the KvCluster accepted its first write.
    left: Option<Instant>,
    arrived: Option<Instant>,
}

impl Lane {
    fn new(route: Route) -> Self {
        let taken = Arc::default();
        Self { route, connection: None, at_source: true, turn: 0, taken, left: None, arrived: None }
    }

    fn set(&mut self, key: &str, n: u64) -> bool {
        if self.connection.is_none() {
            self.connection = self.server().and_then(|server| server.connect(TIMEOUT).ok());
        }
        let mut set = redis::cmd("SET");
        set.arg(key).arg(n);
        let taken = self.connection.as_mut().is_some_and(|connection| set.query::<()>(connection).is_ok());
        match (taken, self.at_source) {
            (true, true) => self.left = Some(Instant::now()),
            (true, false) => {
                self.arrived.get_or_insert_with(Instant::now);
                self.taken.fetch_add(1, Ordering::SeqCst);
            }
            (false, _) => {
                self.connection = None;
                // Never return to the source after writing to the KvCluster.
                self.at_source = !self.at_source && self.arrived.is_none();
                // Try the next node, since only the master accepts writes.
                self.turn += usize::from(!self.at_source);
            }
        }
        taken
    }

    fn server(&self) -> Option<&Server> {
        match self.at_source {
            true => Some(&self.route.source),
            false => self.route.nodes.get(self.turn % self.route.nodes.len().max(1)),
        }
    }
}
