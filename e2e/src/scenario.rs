//! Provider-independent steps shared by tests and benchmarks. The steps return observations rather than
//! asserting on them, and fail only if they cannot continue.

use std::time::{Duration, Instant};

use futures::stream::{StreamExt, TryStreamExt};

use crate::cluster::truth::lies;
use crate::cluster::view::View;
use crate::cluster::{Cluster, Error, Ledger, POLL, Result, info_number};
use crate::ledger::Report;
use crate::ledger::check::Suspect;
use crate::ledger::outage::Outage;
use crate::ledger::route::Access;

/// Timeout for a cluster to converge. It is deliberately generous, since actual times are measured
/// separately. On a busy host, kind alone can take two minutes to provision the volumes of several tests.
pub const SETTLE_WITHIN: Duration = Duration::from_secs(300);

/// A script that runs for `ARGV[1]` milliseconds on any host, and then increments `KEYS[1]`.
pub const SPIN: &str = "local function ms() local time = redis.call('time') return time[1] * 1000 + time[2] / 1000 end \
                        local deadline = ms() + ARGV[1] repeat until ms() >= deadline \
                        return redis.call('incr', KEYS[1])";

/// Maximum age of an unreplicated write that may be lost with a failed master.
const TAIL_US: u64 = 2_000_000;

/// The number of shards and of nodes per shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// Number of shards.
    pub shards: usize,
    /// Nodes per shard, including the master.
    pub nodes: usize,
}

/// Waits until the cluster matches its spec.
///
/// # Errors
/// On timeout.
pub async fn settled<C: Cluster>(cluster: &C, size: Size) -> Result<View> {
    let what = format!("a converged cluster with {} shards of {} nodes", size.shards, size.nodes);
    cluster.wait(&what, SETTLE_WITHIN, |view| view.settled(size.shards, size.nodes)).await
}

/// Waits until `check` holds. Panics after [`SETTLE_WITHIN`].
pub async fn until(what: &str, mut check: impl AsyncFnMut() -> bool) {
    poll(Duration::from_millis(20), what, async || check().await.then_some(())).await;
}

/// Waits until `check` returns a value. It polls less often than [`until`], so `check` may start a process.
pub async fn until_some<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    poll(POLL, what, async || check()).await
}

async fn poll<T>(interval: Duration, what: &str, mut check: impl AsyncFnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = check().await {
            return found;
        }
        assert!(began.elapsed() < SETTLE_WITHIN, "timed out waiting for: {what}");
        tokio::time::sleep(interval).await;
    }
}

/// The measurements of one master failure.
#[derive(Clone, Debug)]
pub struct Loss {
    /// The master that was lost.
    pub old: String,
    /// The new master.
    pub new: String,
    /// When the old master failed, in Unix microseconds.
    pub at_us: u64,
    /// When fault injection had completed.
    pub struck_us: u64,
    /// When the fault was fixed.
    pub fixed_us: u64,
    /// The longest gap between acknowledged writes to the shard.
    pub refused_ms: f64,
    /// Time from the fault until the cluster converged, including the old master.
    pub settled_ms: f64,
}

/// Fails a shard's master with `inflict`, and waits for writes to resume. Then passes the result of `inflict`
/// to `fix`, and waits for the cluster to converge.
///
/// # Errors
/// If any step times out.
pub async fn lose_master<C: Cluster, H>(
    cluster: &C,
    ledger: &mut Ledger,
    size: Size,
    shard: usize,
    inflict: impl AsyncFnOnce(&str) -> Result<H>,
    fix: impl AsyncFnOnce(H) -> Result<()>,
) -> Result<Loss> {
    let before = settled(cluster, size).await?;
    let old = before.master(shard).unwrap_or_default().to_owned();
    let epoch = before.epoch(shard);
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let at_us = ledger.now_us().await?;
    let started = Instant::now();
    let hurt = inflict(&old).await?;
    let struck_us = ledger.now_us().await?;
    cluster.wait("a new epoch of the shard", SETTLE_WITHIN, |view| view.epoch(shard) > epoch).await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    fix(hurt).await?;
    let fixed_us = ledger.now_us().await?;
    let after = settled(cluster, size).await?;
    let settled_ms = started.elapsed().as_secs_f64() * 1000.0;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let refused_ms = ledger.longest_ms(shard, at_us).await?;
    let new = after.master(shard).unwrap_or_default().to_owned();
    Ok(Loss { old, new, at_us, struck_us, fixed_us, refused_ms, settled_ms })
}

