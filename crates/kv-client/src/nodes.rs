//! Tracks the cluster map, and routes requests to the current masters.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kv_archive::Settings;
use kv_protocol::backup::orders::{is_restore, is_shard_restore};
use kv_protocol::shard::{ClusterMap, ShardConfig};
use kv_types::id::NodeId;
use kv_wire::{Command, Reply};
use serde::de::DeserializeOwned;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use crate::connection::{Connection, TIMEOUT};
use crate::error::{Error, Result};

/// Number of addresses to query for the map concurrently.
const MAX_QUERIES: usize = 16;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The nodes of one cluster. Empty until [`Nodes::follow_map`] has reached a node.
pub struct Nodes {
    settings: Settings,
    map: Mutex<Option<Arc<ClusterMap>>>,
    /// Shards where a request to the master has failed since the last map refresh.
    suspect: Mutex<BTreeSet<u16>>,
}

impl Nodes {
    pub fn new(settings: Settings) -> Self {
        Self { settings, map: Mutex::default(), suspect: Mutex::default() }
    }

    pub fn map(&self) -> Option<Arc<ClusterMap>> {
        lock(&self.map).clone()
    }

    /// The shards that own their data, as opposed to replicating from an external source. The shards of a new
    /// cluster that is being restored are included, because its first backup may precede the cutover.
    pub fn shards(&self) -> BTreeSet<u16> {
        let map = self.map();
        let shards = map.iter().flat_map(|map| &map.shards);
        let is_own = |config: &&ShardConfig| {
            config.source.as_ref().is_none_or(|source| is_restore(source) && !is_shard_restore(source))
        };
        shards.filter(is_own).map(|config| config.shard).collect()
    }

    pub fn config(&self, shard: u16) -> Result<ShardConfig> {
        let config =
            self.map().and_then(|map| map.shards.iter().find(|config| config.shard == shard).cloned());
        config.ok_or_else(|| Error::Node {
            node: format!("shard {shard}"),
            why: "not found in the cluster map".to_owned(),
        })
    }

    /// Builds a `KV STREAM` command for a shard.
    pub fn command(&self, subcommand: &str, shard: u16) -> Command {
        self.command_of("KV STREAM", subcommand, shard)
    }

    /// Builds a subcommand of the command `name` for a shard.
    pub fn command_of(&self, name: &str, subcommand: &str, shard: u16) -> Command {
        let mut command = Command::new(name);
        command.arg(subcommand).arg(&self.settings.uid.0).arg(shard);
        command
    }

    /// Connects to a member of a shard.
    pub async fn connect(&self, config: &ShardConfig, id: NodeId) -> Result<Connection> {
        let name = config.member(id).map_or_else(|| id.to_string(), |member| member.name.clone());
        let address = self.map().and_then(|map| map.addresses.get(&id).cloned()).unwrap_or_default();
        let mut first = None;
        for host in [&address.ip, &address.hostname].into_iter().filter(|host| !host.is_empty()) {
            match Connection::open(&self.settings, name.clone(), (host, address.port)).await {
                Ok(connection) => return Ok(connection),
                Err(error) => first = first.or(Some(error)),
            }
        }
        Err(first.unwrap_or_else(|| Error::Node { node: name, why: "its address is not known".to_owned() }))
    }

    /// Keeps the map up to date. Polls one master every second, and more nodes while a master is failing.
    /// Calls `report` with the outcome of each search for a reachable node. Never returns.
    pub async fn follow_map(&self, report: impl Fn(Result<()>)) {
        let (mut connection, mut failures) = (None, 0_u32);
        loop {
            let suspect = std::mem::take(&mut *lock(&self.suspect));
            let mut is_known = false;
            if let Some(connection) = connection.as_ref().filter(|_| suspect.is_empty()) {
                is_known = self.fetch_map(connection).await.is_ok();
            }
            if is_known {
                failures = 0;
            } else {
                failures += 1;
                connection = None;
                report(self.search(&suspect).await.map(|found| connection = Some(found)));
            }
            // A failover usually completes within a few seconds.
            let least = if failures < 30 { 2 } else { 10 };
            for tenth in 0..10 {
                if tenth >= least && (connection.is_none() || !lock(&self.suspect).is_empty()) {
                    break;
                }
                sleep(Duration::from_millis(100)).await;
            }
        }
    }

