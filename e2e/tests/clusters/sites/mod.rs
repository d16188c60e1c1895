//! Tests two local clusters as primary and standby. The `active` module tests active-active sites.

mod active;
mod ledger;
mod line;
pub mod long;
mod starts;
mod switching;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::ledger::route::Access;
use kv_e2e::scenario::until;
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redis::aio::MultiplexedConnection;
use redis::{FromRedisValue, RedisResult};
use serde_json::{Value, json};

use self::ledger::Write;
use self::line::Line;

const NAMES: [&str; 2] = ["eu", "us"];
const EU: usize = 0;
const US: usize = 1;

const ONE: Size = Size { shards: 1, nodes: 1 };

async fn connect(address: &str) -> RedisResult<MultiplexedConnection> {
    Access::default().connect(address, SETTLE_WITHIN).await
}

struct Site {
    local: Local,
    /// The currently applied KvCluster.
    cluster: Value,
    /// The network link from the other site to this one.
    line: Arc<Line>,
    proxy: String,
}

/// A KvCluster with the Secret of its peer.
fn with_secret(cluster: &Value) -> Value {
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "peer"}, "stringData": {"password": "any"}});
    json!({"apiVersion": "v1", "kind": "List", "items": [secret, cluster]})
}

fn cluster(site: usize, size: Size, peer: &Arc<Line>) -> Value {
    let peers = [json!({"name": NAMES[1 - site], "address": peer.address(), "secretRef": {"name": "peer"}})];
    let sites = json!({"self": NAMES[site], "primary": "eu", "peers": peers});
    patient_manifest(NAMES[site], size.shards, size.nodes - 1, &json!({"sites": sites}))
}

/// Whether a cluster has converged, except that a standby may still be waiting for its initial sync.
fn is_running(view: &View, size: Size) -> bool {
    let awaits_sync = |kind| view.condition(kind).is_some_and(|one| one.reason == "InitialSync");
    let has_masters = (0..size.shards).all(|shard| view.master(shard).is_some());
    view.settled(size.shards, size.nodes)
        || (has_masters && awaits_sync("Ready") && awaits_sync("Progressing"))
}

async fn running(local: &Local, size: Size) -> Result<View> {
    local.wait("a running site", SETTLE_WITHIN, |view| is_running(view, size)).await
}

impl Site {
    async fn new(local: Local, cluster: Value, size: Size, line: Arc<Line>) -> Result<Self> {
        running(&local, size).await?;
        line.lead_to(local.processes().await?[0].port);
        Ok(Self { proxy: local.proxy().await?, local, cluster, line })
    }

    /// Changes the spec.
    async fn change(&mut self, change: impl FnOnce(&mut Value)) -> Result<()> {
        change(&mut self.cluster["spec"]);
        self.local.apply(&with_secret(&self.cluster)).await
    }

    /// Runs a command through the proxy.
    async fn query<T: FromRedisValue>(&self, db: u8, words: &[&str]) -> RedisResult<T> {
        let mut line = connect(&self.proxy).await?;
        redis::cmd("SELECT").arg(db).exec_async(&mut line).await?;
        redis::cmd(words[0]).arg(&words[1..]).query_async(&mut line).await
    }

    async fn run(&self, words: &[&str]) {
        self.query::<()>(0, words).await.unwrap();
    }

    async fn refuses_writes(&self) -> bool {
        self.query::<()>(0, &["SET", "probe", "1"]).await.is_err_and(|error| error.code() == Some("READONLY"))
    }

    /// Waits until the condition has this reason and a message that contains `words`. Returns the message.
    async fn says(&self, reason: &str, words: &str) -> Result<String> {
        let says = |view: &View| {
            view.condition("SitesInSync")
                .is_some_and(|one| one.reason == reason && one.message.contains(words))
        };
        let view = self.local.wait(&format!("SitesInSync {reason} {words:?}"), SETTLE_WITHIN, says).await;
        let view = view.inspect_err(|_| eprintln!("the link's log:\n{}", self.link_log()))?;
        let message = view.condition("SitesInSync").unwrap().message.clone();
        println!("{reason}: {message}");
        Ok(message)
    }

