//! Measures false failovers: how often a healthy master is replaced under stress.

use std::time::{Duration, Instant};

use kv_types::slot::key_slot;
use tokio::time::sleep;

use super::processor::{Spinners, Throttle};
use super::{Trial, spec, start};
use crate::cluster::local::Local;
use crate::cluster::view::View;
use crate::cluster::{Cluster, Error, Result};
use crate::scenario::{self, Size};

/// A slow script that fills a set on its first run, and sorts it on later runs.
const SLOW: &str = "if redis.call('exists', KEYS[1]) == 1 then return #redis.call('sort', KEYS[1], 'alpha') end \
                    for i = 1, 300000 do redis.call('sadd', KEYS[1], 'member:' .. i) end";
/// Size in bytes of the collection to migrate.
const COLLECTION: i64 = 500 << 20;
/// Timeout for one migration of the collection.
const MOVE_WITHIN: Duration = Duration::from_secs(600);

/// A cluster with CPU-throttled nodes, whose failovers are counted.
struct Watched {
    local: Local,
    /// Dropped after the cluster, because only empty cgroups can be removed.
    throttle: Throttle,
    view: View,
    failovers: usize,
}

impl Watched {
    async fn start(size: Size) -> Result<Self> {
        let local = start(size).await?;
        let view = scenario::settled(&local, size).await?;
        Ok(Self { local, throttle: Throttle::default(), view, failovers: 0 })
    }

    /// Runs a command on a shard's master.
    async fn run(&self, shard: usize, args: &[&str]) -> Result<redis::Value> {
        self.local.run(self.view.master(shard).unwrap_or_default(), args).await
    }

    /// Throttles new nodes, and counts the masters that have changed since the last call.
    async fn check(&mut self) -> Result<()> {
        for process in self.local.processes().await? {
            self.throttle.take(process.pid)?;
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

/// Counts failovers while the shards take turns running a slow command and saving a snapshot.
pub(super) async fn with_slow_commands(Trial { size, minutes, spinners, .. }: Trial) -> Result<String> {
    let mut cluster = Watched::start(size).await?;
    let sets = (0..size.shards).map(|shard| key_of(&cluster.view, shard)).collect::<Result<Vec<_>>>()?;
    let _spinners = Spinners::start(spinners);
    let (began, mut sorted, mut longest) = (Instant::now(), 0, Duration::ZERO);
    cluster.check().await?;
    for (shard, key) in
        sets.iter().enumerate().cycle().take_while(|_| began.elapsed().as_secs() < minutes * 60)
    {
        let sent = Instant::now();
        // A command may fail because its master was replaced. That failover is counted separately.
        if cluster.run(shard, &["EVAL", SLOW, "1", key]).await.is_ok() {
            (sorted, longest) = (sorted + 1, longest.max(sent.elapsed()));
        }
        let _refused = cluster.run(shard, &["BGSAVE"]).await;
        sleep(Duration::from_secs(1)).await;
        cluster.check().await?;
    }
    Ok(format!(
        "{} healthy masters were replaced in {:.1} shard-hours ({} shards of {} nodes), with {sorted} slow commands of up to \
         {:.1} s, and a snapshot after each.",
        cluster.failovers,
        size.shards as f64 * began.elapsed().as_secs_f64() / 3600.0,
        size.shards,
        size.nodes,
        longest.as_secs_f64(),
    ))
}

/// Counts failovers while a large collection migrates back and forth between two shards.
pub(super) async fn with_moves(Trial { size, moves, spinners, .. }: Trial) -> Result<String> {
    let mut cluster = Watched::start(Size { shards: 2, ..size }).await?;
    let key = fill_collection(&cluster).await?;
    let _spinners = Spinners::start(spinners);
    let began = Instant::now();
    cluster.check().await?;
    for shards in [1, 2].into_iter().cycle().take(moves) {
        let end = Instant::now() + MOVE_WITHIN;
        cluster.local.apply(&spec(Size { shards, ..size })).await?;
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