/// Returns the lost writes that Async mode does not permit. A write may be lost only if it was acknowledged just before
/// a fault, or by a resumed old master that did not yet know it had been replaced.
#[must_use]
pub fn lost_beyond_tails(losses: &[Loss], report: &Report) -> Vec<Suspect> {
    let of_tail = |suspect: &Suspect| {
        let near = |time: u64| suspect.ended_us.abs_diff(time) < TAIL_US;
        losses.iter().any(|loss| [loss.at_us, loss.struck_us, loss.fixed_us].into_iter().any(near))
    };
    report.verdict.missing.examples.iter().filter(|suspect| !of_tail(suspect)).cloned().collect()
}

/// The outages during which the cluster wrongly reported Ready (invariant T).
///
/// # Errors
/// If the ledger process has exited.
pub async fn lies_of<C: Cluster>(cluster: &C, ledger: &mut Ledger) -> Result<Vec<Outage>> {
    let outages = ledger.outages(0, Duration::from_secs(5), 20).await?;
    let until_us = ledger.now_us().await?;
    Ok(lies(&cluster.said(), &outages, until_us))
}

/// Total number of full resyncs that the nodes have served since they started.
///
/// # Errors
/// If a node does not respond.
pub async fn full_syncs<C: Cluster>(cluster: &C, view: &View) -> Result<u64> {
    let mut sum = 0;
    for node in view.nodes() {
        let info = cluster.info(&node.name).await?;
        let count = info_number(&info, "sync_full");
        sum += count.ok_or_else(|| Error::Unexpected(format!("INFO of {} has no sync_full", node.name)))?;
    }
    Ok(sum)
}

/// Writes `keys` keys through the cluster client of the `redis` crate, then reads them; returns how many came back with
/// the right value.
///
/// # Errors
/// If one of the writes or reads fails.
pub async fn write_and_read(access: &Access, keys: usize) -> Result<usize> {
    const AT_ONCE: usize = 128;
    let connection = crate::ledger::connect_cluster(access).await?;
    let write = |n: usize| {
        let mut connection = connection.clone();
        async move { redis::cmd("SET").arg(format!("key:{n}")).arg(n).query_async::<()>(&mut connection).await }
    };
    futures::stream::iter((0..keys).map(write)).buffer_unordered(AT_ONCE).try_collect::<()>().await?;
    let read = |n: usize| {
        let mut connection = connection.clone();
        async move {
            let found = redis::cmd("GET")
                .arg(format!("key:{n}"))
                .query_async::<Option<usize>>(&mut connection)
                .await?;
            Ok::<_, redis::RedisError>(usize::from(found == Some(n)))
        }
    };
    let found = futures::stream::iter((0..keys).map(read)).buffer_unordered(AT_ONCE);
    Ok(found.try_fold(0, async |sum, one| Ok(sum + one)).await?)
}

/// Reads a numeric test parameter, such as a round count or seed, from the environment.
///
/// # Errors
/// If the value is not a number.
pub fn number(variable: &str, default: u64) -> Result<u64> {
    let Ok(text) = std::env::var(variable) else { return Ok(default) };
    text.parse().map_err(|_| Error::Unexpected(format!("{variable} must be a number, but is {text:?}")))
}

/// The median of `times`.
#[must_use]
pub fn median(times: &[f64]) -> f64 {
    let mut times = times.to_vec();
    times.sort_by(f64::total_cmp);
    let middle = times.len() / 2;
    match times.len() % 2 {
        0 => {
            (times.get(middle.wrapping_sub(1)).copied().unwrap_or(0.0)
                + times.get(middle).copied().unwrap_or(0.0))
                / 2.0
        }
        _ => times.get(middle).copied().unwrap_or(0.0),
    }
}

#[cfg(test)]
mod tests {
    use super::median;

    #[test]
    fn the_median_is_the_middle() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(&[]), 0.0);
    }
}
