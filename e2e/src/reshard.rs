//! The number of shards changes again and again, is taken back midway, and masters or the operator are lost meanwhile.

use std::time::Duration;

use fastrand::Rng;
use serde_json::Value;

use crate::cluster::{Cluster, Error, Result};
use crate::ledger::Report;
use crate::scenario::{self, SETTLE_WITHIN, Size};

/// The shards of each round, one after the other and from the beginning again.
const SHARDS: [usize; 6] = [5, 3, 1, 8, 2, 3];

/// The shards that the cluster begins with.
pub const FIRST: usize = 3;

/// How long reading everything back may take.
const READ_WITHIN: Duration = Duration::from_secs(60);

/// Changes a cluster of [`FIRST`] shards so often, under writes, with faults drawn from `random`. `manifest` tells what to apply for
/// a number of shards. Returns what became of the writes; keys of every type were there before, and are there unchanged.
///
/// # Errors
/// If the cluster does not become what was asked for in time, or keys have changed.
pub async fn rounds<C: Cluster>(
    cluster: &mut C,
    nodes: usize,
    manifest: impl Fn(usize) -> Value,
    kill_operator: impl AsyncFn(&mut C) -> Result<()>,
    (mut random, rounds): (Rng, usize),
) -> Result<Report> {
    let mut shards = FIRST;
    scenario::settled(cluster, Size { shards, nodes }).await?;
    let before = cluster.stock(true).await?;
    let mut ledger = cluster.ledger().await?;
    for (round, to) in SHARDS.into_iter().cycle().take(rounds).enumerate() {
        let from = shards;
        cluster.apply(&manifest(to)).await?;
        // The fault's time, not a wait for anything.
        tokio::time::sleep(Duration::from_millis(random.u64(..4000))).await;
        let view = cluster.view().await?;
        let masters: Vec<String> =
            view.status.shards.iter().filter_map(|shard| shard.master.clone()).collect();
        let victim = masters.get(random.usize(..=masters.len()));
        match victim {
            // One of a shard that goes may be gone already.
            Some(master) => drop(cluster.kill(master).await),
            None => kill_operator(cluster).await?,
        }
        shards = to;
        if random.bool() {
            tokio::time::sleep(Duration::from_millis(random.u64(..2000))).await;
            cluster.apply(&manifest(from)).await?;
            shards = from;
        }
        let what = victim.map_or("the operator", String::as_str);
        println!("round {round}: {from} to {to} shards, {what} killed, now for {shards}");
        scenario::settled(cluster, Size { shards, nodes }).await?;
        ledger.acknowledged(SETTLE_WITHIN).await?;
    }
    let report = ledger.finish(READ_WITHIN).await?;
    if cluster.stock(false).await? != before {
        return Err(Error::Unexpected("keys of some type, or their times, are not what they were".into()));
    }
    Ok(report)
}
