//! Polls one node for its role and offset, and on demand for the slot map and the command table.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use foldhash::HashMap;
use kv_protocol::addresses::PROXY_USER;
use kv_types::key_groups::KeyGroups;
use kv_wire::Reply;
use kv_wire::client::{Client, Error, Options};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{Instant, sleep, timeout};

use super::layout::{Address, Layout};
use super::survey::{Replication, Sample};
use crate::config::ReadFrom;
use crate::shared::{Shared, lock, micros};
use crate::view::{Kind, Node};
use crate::wire::{self, field};

/// A node is reported as unresponsive after this long, although the probe keeps waiting.
const SILENT: Duration = Duration::from_secs(1);

/// Timeout after which the connection is dropped.
const GIVE_UP: Duration = Duration::from_secs(10);

/// Probe interval when replica reads are disabled.
const CALM: Duration = Duration::from_millis(500);

/// Minimum interval between probes.
const LEAST: Duration = Duration::from_millis(1);

/// How often to poll a node's `timeout` directive.
const TIMEOUT_PERIOD: Duration = Duration::from_secs(1);

/// Added to a node's `busyAfter`, so that requests outlast the abort of a script or the start of a failover.
const BUSY_MARGIN: Duration = Duration::from_secs(5);

/// How long a DNS result is cached.
const NAME_LASTS: Duration = Duration::from_secs(2);

/// Maximum reply size, enough for the map of a thousand shards with fragmented slots.
const MAX_BYTES: usize = 64 << 20;

/// The `ErrorKind` that marks an error reply from the node.
const REFUSAL: io::ErrorKind = io::ErrorKind::PermissionDenied;

/// The `ErrorKind` that marks a closed connection.
const CLOSED: io::ErrorKind = io::ErrorKind::ConnectionAborted;

/// Additional information that the watcher requests from a probe.
#[derive(Debug, Default)]
pub struct Orders {
    pub wants_map: AtomicBool,
    pub wants_members: AtomicBool,
    pub wants_table: AtomicBool,
}

/// The result of one probe.
pub struct Event {
    pub node: Arc<Node>,
    pub sample: Result<Sample, String>,
    /// Whether the node replied with an error. It may still be able to serve clients.
    pub is_refusal: bool,
}

/// Probes a node until the task is aborted.
pub async fn run(shared: Arc<Shared>, node: Arc<Node>, orders: Arc<Orders>, events: UnboundedSender<Event>) {
    let eager = (shared.config.reads.max_staleness / 10).min(Duration::from_millis(100));
    let publish = |sample: io::Result<Sample>| {
        let is_refusal = sample.as_ref().is_err_and(|error| error.kind() == REFUSAL);
        let sample = sample.map_err(|error| error.to_string());
        drop(events.send(Event { node: Arc::clone(&node), sample, is_refusal }));
    };
    let mut line = None;
    loop {
        let sample = {
            let mut querying = std::pin::pin!(timeout(GIVE_UP, query(&shared, &node, &orders, &mut line)));
            match timeout(SILENT, &mut querying).await {
                Ok(outcome) => outcome,
                Err(_) => {
                    publish(Err(silent()));
                    querying.await
                }
            }
        };
        let sample = sample.unwrap_or_else(|_| Err(silent()));
        line = line.filter(|_| sample.is_ok());
        let least = if sample.is_ok() { LEAST } else { 20 * LEAST };
        publish(sample);
        sleep(least).await;
        let period = if shared.reads_replicas.load(Relaxed) { eager } else { CALM };
        let _ = timeout(period, node.hurry.notified()).await;
    }
}

/// Probes the node, on a new connection if necessary. A closed connection is not a failure, because a healthy node also
/// closes connections, for example when it steps down.
async fn query(shared: &Shared, node: &Node, orders: &Orders, line: &mut Option<Line>) -> io::Result<Sample> {
    if let Some(line) = line {
        match take_sample(shared, node, orders, line).await {
            Err(error) if error.kind() == CLOSED => {}
            outcome => return outcome,
        }
    }
    take_sample(shared, node, orders, line.insert(Line::open(shared, node).await?)).await
}

