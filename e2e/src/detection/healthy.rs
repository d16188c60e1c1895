//! Measures false failovers: how often a healthy master is replaced under stress.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::{Duration, Instant};

use kv_types::slot::key_slot;
use tokio::time::sleep;

use super::Trial;
use crate::cluster::local::Local;
use crate::cluster::view::View;
use crate::cluster::{Cluster, Error, Result};
use crate::sandbox::Sandbox;
use crate::sandbox::cpu::{CpuLimit, Spinners};
use crate::scenario::{self, Size};

/// A slow script that fills a set for up to two seconds, and sorts it. On any host, it ends well before `busyAfter`.
const SLOW: &str = "local deadline = redis.call('time')[1] + 2 redis.call('unlink', KEYS[1]) \
                    for i = 1, 300000 do redis.call('sadd', KEYS[1], 'member:' .. i) \
                    if i % 1000 == 0 and tonumber(redis.call('time')[1]) >= deadline then break end end \
                    return #redis.call('sort', KEYS[1], 'alpha')";
/// How many shards run the slow script while one runs a pipeline. With 20 shards, each gets both in turn.
const SLOW_COMMANDS_PER_PIPELINE: usize = 6;
/// Percentage of a core that each node gets.
const CPU_PERCENT: u8 = 25;
/// Size in bytes of the collection to migrate.
const COLLECTION: i64 = 500 << 20;
/// Timeout for one migration of the collection.
const MOVE_WITHIN: Duration = Duration::from_secs(600);

/// The result of a run without faults.
pub struct FalseFailovers {
    /// How many masters were replaced.
    pub count: usize,
    /// The count and the load, as a sentence.
    pub summary: String,
}

/// A cluster with CPU-throttled nodes, whose failovers are counted.
struct Watched {
    /// The limit of each process ID. Dropped first, so that the nodes stop quickly.
    limits: BTreeMap<i32, CpuLimit>,
    local: Local,
    view: View,
    failovers: usize,
}

impl Watched {
    async fn start(sandbox: &Sandbox, trial: Trial, shards: usize) -> Result<Self> {
        let local = Local::up_sandboxed(&trial.spec(shards), sandbox)?;
        let view = scenario::settled(&local, Size { shards, ..trial.size }).await?;
        Ok(Self { limits: BTreeMap::new(), local, view, failovers: 0 })
    }

    /// Runs a command on a shard's master.
    async fn run(&self, shard: usize, args: &[&str]) -> Result<redis::Value> {
        self.local.run(self.view.master(shard).unwrap_or_default(), args).await
    }

    /// Sends a shard's master one pipeline of many writes, and of scripts that together exceed `busyAfter`.
    async fn run_pipeline(&self, shard: usize, tag: &str) -> Result<()> {
        let mut pipeline = redis::pipe();
        for number in 0..10_000 {
            pipeline.set(format!("{tag}{number}"), number);
        }
        for _ in 0..80 {
            pipeline.cmd("EVAL").arg(scenario::SPIN).arg(1).arg(format!("{tag}scripts")).arg(250);
        }
        let mut connection = self.local.connect(self.view.master(shard).unwrap_or_default()).await?;
        Ok(pipeline.exec_async(&mut connection).await?)
    }

    /// Throttles new nodes, and counts the masters that have changed since the last call.
    async fn check(&mut self) -> Result<()> {
        for process in self.local.processes().await? {
            if let Entry::Vacant(entry) = self.limits.entry(process.pid) {
                entry.insert(CpuLimit::new(process.pid, CPU_PERCENT)?);
            }
        }
        let now = self.local.view().await?;
        let masters = |shard| self.view.master(shard).zip(now.master(shard));
        let changed =
            (0..now.status.shards.len()).filter_map(masters).filter(|(old, new)| old != new).count();
        if changed > 0 {
            eprintln!("{}", self.local.log());
        }
        (self.view, self.failovers) = (now, self.failovers + changed);
        Ok(())
    }
}

