//! Measures active-active overhead, by alternating runs between a local site with one peer and an ordinary
//! cluster. Each has one node and no volume.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use redis::Connection;
use serde_json::{Value, json};

use super::backup::row;
use super::throughput::{Generator, Load};
use super::{Scale, client, process};
use crate::cluster::local::Local;
use crate::cluster::view::View;
use crate::cluster::{Cluster, Error, Result, info_number, patient_manifest};
use crate::scenario::{SETTLE_WITHIN, Size, settled};

const ONE: Size = Size { shards: 1, nodes: 1 };

/// Value size for the memory measurement, in bytes.
const VALUE: usize = 16;

/// Time for a master to release the part of the stream that its peer has read.
const CALM: Duration = Duration::from_secs(6);

struct Node {
    local: Local,
    pid: u32,
    address: SocketAddr,
    connection: Connection,
}

impl Node {
    async fn of(local: Local) -> Result<Self> {
        let view = settled(&local, ONE).await?;
        let process = local.process(view.master(0).unwrap_or_default()).await?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, process.port));
        let connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
        Ok(Self { local, pid: process.pid.unsigned_abs(), address, connection })
    }

    /// The node's `used_memory` and RSS, in bytes.
    fn memory(&mut self) -> Result<[f64; 2]> {
        let used = info_number(&client::info(&mut self.connection, "memory")?, "used_memory");
        Ok([used.unwrap_or_default() as f64, process::rss(self.pid)?])
    }

    /// Waits until `other` has received all of this node's writes.
    async fn reach(&mut self, other: &mut Self) -> Result<()> {
        let count: u64 = redis::cmd("INCR").arg("mark").query(&mut self.connection)?;
        let began = std::time::Instant::now();
        while redis::cmd("GET").arg("mark").query::<Option<u64>>(&mut other.connection)? != Some(count) {
            if began.elapsed() > SETTLE_WITHIN {
                return Err(Error::Unexpected("the other site does not catch up".into()));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let is_in_sync = |view: &View| view.holds("SitesInSync");
        other.local.wait("a site in sync", SETTLE_WITHIN, is_in_sync).await.map(drop)
    }
}

/// An ordinary cluster, or a site with at most one peer.
fn cluster(site: Option<&str>, peer: Option<(&str, SocketAddr)>) -> Value {
    let peers = Vec::from_iter(
        peer.map(|(name, address)| json!({"name": name, "address": address, "secretRef": {"name": "peer"}})),
    );
    let sites =
        site.map(|site| json!({"self": site, "mode": "ActiveActive", "primary": "eu", "peers": peers}));
    let cluster = patient_manifest("bench", 1, 0, &json!({"storage": null, "sites": sites}));
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "peer"}, "stringData": {"password": "any"}});
    json!({"apiVersion": "v1", "kind": "List", "items": [secret, cluster]})
}

/// Measures memory once and `SET` throughput over `rounds` pairs of runs. Returns the results as Markdown.
///
/// # Errors
/// If a binary is missing or fails.
pub async fn measure(scale: Scale, rounds: usize) -> Result<String> {
    let mut plain = Node::of(Local::up(&cluster(None, None)).await?).await?;
    let mut eu = Node::of(plain.local.beside(&cluster(Some("eu"), None))?).await?;
    let mut us = Node::of(plain.local.beside(&cluster(Some("us"), Some(("eu", eu.address))))?).await?;
    eu.local.apply(&cluster(Some("eu"), Some(("us", us.address)))).await?;
    eu.reach(&mut us).await?;
    us.reach(&mut eu).await?;

    let mut lines = vec!["| | active-active | ordinary | ratio |\n|---|---|---|---|".to_owned()];
    let before = [eu.memory()?, plain.memory()?];
    client::set(&mut eu.connection, scale.keys, VALUE)?;
    client::set(&mut plain.connection, scale.keys, VALUE)?;
    eu.reach(&mut us).await?;
    tokio::time::sleep(CALM).await;
    let each = |[used, rss]: [f64; 2], [old_used, old_rss]: [f64; 2]| {
        [used - old_used, rss - old_rss].map(|bytes| bytes / scale.keys as f64)
    };
    let grown = each(eu.memory()?, before[0]).into_iter().zip(each(plain.memory()?, before[1]));
    for ((active, ordinary), name) in grown.zip(["`used_memory`", "resident memory"]) {
        lines.push(row(
            &format!("{name} of a 16-byte key with a {VALUE}-byte value"),
            " B",
            &[active],
            &[ordinary],
        ));
    }

    let generator = Generator::beside(super::program().as_deref().unwrap_or(Path::new("")));
    for pipeline in [1, 16] {
        let (load, mut runs) = (Load::strings("SET", pipeline, scale), [Vec::new(), Vec::new()]);
        for _ in 0..rounds {
            for (node, runs) in [&eu, &plain].into_iter().zip(&mut runs).rev() {
                runs.push(generator.run_at(node.address, node.pid, &load)?);
            }
            eu.reach(&mut us).await?;
        }
        let [active, ordinary] =
            runs.each_ref().map(|runs| Vec::from_iter(runs.iter().map(|ran| 1000.0 / ran.cpu_us)));
        lines.push(row(
            &format!("`SET`, pipeline {pipeline}: in a second of the master's processor time"),
            " k",
            &active,
            &ordinary,
        ));
        let [active, ordinary] =
            runs.each_ref().map(|runs| Vec::from_iter(runs.iter().map(|ran| ran.per_s / 1000.0)));
        lines.push(row(
            "the same in a second, with both sites and links on this machine",
            " k",
            &active,
            &ordinary,
        ));
    }
    Ok(lines.join("\n"))
}