async fn take_sample(shared: &Shared, node: &Node, orders: &Orders, line: &mut Line) -> io::Result<Sample> {
    let sent_at = shared.now();
    let reply = if line.kind.is_managed {
        line.query(&[b"INFO", b"replication", b"cluster"]).await?
    } else {
        line.query(&[b"INFO", b"replication"]).await?
    };
    let text = String::from_utf8_lossy(reply.value().bytes()).into_owned();
    let (zone, kind) = (line.zone.clone(), line.kind.clone());
    let mut sample =
        Sample { sent_at, replication: Replication::read(&text), zone, kind, ..Sample::default() };
    if !line.kind.is_cluster {
        for (host, port) in related(&text) {
            let ip = line.resolve(host, node).await;
            sample
                .related
                .extend(ip.map(|ip| Address { socket: SocketAddr::new(ip, port), host: host.into() }));
        }
    }
    if shared.config.reads.from != ReadFrom::Master
        && line.memory_due.is_some_and(|due| due <= Instant::now())
    {
        line.memory_due = Some(Instant::now() + CALM);
        let memory = line.query(&[b"INFO", b"memory"]).await?;
        node.evicts_unused.store(evicts_unused(memory.value().text()), Relaxed);
    }
    if orders.wants_table.swap(false, Relaxed) {
        sample.table = Some(line.query(&[b"COMMAND"]).await?.0);
    }
    if orders.wants_map.swap(false, Relaxed) && line.kind.is_cluster {
        sample.map = line.map(node).await?;
        // Key groups change before slots migrate, so groups read after a map are consistent with it.
        sample.groups = if line.kind.is_kv { line.groups().await? } else { None };
    }
    if orders.wants_members.swap(false, Relaxed) {
        match line.query(&[b"CLUSTER", b"NODES"]).await {
            Ok(reply) => lock(&shared.members).known = members(reply.value().text()),
            Err(error) if !std::mem::replace(&mut line.has_warned, true) => tracing::warn!(
                "Requests for a slot that is migrating to a new master will wait until the migration \
                 ends, unless the proxy's user has +cluster|nodes. {}: {error}",
                node.address
            ),
            Err(_) => {}
        }
    }
    line.read_settings(shared, node).await?;
    Ok(sample)
}

/// Parses the address and host name of each node in `CLUSTER NODES`, skipping nodes that are still in the
/// handshake.
fn members(text: &str) -> Vec<(SocketAddr, String)> {
    let member = |line: &str| {
        let mut words = line.split(' ').skip(1);
        let (mut names, flags) = (words.next()?.split(','), words.next()?);
        let (ip, port) = crate::config::host_and_port(names.next()?.split('@').next()?)?;
        let address = SocketAddr::new(ip.parse().ok()?, port);
        (!flags.contains("handshake")).then(|| (address, names.next().unwrap_or_default().into()))
    };
    text.lines().filter_map(member).collect()
}

/// Whether `INFO memory` shows an LRU or LFU policy with at least half of `maxmemory` in use.
fn evicts_unused(text: &str) -> bool {
    let number = |name| field(text, name).and_then(|number| number.parse::<u64>().ok()).unwrap_or(0);
    field(text, "maxmemory_policy").is_some_and(|policy| policy.ends_with("-lru") || policy.ends_with("-lfu"))
        && number("maxmemory") > 0
        && number("used_memory") >= number("maxmemory") / 2
}

/// The master and replicas listed in `INFO replication`.
fn related(text: &str) -> Vec<(&str, u16)> {
    let master = field(text, "master_host").zip(field(text, "master_port"));
    let replicas = text.lines().filter(|line| line.starts_with("slave")).filter_map(|line| {
        let value = |name: &str| line.split_once(':')?.1.split(',').find_map(|pair| pair.strip_prefix(name));
        value("ip=").zip(value("port="))
    });
    master
        .into_iter()
        .chain(replicas)
        .filter_map(|(host, port)| Some((host, port.parse().ok().filter(|port| *port != 0)?)))
        .collect()
}

