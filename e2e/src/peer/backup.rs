//! Compares backup and restore of a local cluster with the same number of peer servers, which use `BGSAVE`
//! and upload with curl. Runs alternate. Both use one SeaweedFS instance, and share all cores with it and the
//! clients.

mod latency;
mod load;
mod stream;

use std::time::{Duration, Instant};

use kv_types::slot::even_share;
use serde_json::{Value, json};
use tempfile::TempDir;

use self::load::{Masters, Prober};
use super::servers::{Program, Server};
use super::stats::Spread;
use super::{ALL_CORES, client, program};
use crate::cluster::local::Local;
use crate::cluster::{Cluster, Error, Result, info_number, patient_manifest};
use crate::scenario::{SETTLE_WITHIN, Size, settled};
use crate::store::{Store, output};

const SHARDS: u16 = 3;
const SIZE: Size = Size { shards: SHARDS as usize, nodes: 1 };

/// Duration of the baseline latency measurement before a backup.
const BEFORE: Duration = Duration::from_secs(3);

/// Polling interval for `BGSAVE`.
const LOOK: Duration = Duration::from_millis(20);

/// A backup benchmark, which produces one table.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Benchmark {
    /// Backup and restore times, compared with the peer.
    Times,
    /// Client p99 latency during a backup, with a separate core for the masters.
    Latency,
    /// Master overhead of continuous archiving.
    Stream,
}

/// Measures each part over `rounds` pairs of runs, and returns the results as Markdown. Times are measured
/// for every dataset size.
///
/// # Errors
/// If a binary is missing or fails, or a restore is missing keys.
pub async fn measure(parts: &[Benchmark], megabytes: &[usize], rounds: usize) -> Result<String> {
    let mut tables = Vec::new();
    for part in parts {
        tables.push(match part {
            Benchmark::Times => times(megabytes, rounds).await?,
            Benchmark::Latency => latency::table(rounds).await?,
            Benchmark::Stream => stream::table(&seaweedfs()?, rounds).await?,
        });
    }
    Ok(tables.join("\n\n"))
}

async fn times(megabytes: &[usize], rounds: usize) -> Result<String> {
    let peer = Program::new(program()?)?.everywhere();
    let mut lines = vec![format!("| | kvcluster | {} | ratio |\n|---|---|---|---|", peer.version)];
    for size in megabytes {
        let (store, keys) = (seaweedfs()?, size * 1_000_000 / load::VALUE);
        let [ours, peers] = backups(&store, &peer, keys, rounds).await?;
        let mut row = |name: &str, unit: &str, ours: &[f64], peers: &[f64]| {
            lines.push(row(&format!("{size} MB: {name}"), unit, ours, peers));
        };
        row("backup", " s", &ours.seconds, &peers.seconds);
        row("clients' p99 before it", " ms", &ours.before_ms, &peers.before_ms);
        row("clients' p99 meanwhile", " ms", &ours.meanwhile_ms, &peers.meanwhile_ms);
        let (mut ours, mut peers) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            ours.push(restore(&store, keys).await?);
            peers.push(download_and_load(&store, &peer, keys)?);
        }
        row("restore", " s", &ours, &peers);
    }
    Ok(lines.join("\n"))
}

fn seaweedfs() -> Result<Store> {
    Store::seaweedfs()?.ok_or_else(|| Error::Unexpected("this measurement needs SeaweedFS".into()))
}

fn ratios(some: &[f64], others: &[f64]) -> Vec<f64> {
    some.iter().zip(others).map(|(one, other)| one / other).collect()
}

/// Formats a table row of medians and ranges. Ratios are computed per pair of runs.
pub(super) fn row(name: &str, unit: &str, some: &[f64], others: &[f64]) -> String {
    let cell = |values: &[f64], unit: &str| {
        let Spread { median, min, max } = Spread::of(values);
        format!("{median:.2}{unit} ({min:.2}–{max:.2})")
    };
    let row = format!(
        "| {name} | {} | {} | {} |",
        cell(some, unit),
        cell(others, unit),
        cell(&ratios(some, others), "")
    );
    eprintln!("{row}");
    row
}

/// A cluster without volumes, to match the peer server, which runs without AOF.
fn cluster(store: &Store, size: Size, rest: &Value) -> Value {
    let mut cluster = patient_manifest("bench", size.shards, size.nodes - 1, rest);
    cluster.get_mut("spec").and_then(Value::as_object_mut).and_then(|spec| spec.remove("storage"));
    store.with_secrets(cluster)
}

/// The measurements from a series of backups.
#[derive(Default)]
struct Runs {
    seconds: Vec<f64>,
    before_ms: Vec<f64>,
    meanwhile_ms: Vec<f64>,
}

