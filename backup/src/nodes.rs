//! Connections to the cluster's nodes, and tracking of the cluster map to find the masters. Neither depends
//! on the operator.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kv_core::backup::orders::Settings;
use kv_core::control::USER;
use kv_core::id::NodeId;
use kv_core::shard::{ClusterMap, ShardConfig};
use kv_tls::{Bundle, Mode};
use kv_wire::client::{self, Client, Options};
use kv_wire::{Command, Reply};
use serde::de::DeserializeOwned;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

use crate::error::{Error, Result};
use crate::state::{State, lock};

/// Timeout for connecting and for short replies.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum reply size. Even the map of a thousand shards is far smaller.
const MOST_BYTES: usize = 64 << 20;

/// Number of addresses to query for the map concurrently.
const ASKED: usize = 16;

/// Reads the cluster's certificates. Returns `None` if TLS is disabled.
pub(crate) fn bundle(settings: &Settings) -> Result<Option<Bundle>> {
    let Some(path) = &settings.tls_file else { return Ok(None) };
    match std::fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Ok(json) if json.trim_ascii().is_empty() => Ok(None),
        json => json.and_then(|json| Ok(serde_json::from_slice(&json)?)).map_err(Error::file(path)),
    }
}

pub(crate) fn control_password(settings: &Settings) -> Result<Vec<u8>> {
    let file = std::fs::read(&settings.password_file).map_err(Error::file(&settings.password_file))?;
    Ok(kv_tls::binary_password(&file))
}

/// A connection to a node.
pub(crate) struct Link {
    name: String,
    client: Client,
}

impl Link {
    /// Connects and authenticates. `name` is used in error messages.
    async fn open(settings: &Settings, name: String, address: (&str, u16)) -> Result<Self> {
        let failed = |why: &dyn std::fmt::Display| Error::Node { node: name.clone(), why: why.to_string() };
        let config =
            bundle(settings)?.filter(|bundle| bundle.mode >= Mode::Prefer).map(|bundle| bundle.client());
        // Nodes are recognised by their certificate, so the name does not matter.
        let any = IpAddr::from(Ipv4Addr::UNSPECIFIED).into();
        let tls = config.transpose().map_err(|error| failed(&error))?.map(|config| (config, any));
        let client =
            Client::connect(address, Options { tls, timeout: TIMEOUT, most_bytes: MOST_BYTES }).await;
        let client = client.map_err(|error| failed(&error))?;
        client.log_in(USER, &control_password(settings)?, TIMEOUT).await.map_err(|error| failed(&error))?;
        Ok(Self { name, client })
    }

    pub(crate) fn failed(&self, why: impl ToString) -> Error {
        Error::Node { node: self.name.clone(), why: why.to_string() }
    }

    pub(crate) async fn call(&self, command: &Command, limit: Duration) -> Result<Reply> {
        self.client.call(&command.finish(), limit).await.map_err(|error| match error {
            client::Error::Refused(why) if why.starts_with("ERR unknown subcommand") => {
                self.failed("its release is too old for this feature; update spec.image")
            }
            error => self.failed(error),
        })
    }

    pub(crate) fn parse<T: DeserializeOwned>(&self, json: &[u8]) -> Result<T> {
        serde_json::from_slice(json).map_err(|error| self.failed(format!("cannot parse its reply: {error}")))
    }

    /// Sends a command and parses its JSON reply.
    pub(crate) async fn ask<T: DeserializeOwned>(&self, command: &Command) -> Result<T> {
        self.parse(self.call(command, TIMEOUT).await?.value().bytes())
    }
}

pub(crate) struct Nodes {
    state: Arc<State>,
    map: Mutex<Option<Arc<ClusterMap>>>,
    /// Shards where a request to the master has failed since the last map refresh.
    doubted: Mutex<BTreeSet<u16>>,
}

impl Nodes {
    pub(crate) fn new(state: Arc<State>) -> Self {
        Self { state, map: Mutex::default(), doubted: Mutex::default() }
    }

    pub(crate) fn map(&self) -> Option<Arc<ClusterMap>> {
        lock(&self.map).clone()
    }

    /// The shards that own their data, as opposed to replicating from an external source.
    pub(crate) fn shards(&self) -> BTreeSet<u16> {
        let map = self.map();
        let shards = map.iter().flat_map(|map| &map.shards);
        shards.filter(|config| config.source.is_none()).map(|config| config.shard).collect()
    }

    pub(crate) fn config(&self, shard: u16) -> Result<ShardConfig> {
        let config =
            self.map().and_then(|map| map.shards.iter().find(|config| config.shard == shard).cloned());
        config.ok_or_else(|| Error::Node {
            node: format!("shard {shard}"),
            why: "not found in the cluster map".to_owned(),
        })
    }

    /// Builds the `KV STREAM` subcommand `word` for a shard.
    pub(crate) fn command(&self, word: &str, shard: u16) -> Command {
        self.command_of("KV STREAM", word, shard)
    }

    /// Builds the subcommand `word` of the command `name` for a shard.
    pub(crate) fn command_of(&self, name: &str, word: &str, shard: u16) -> Command {
        let mut command = Command::new(name);
        command.arg(word).arg(&self.state.settings.uid.0).arg(shard);
        command
    }