/// The watcher's connection to a node.
struct Line {
    client: Client,
    kind: Kind,
    zone: Option<String>,
    /// When to next poll the node's memory. `None` in a KvCluster, whose replicas report their reads to the
    /// master.
    memory_due: Option<Instant>,
    names: HashMap<String, (Instant, Option<IpAddr>)>,
    /// Whether the warning about a rejected `CLUSTER NODES` has been logged.
    has_warned: bool,
    /// When to next poll `timeout`, or `None` if the proxy's user may not read it.
    timeout_due: Option<Instant>,
}

impl Line {
    async fn open(shared: &Shared, node: &Node) -> io::Result<Self> {
        let tls = lock(&shared.tls).toward(&node.host)?;
        // Time out before the whole probe does, in order to tell an unreachable host from a busy process.
        let options = Options { tls, timeout: GIVE_UP / 2, most_bytes: MAX_BYTES };
        let client = Client::connect(node.address, options).await.map_err(|error| {
            if !matches!(error, Error::TlsTimeout(_)) {
                node.busy_timeout.store(0, Relaxed);
            }
            explain(b"", error)
        })?;
        let mut line = Self {
            client,
            kind: Kind::default(),
            zone: None,
            names: HashMap::default(),
            has_warned: false,
            timeout_due: Some(Instant::now()),
            memory_due: None,
        };
        let login = &shared.config.login;
        let password = login.password().map_err(io::Error::other)?;
        let mut hello: Vec<&[u8]> = vec![b"HELLO", b"2"];
        if let Some(password) = &password {
            hello.extend([
                b"AUTH",
                login.user.as_deref().unwrap_or("default").as_bytes(),
                password.as_bytes(),
            ]);
        }
        let reply = line.query(&hello).await?;
        let hello = reply.value();
        if hello.get("mode").text() == "sentinel" {
            return Err(io::Error::other(
                "the node is a Sentinel; specify the master and its replicas instead",
            ));
        }
        let server = line.query(&[b"INFO", b"server"]).await?;
        let is_cluster = hello.get("mode").text() == "cluster";
        let is_managed =
            field(line.query(&[b"INFO", b"cluster"]).await?.value().text(), "kv_cluster_uid").is_some();
        line.memory_due = (!is_managed).then(Instant::now);
        line.kind = Kind {
            is_cluster,
            is_managed,
            // Valkey 8 and later replicate slot migration state.
            hides_moves: is_cluster
                && !is_managed
                && (hello.get("server").text() != "valkey" || hello.get("version").text().starts_with("7.")),
            is_spread: false,
            groups: KeyGroups::default(),
            is_kv: field(server.value().text(), "kv_version").is_some(),
            server: hello.get("server").text().into(),
            version: hello.get("version").text().into(),
        };
        line.zone = Some(hello.get("availability_zone").text().to_owned()).filter(|zone| !zone.is_empty());
        Ok(line)
    }

    /// Sends a request. An error reply becomes an `Err`.
    async fn query(&self, words: &[&[u8]]) -> io::Result<Reply> {
        let command = words.first().copied().unwrap_or_default();
        self.client.call(&wire::request(words), GIVE_UP).await.map_err(|error| explain(command, error))
    }

    /// Refreshes the node's `timeout`, `busyAfter`, `kv-maintenance-notifications` and `kv-audit-log` settings when due.
    /// KV nodes expose them even to users without `CONFIG GET` permission.
    async fn read_settings(&mut self, shared: &Shared, node: &Node) -> io::Result<()> {
        if self.timeout_due.take_if(|due| *due <= Instant::now()).is_none() {
            return Ok(());
        }
        let mut seconds = None;
        if self.kind.is_kv {
            let clients = self.query(&[b"INFO", b"clients"]).await?;
            let number = |name| field(clients.value().text(), name).and_then(|text| text.parse::<u64>().ok());
            seconds = number("kv_timeout");
            node.sends_notifications.store(number(kv_maintenance::INFO_FIELD) == Some(1), Relaxed);
            let audit = field(clients.value().text(), kv_audit::INFO_FIELD);
            *lock(&node.has_audit_log) = (audit != Some(kv_audit::UNKNOWN)).then_some(audit == Some("1"));
            // Proxies that the operator does not manage use `maxWait` exactly as it is configured.
            if shared.config.login.user.as_deref() == Some(PROXY_USER)
                && let Some(milliseconds) = number("kv_busy_after_ms")
            {
                node.busy_timeout.store(micros(Duration::from_millis(milliseconds) + BUSY_MARGIN), Relaxed);
            }
        }
        if seconds.is_none() {
            match self.client.call(&wire::request(&[b"CONFIG", b"GET", b"timeout"]), GIVE_UP).await {
                Ok(reply) => seconds = reply.value().get("timeout").text().parse().ok(),
                Err(Error::Refused(error)) if error.starts_with("NOPERM") || error.starts_with("ERR") => {
                    return Ok(());
                }
                Err(Error::Refused(_)) => {}
                Err(error) => return Err(explain(b"CONFIG GET", error)),
            }
        }
        if let Some(seconds) = seconds {
            node.timeout.store(seconds, Relaxed);
        }
        self.timeout_due = Some(Instant::now() + TIMEOUT_PERIOD);
        Ok(())
    }