    async fn fetch_map(&self, connection: &Connection) -> Result<()> {
        let mut map: ClusterMap =
            connection.query(Command::new("KV STREAM MAP").arg(&self.settings.uid.0)).await?;
        let mut known = lock(&self.map);
        known.iter().for_each(|old| map.keep_newer_of(old));
        *known = Some(Arc::new(map));
        Ok(())
    }

    /// Requests the map from the members of the `suspect` shards and from other nodes. After the first reply,
    /// waits briefly for the rest.
    async fn search(&self, suspect: &BTreeSet<u16>) -> Result<Connection> {
        let query = |(host, port): (String, u16)| async move {
            let connection =
                Connection::open(&self.settings, format!("{host}:{port}"), (&host, port)).await?;
            self.fetch_map(&connection).await.map(|()| connection)
        };
        let mut answers: FuturesUnordered<_> =
            self.candidates(suspect).await.into_iter().map(query).collect();
        let mut failure = Error::Node { node: self.settings.nodes.join(", "), why: "no address".to_owned() };
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(connection) => {
                    let _late = timeout(Duration::from_millis(100), answers.count()).await;
                    return Ok(connection);
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    async fn candidates(&self, suspect: &BTreeSet<u16>) -> BTreeSet<(String, u16)> {
        let (mut first, mut others) = (Vec::new(), Vec::new());
        if let Some(map) = self.map() {
            for config in &map.shards {
                let addresses = config.members.iter().filter_map(|member| map.addresses.get(&member.id));
                let list = if suspect.contains(&config.shard) { &mut first } else { &mut others };
                list.extend(addresses.filter(|one| !one.ip.is_empty()).map(|one| (one.ip.clone(), one.port)));
            }
        }
        for seed in &self.settings.nodes {
            let found =
                timeout(TIMEOUT / 4, lookup_host(seed.as_str())).await.ok().and_then(std::io::Result::ok);
            let found: Vec<SocketAddr> = found.into_iter().flatten().collect();
            others.extend(found.iter().map(|address| (address.ip().to_string(), address.port())));
        }
        fastrand::shuffle(&mut first);
        fastrand::shuffle(&mut others);
        first.into_iter().take(MAX_QUERIES).chain(others.into_iter().take(MAX_QUERIES)).collect()
    }
}

/// A connection to the current master of a shard.
pub struct Master {
    pub shard: u16,
    connection: Option<(NodeId, Connection)>,
}

impl Master {
    pub fn new(shard: u16) -> Self {
        Self { shard, connection: None }
    }

    /// Sends a command and passes the reply to `read`. After a failure, the next call reconnects.
    pub async fn call<T>(
        &mut self,
        nodes: &Nodes,
        command: &Command,
        read: impl FnOnce(&Connection, Reply) -> Result<T>,
    ) -> Result<T> {
        self.call_within(nodes, command, TIMEOUT, read).await
    }

    /// Like `call`, with a custom timeout.
    pub async fn call_within<T>(
        &mut self,
        nodes: &Nodes,
        command: &Command,
        limit: Duration,
        read: impl FnOnce(&Connection, Reply) -> Result<T>,
    ) -> Result<T> {
        let outcome = match self.connection(nodes).await {
            Ok(connection) => connection.call(command, limit).await.and_then(|reply| read(connection, reply)),
            Err(error) => Err(error),
        };
        if outcome.is_err() {
            self.connection = None;
            lock(&nodes.suspect).insert(self.shard);
        }
        outcome
    }

    /// Sends a command and parses its JSON reply.
    pub async fn query<T: DeserializeOwned>(&mut self, nodes: &Nodes, command: &Command) -> Result<T> {
        self.call(nodes, command, |connection, reply| connection.parse(reply.value().bytes())).await
    }

    async fn connection(&mut self, nodes: &Nodes) -> Result<&Connection> {
        let config = nodes.config(self.shard)?;
        let connection = match self.connection.take() {
            Some((id, connection)) if id == config.master => connection,
            _ => nodes.connect(&config, config.master).await?,
        };
        Ok(&self.connection.insert((config.master, connection)).1)
    }
}