/// Counts failovers while the shards take turns running a slow command, a snapshot and a long pipeline.
pub(super) async fn with_slow_commands(sandbox: &Sandbox, trial: Trial) -> Result<FalseFailovers> {
    let Trial { size, minutes, spinners, .. } = trial;
    let mut cluster = Watched::start(sandbox, trial, size.shards).await?;
    let keys = (0..size.shards).map(|shard| key_of(&cluster.view, shard)).collect::<Result<Vec<_>>>()?;
    let _spinners = Spinners::start(spinners);
    let (began, mut sorted, mut pipelines, mut longest) = (Instant::now(), 0, 0, Duration::ZERO);
    let mut turns = keys.iter().enumerate().cycle();
    cluster.check().await?;
    while began.elapsed().as_secs() < minutes * 60
        && let Some((shard, key)) = turns.next()
    {
        // A command may fail because its master was replaced. That failover is counted separately.
        let slow_commands = async {
            for (shard, key) in turns.by_ref().take(SLOW_COMMANDS_PER_PIPELINE) {
                let sent = Instant::now();
                if cluster.run(shard, &["EVAL", SLOW, "1", key]).await.is_ok() {
                    (sorted, longest) = (sorted + 1, longest.max(sent.elapsed()));
                }
                let _refused = cluster.run(shard, &["BGSAVE"]).await;
                sleep(Duration::from_secs(1)).await;
            }
        };
        let (pipeline, ()) = tokio::join!(cluster.run_pipeline(shard, key), slow_commands);
        pipelines += usize::from(pipeline.is_ok());
        cluster.check().await?;
    }
    if cluster.failovers == 0 && (sorted == 0 || pipelines == 0) {
        return Err(Error::Unexpected(format!(
            "only {sorted} slow commands and {pipelines} pipelines succeeded"
        )));
    }
    // The failover records also show a master that lost and regained its role between two checks.
    let count = cluster.failovers.max(cluster.view.status.failovers.len());
    let summary = format!(
        "{count} healthy masters were replaced in {:.1} shard-hours ({} shards of {} nodes), with {pipelines} long \
         pipelines, {sorted} slow commands of up to {:.1} s, and a snapshot after each.",
        size.shards as f64 * began.elapsed().as_secs_f64() / 3600.0,
        size.shards,
        size.nodes,
        longest.as_secs_f64(),
    );
    Ok(FalseFailovers { count, summary })
}

/// Counts failovers while a large collection migrates back and forth between two shards.
pub(super) async fn with_moves(sandbox: &Sandbox, trial: Trial) -> Result<String> {
    let Trial { size, moves, spinners, .. } = trial;
    let mut cluster = Watched::start(sandbox, trial, 2).await?;
    let key = fill_collection(&cluster).await?;
    let _spinners = Spinners::start(spinners);
    let began = Instant::now();
    cluster.check().await?;
    for shards in [1, 2].into_iter().cycle().take(moves) {
        let end = Instant::now() + MOVE_WITHIN;
        cluster.local.apply(&trial.spec(shards)).await?;
        while !cluster.view.settled(shards, size.nodes) && Instant::now() < end {
            sleep(Duration::from_secs(1)).await;
            cluster.check().await?;
        }
        let found = cluster.run(shards - 1, &["EXISTS", &key]).await;
        if !matches!(found, Ok(redis::Value::Int(1))) {
            return Err(Error::Unexpected(format!(
                "the collection has not moved: {found:?}\n{}",
                cluster.local.log()
            )));
        }
    }
    Ok(format!(
        "{} healthy masters were replaced in {moves} moves of a sorted set of {} MB, which took {} s.",
        cluster.failovers,
        COLLECTION >> 20,
        began.elapsed().as_secs()
    ))
}

/// Creates the collection on the second shard, and returns its key.
async fn fill_collection(cluster: &Watched) -> Result<String> {
    let fill = "local first = redis.call('zcard', KEYS[1]) \
                for i = first, first + 10000 do redis.call('zadd', KEYS[1], i, string.rep('m', 90) .. i) end \
                return redis.call('memory', 'usage', KEYS[1])";
    let key = key_of(&cluster.view, 1)?;
    while matches!(cluster.run(1, &["EVAL", fill, "1", &key]).await?, redis::Value::Int(..COLLECTION)) {}
    Ok(key)
}

/// A key of this shard, whose hash tag other keys can share.
fn key_of(view: &View, shard: usize) -> Result<String> {
    let range = view.status.shards.get(shard).and_then(|shard| shard.slots.first());
    let last = range.and_then(|range| range.split('-').next_back()?.parse::<u16>().ok());
    let mut keys = (0..1_000_000).map(|number| format!("{{{number}}}"));
    let key = last.and_then(|last| keys.find(|key| key_slot(key.as_bytes()) == last));
    key.ok_or_else(|| Error::Unexpected(format!("shard {shard} has no slots")))
}