    /// Fetches the slot map. Returns `None` while the node is loading.
    async fn map(&mut self, node: &Node) -> io::Result<Option<Layout>> {
        let reply = match self.client.call(&wire::request(&[b"CLUSTER", b"SLOTS"]), GIVE_UP).await {
            Err(Error::Refused(error)) if error.starts_with("LOADING") => return Ok(None),
            outcome => outcome.map_err(|error| explain(b"CLUSTER SLOTS", error))?,
        };
        let slots = reply.value();
        let names = Layout::names(&slots);
        self.names.retain(|name, _| names.binary_search(&name.as_str()).is_ok());
        for name in names {
            self.resolve(name, node).await;
        }
        let from = Address { socket: node.address, host: node.host.clone() };
        Ok(Some(Layout::of_slots(&slots, &from, |name| self.names.get(name)?.1)))
    }

    /// Fetches the cluster's key groups. Returns `None` if the node has not joined yet.
    async fn groups(&self) -> io::Result<Option<KeyGroups>> {
        let reply = self.query(&[b"INFO", b"cluster"]).await?;
        let text = reply.value().text();
        let groups = field(text, "kv_key_placement").or_else(|| field(text, "kv_key_groups"));
        let groups = groups.map(serde_json::from_str).transpose()?;
        Ok((field(text, "kv_state") != Some("Blank")).then(|| groups.unwrap_or_default()))
    }

    /// Resolves a host name, preferring the same address family as `node`.
    async fn resolve(&mut self, host: &str, node: &Node) -> Option<IpAddr> {
        if let Ok(ip) = host.parse() {
            return Some(ip);
        }
        let known = self.names.get(host).copied();
        if let Some((_, ip)) = known.filter(|(resolved, _)| resolved.elapsed() < NAME_LASTS) {
            return ip;
        }
        let found = timeout(SILENT / 2, tokio::net::lookup_host((host, 0))).await.ok().and_then(Result::ok);
        let best = found.and_then(|all| {
            all.min_by_key(|address| (address.is_ipv4() != node.address.is_ipv4(), address.ip()))
        });
        let ip = best.map(|address| address.ip()).or(known.and_then(|(_, ip)| ip));
        self.names.insert(host.into(), (Instant::now(), ip));
        ip
    }
}

/// Describes a probe failure for `/readyz` and the log.
fn explain(command: &[u8], error: Error) -> io::Error {
    let error = match error {
        Error::Refused(text) => text,
        Error::ConnectTimeout(_) | Error::TlsTimeout(_) | Error::ReplyTimeout(_) => return silent(),
        Error::Tls(error) => return error,
        Error::Ended(_) => return io::Error::new(CLOSED, error),
        error => return io::Error::other(error),
    };
    let why: String = match error.split(' ').next() {
        Some("NOAUTH") => "the node requires a password; start the proxy with --password".into(),
        Some("WRONGPASS") => "the node rejected the proxy's credentials".into(),
        _ if command == b"HELLO" && error.starts_with("ERR unknown") => {
            "the node is older than Redis 6".into()
        }
        _ => format!("the node rejected {}: {}", wire::shown(command), wire::shown(error.as_bytes())),
    };
    io::Error::new(REFUSAL, why)
}

fn silent() -> io::Error {
    io::Error::other("the node is not responding")
}