    /// Connects to a member of a shard.
    pub(crate) async fn connect(&self, config: &ShardConfig, id: NodeId) -> Result<Link> {
        let name = config.member(id).map_or_else(|| id.to_string(), |member| member.name.clone());
        let address = self.map().and_then(|map| map.addresses.get(&id).cloned()).unwrap_or_default();
        let mut first = None;
        for host in [&address.ip, &address.hostname].into_iter().filter(|host| !host.is_empty()) {
            match Link::open(&self.state.settings, name.clone(), (host, address.port)).await {
                Ok(link) => return Ok(link),
                Err(error) => first = first.or(Some(error)),
            }
        }
        Err(first.unwrap_or_else(|| Error::Node { node: name, why: "its address is not known".to_owned() }))
    }

    /// Keeps the map up to date. Polls one master every second, and more nodes while a master is failing.
    /// Never returns.
    pub(crate) async fn follow_map(&self) {
        let (mut link, mut failures) = (None, 0_u32);
        loop {
            let doubted = std::mem::take(&mut *lock(&self.doubted));
            let mut is_known = false;
            if let Some(link) = link.as_ref().filter(|_| doubted.is_empty()) {
                is_known = self.ask_map(link).await.is_ok();
            }
            if is_known {
                failures = 0;
            } else {
                failures += 1;
                link = self.state.note("nodes", self.search(&doubted).await);
            }
            // A failover usually completes within a few seconds.
            let least = if failures < 30 { 2 } else { 10 };
            for tenth in 0..10 {
                if tenth >= least && (link.is_none() || !lock(&self.doubted).is_empty()) {
                    break;
                }
                sleep(Duration::from_millis(100)).await;
            }
        }
    }

    async fn ask_map(&self, link: &Link) -> Result<()> {
        let mut map: ClusterMap =
            link.ask(Command::new("KV STREAM MAP").arg(&self.state.settings.uid.0)).await?;
        let mut known = lock(&self.map);
        known.iter().for_each(|old| map.keep_newer_of(old));
        *known = Some(Arc::new(map));
        Ok(())
    }

    /// Requests the map from the members of the `doubted` shards and from other nodes. After the first reply,
    /// waits briefly for the rest.
    async fn search(&self, doubted: &BTreeSet<u16>) -> Result<Link> {
        let ask = |(host, port): (String, u16)| async move {
            let link = Link::open(&self.state.settings, format!("{host}:{port}"), (&host, port)).await?;
            self.ask_map(&link).await.map(|()| link)
        };
        let mut answers: FuturesUnordered<_> = self.candidates(doubted).await.into_iter().map(ask).collect();
        let mut failure =
            Error::Node { node: self.state.settings.nodes.join(", "), why: "no address".to_owned() };
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(link) => {
                    let _late = timeout(Duration::from_millis(100), answers.count()).await;
                    return Ok(link);
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    async fn candidates(&self, doubted: &BTreeSet<u16>) -> BTreeSet<(String, u16)> {
        let (mut first, mut others) = (Vec::new(), Vec::new());
        if let Some(map) = self.map() {
            for config in &map.shards {
                let addresses = config.members.iter().filter_map(|member| map.addresses.get(&member.id));
                let list = if doubted.contains(&config.shard) { &mut first } else { &mut others };
                list.extend(addresses.filter(|one| !one.ip.is_empty()).map(|one| (one.ip.clone(), one.port)));
            }
        }
        for seed in &self.state.settings.nodes {
            let found =
                timeout(TIMEOUT / 4, lookup_host(seed.as_str())).await.ok().and_then(std::io::Result::ok);
            let found: Vec<SocketAddr> = found.into_iter().flatten().collect();
            others.extend(found.iter().map(|address| (address.ip().to_string(), address.port())));
        }
        fastrand::shuffle(&mut first);
        fastrand::shuffle(&mut others);
        first.into_iter().take(ASKED).chain(others.into_iter().take(ASKED)).collect()
    }
}

/// A connection to the current master of a shard.
pub(crate) struct Master {
    pub shard: u16,
    link: Option<(NodeId, Link)>,
}

impl Master {
    pub(crate) fn new(shard: u16) -> Self {
        Self { shard, link: None }
    }

    /// Sends a command and passes the reply to `read`. After a failure, the next call reconnects.
    pub(crate) async fn call<T>(
        &mut self,
        nodes: &Nodes,
        command: &Command,
        read: impl FnOnce(&Link, Reply) -> Result<T>,
    ) -> Result<T> {
        self.call_within(nodes, command, TIMEOUT, read).await
    }

    /// Like `call`, with a custom timeout.
    pub(crate) async fn call_within<T>(
        &mut self,
        nodes: &Nodes,
        command: &Command,
        limit: Duration,
        read: impl FnOnce(&Link, Reply) -> Result<T>,
    ) -> Result<T> {
        let outcome = match self.link(nodes).await {
            Ok(link) => link.call(command, limit).await.and_then(|reply| read(link, reply)),
            Err(error) => Err(error),
        };
        if outcome.is_err() {
            self.link = None;
            lock(&nodes.doubted).insert(self.shard);
        }
        outcome
    }

    /// Sends a command and parses its JSON reply.
    pub(crate) async fn ask<T: DeserializeOwned>(&mut self, nodes: &Nodes, command: &Command) -> Result<T> {
        self.call(nodes, command, |link, reply| link.parse(reply.value().bytes())).await
    }

    async fn link(&mut self, nodes: &Nodes) -> Result<&Link> {
        let config = nodes.config(self.shard)?;
        let link = match self.link.take() {
            Some((id, link)) if id == config.master => link,
            _ => nodes.connect(&config, config.master).await?,
        };
        Ok(&self.link.insert((config.master, link)).1)
    }
}
