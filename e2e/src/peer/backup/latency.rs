//! Measures client p99 latency during a backup when the masters have dedicated CPU, as they would in pods.
//! The masters and the client share one core. The replicas, `kv-backup`, the operator and the object store
//! share the other.

use std::process::Command;

use serde_json::json;

use super::load::{Masters, VALUE};
use super::{Runs, SIZE, cluster, row, seaweedfs};
use crate::cluster::Result;
use crate::cluster::local::Local;
use crate::peer::{ALL_CORES, CLIENT_CORE, SERVER_CORE};
use crate::scenario::{Size, settled};
use crate::store::output;

/// The dataset size only affects how long a backup takes.
const KEYS: usize = 300_000_000 / VALUE;

pub(super) async fn table(rounds: usize) -> Result<String> {
    let mut lines =
        vec!["| clients' p99 | during a backup | before it | ratio |\n|---|---|---|---|".to_owned()];
    // Child processes inherit the CPU affinity.
    pin(std::process::id(), &[CLIENT_CORE])?;
    for (name, nodes) in [("with a replica in each shard", 2), ("without replicas", 1)] {
        let runs = backups(Size { nodes, ..SIZE }, rounds).await?;
        lines.push(row(name, " ms", &runs.meanwhile_ms, &runs.before_ms));
    }
    pin(std::process::id(), &ALL_CORES)?;
    Ok(lines.join("\n"))
}

async fn backups(size: Size, rounds: usize) -> Result<Runs> {
    let store = seaweedfs()?;
    let local = Local::up(&cluster(&store, size, &json!({"backup": store.spec(json!({}))}))).await?;
    let view = settled(&local, size).await?;
    for shard in 0..size.shards {
        pin(local.process(view.master(shard).unwrap_or_default()).await?.pid.unsigned_abs(), &[SERVER_CORE])?;
    }
    let (masters, mut runs) = (Masters::of(&local).await?, Runs::default());
    masters.fill(KEYS)?;
    local.archived().await?;
    for _ in 0..rounds {
        runs.add(&masters, KEYS, &[SERVER_CORE], async { local.json("backup").await.map(drop) }).await?;
    }
    Ok(runs)
}

/// Pins all threads of a process to these cores.
fn pin(pid: u32, cores: &[usize]) -> Result<()> {
    let cores: Vec<_> = cores.iter().map(ToString::to_string).collect();
    output(Command::new("taskset").args(["-a", "-p", "-c", &cores.join(","), &pid.to_string()])).map(drop)
}
