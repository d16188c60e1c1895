//! Repeatedly changes the shard count, sometimes reverting midway, while masters or the operator are killed.

use std::time::Duration;

use fastrand::Rng;
use serde_json::Value;

use crate::cluster::{Cluster, Error, Result};
use crate::ledger::Report;
use crate::scenario::{self, SETTLE_WITHIN, Size};

/// The target shard counts, which the rounds cycle through.
const SHARDS: [usize; 6] = [5, 3, 1, 8, 2, 3];

/// The initial shard count.
pub const FIRST: usize = 3;

/// How long reading everything back may take.
const READ_WITHIN: Duration = Duration::from_secs(60);

/// Reshards a cluster of [`FIRST`] shards `rounds` times, under write load and random faults. `manifest`
/// builds the manifest for a shard count. Verifies that sample keys of every type are unchanged, and returns
/// the ledger report.
///
/// # Errors
/// If the cluster does not converge in time, or the sample keys have changed.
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
        // This only randomizes the timing of the fault.
        tokio::time::sleep(Duration::from_millis(random.u64(..4000))).await;
        let view = cluster.view().await?;
        let masters: Vec<String> =
            view.status.shards.iter().filter_map(|shard| shard.master.clone()).collect();
        let victim = masters.get(random.usize(..=masters.len()));
        match victim {
            // The master of a shard that is being removed may have exited already.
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
        return Err(Error::Unexpected("sample keys or their expiration times have changed".into()));
    }
    Ok(report)
}