impl Runs {
    async fn add(
        &mut self,
        masters: &Masters,
        keys: usize,
        cores: &'static [usize],
        backup: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let prober = Prober::start(masters, keys, cores)?;
        tokio::time::sleep(BEFORE).await;
        let began = Instant::now();
        backup.await?;
        self.seconds.push(began.elapsed().as_secs_f64());
        let (before, meanwhile) = prober.p99_ms_around(began)?;
        self.before_ms.push(before);
        self.meanwhile_ms.push(meanwhile);
        Ok(())
    }
}

/// Measures backups of our cluster and of the peer servers.
async fn backups(store: &Store, peer: &Program, keys: usize, rounds: usize) -> Result<[Runs; 2]> {
    let mut local = Local::up(&cluster(store, SIZE, &json!({}))).await?;
    settled(&local, SIZE).await?;
    let ours = Masters::of(&local).await?;
    ours.fill(keys)?;
    local.apply(&cluster(store, SIZE, &json!({"backup": store.spec(json!({}))}))).await?;
    let servers = Servers::start(peer, |_, _| Ok(()))?;
    let peers = servers.masters();
    peers.fill(keys)?;
    local.archived().await?;
    let (mut our_runs, mut peer_runs) = (Runs::default(), Runs::default());
    for _ in 0..rounds {
        our_runs.add(&ours, keys, &ALL_CORES, async { local.json("backup").await.map(drop) }).await?;
        peer_runs.add(&peers, keys, &ALL_CORES, async { servers.save_and_upload(store) }).await?;
    }
    Ok([our_runs, peer_runs])
}

/// The seconds from the start of an operator until its new cluster is ready.
async fn restore(store: &Store, keys: usize) -> Result<f64> {
    let began = Instant::now();
    let local =
        Local::up(&cluster(store, SIZE, &json!({"restore": store.spec(json!({"cluster": "bench"}))})))
            .await?;
    // Watch the log, because polling the status spawns a process each time and would use 5% of the CPU.
    while !local.log().contains("bench is ready") && began.elapsed() < SETTLE_WITHIN {
        tokio::time::sleep(LOOK / 4).await;
    }
    let seconds = began.elapsed().as_secs_f64();
    local.wait("the restored cluster", Duration::from_secs(1), |view| view.ready()).await?;
    Masters::of(&local).await?.have(keys)?;
    Ok(seconds)
}

/// The seconds until all servers have downloaded their snapshots and are serving.
fn download_and_load(store: &Store, peer: &Program, keys: usize) -> Result<f64> {
    let began = Instant::now();
    let servers = Servers::start(peer, |shard, folder| {
        output(store.curl(&format!("/peer-{shard}")).arg("-o").arg(folder.path().join("dump.rdb"))).map(drop)
    })?;
    let seconds = began.elapsed().as_secs_f64();
    servers.masters().have(keys)?;
    Ok(seconds)
}

/// Runs `work` for all shards concurrently.
fn each_shard<T: Send>(work: impl Fn(u16) -> Result<T> + Sync) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = (0..SHARDS).map(|shard| scope.spawn(move || work(shard))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| Error::Unexpected("a thread panicked".into()))?)
            .collect()
    })
}

/// One peer server per shard, with its snapshot directory.
struct Servers(Vec<(Server, TempDir)>);

impl Servers {
    fn start(peer: &Program, prepare: impl Fn(u16, &TempDir) -> Result<()> + Sync) -> Result<Self> {
        let all = each_shard(|shard| {
            let folder = tempfile::tempdir()?;
            prepare(shard, &folder)?;
            let server = Server::start_with(peer, &["--dir", &folder.path().to_string_lossy()])?;
            Ok((server, folder))
        });
        all.map(Self)
    }

    fn masters(&self) -> Masters {
        let shards = (0..).zip(&self.0);
        Masters(
            shards
                .map(|(shard, (server, _))| (even_share(shard, SHARDS), server.address.to_string()))
                .collect(),
        )
    }

    fn save_and_upload(&self, store: &Store) -> Result<()> {
        let saved = each_shard(|shard| {
            let Some((server, folder)) = self.0.get(usize::from(shard)) else { return Ok(()) };
            let mut connection = server.connect()?;
            redis::cmd("BGSAVE").exec(&mut connection)?;
            while info_number(&client::info(&mut connection, "persistence")?, "rdb_bgsave_in_progress")
                != Some(0)
            {
                std::thread::sleep(LOOK);
            }
            output(store.curl(&format!("/peer-{shard}")).arg("-T").arg(folder.path().join("dump.rdb")))
                .map(drop)
        });
        saved.map(drop)
    }
}