    fn link_log(&self) -> String {
        std::fs::read_to_string(self.local.dir().join("kv-backup/backup.log")).unwrap_or_default()
    }

    /// Number of full resyncs performed by this site's replicator.
    fn copies(&self) -> usize {
        self.link_log().matches("were copied").count()
    }

    async fn kill_link(&self) {
        let is_killed = |(pid, _)| kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok();
        until("a link", async || self.local.backup_process().is_some_and(is_killed)).await;
    }

    /// Kills a shard's master, and waits for the shard to recover.
    async fn fail_over(&self, shard: usize, size: Size) -> Result<()> {
        let before = running(&self.local, size).await?;
        self.local.kill(before.master(shard).unwrap()).await?;
        let is_over = |view: &View| view.epoch(shard) > before.epoch(shard) && is_running(view, size);
        self.local.wait("a failover", SETTLE_WITHIN, is_over).await.map(drop)
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the log of the link of {}:\n{}", self.cluster["metadata"]["name"], self.link_log());
        }
    }
}

/// Starts and fills site `eu`, then starts site `us`. Waits until both report that they are in sync.
async fn pair(
    sizes: [Size; 2],
    delay: Duration,
    fill: impl AsyncFnOnce(&Site) -> Result<()>,
) -> Result<[Site; 2]> {
    let lines = [Line::new(delay), Line::new(delay)];
    let [eu, us] = [EU, US].map(|site| cluster(site, sizes[site], &lines[1 - site]));
    let [to_eu, to_us] = lines;
    let eu = Site::new(Local::up(&with_secret(&eu)).await?, eu, sizes[EU], to_eu).await?;
    fill(&eu).await?;
    let us = Site::new(eu.local.beside(&with_secret(&us))?, us, sizes[US], to_us).await?;
    let sites = [eu, us];
    in_sync(&sites, EU, 1).await?;
    assert!(sites[US].link_log().contains("this site is Standby"), "copies are counted in this log");
    Ok(sites)
}

async fn in_sync(sites: &[Site; 2], primary: usize, epoch: u64) -> Result<()> {
    sites[1 - primary].says("InSync", &format!("is the standby in site epoch {epoch};")).await?;
    sites[primary].says("InSync", &format!("is the primary in site epoch {epoch};")).await.map(drop)
}

/// Sets the primary in both sites' specs, starting with site `first`.
async fn switch(sites: &mut [Site; 2], to: usize, first: usize) -> Result<()> {
    for site in [first, 1 - first] {
        sites[site].change(|spec| spec["sites"]["primary"] = json!(NAMES[to])).await?;
    }
    until("writes at the new primary", async || sites[to].query::<()>(0, &["DEL", "probe"]).await.is_ok())
        .await;
    Ok(())
}

fn proxies(sites: &[Site; 2]) -> [String; 2] {
    [EU, US].map(|site| sites[site].proxy.clone())
}

/// Waits until both sites have the same writes of the ledger, and returns them.
async fn equal(sites: &[Site; 2]) -> BTreeSet<u64> {
    until("equal data", async || {
        ledger::read(&sites[EU].proxy).await == ledger::read(&sites[US].proxy).await
    })
    .await;
    ledger::read(&sites[EU].proxy).await
}

#[track_caller]
fn assert_has(numbers: &BTreeSet<u64>, writes: &[Write]) {
    let lost: Vec<_> = writes.iter().filter(|write| !numbers.contains(&write.number)).collect();
    assert!(
        lost.is_empty() && !writes.is_empty(),
        "{} of {} writes are lost, first {:?}",
        lost.len(),
        writes.len(),
        lost.first()
    );
}
