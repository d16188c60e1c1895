//! Measures failure detection with `downAfter: 500ms`: how quickly an unresponsive master is replaced, and
//! how often a healthy one is replaced by mistake.

mod healthy;
mod processor;

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::cluster::local::Local;
use crate::cluster::{Cluster, Error, Result, manifest};
use crate::ledger::route::Access;
use crate::scenario::{self, SETTLE_WITHIN, Size};

/// Benchmark parameters. A count of 0 skips the corresponding part.
#[derive(Clone, Copy, Debug)]
pub struct Trial {
    /// Cluster size for the false failover test.
    pub size: Size,
    /// Duration of the false failover test.
    pub minutes: u64,
    /// Number of times to migrate a large collection between two healthy shards.
    pub moves: usize,
    /// Number of busy-loop threads that compete with the healthy masters for CPU. The nodes are also
    /// throttled.
    pub spinners: usize,
    /// Number of times to freeze a master, and to partition a master.
    pub rounds: usize,
}

/// Measures all parts, and returns the figures as Markdown.
///
/// # Errors
/// If a cluster does not start or recover.
pub async fn measure(trial: Trial) -> Result<String> {
    let mut parts = Vec::new();
    if trial.rounds > 0 {
        let mut table =
            "| the master is | times | another one takes writes after: median | longest |\n|---|---|---|---|"
                .to_owned();
        for (fault, times) in replacements(Size { shards: 1, ..trial.size }, trial.rounds).await? {
            let (median, longest) = (scenario::median(&times), times.iter().copied().fold(0.0, f64::max));
            // Writing to a `String` cannot fail.
            let _ = write!(table, "\n| {fault} | {} | {median:.0} ms | {longest:.0} ms |", times.len());
        }
        parts.push(table);
    }
    if trial.minutes > 0 {
        parts.push(healthy::with_slow_commands(trial).await?);
    }
    if trial.moves > 0 {
        parts.push(healthy::with_moves(trial).await?);
    }
    Ok(parts.join("\n\n"))
}

fn spec(size: Size) -> Value {
    let rest = json!({"failover": {"downAfter": "500ms", "gameDays": "Allowed"}});
    manifest("detection", size.shards, size.nodes - 1, &rest)
}

async fn start(size: Size) -> Result<Local> {
    let local = Local::up(&spec(size)).await?;
    scenario::settled(&local, size).await?;
    Ok(local)
}

/// For each fault type, the times in milliseconds from injection to the first write on a new master.
async fn replacements(size: Size, rounds: usize) -> Result<[(&'static str, Vec<f64>); 2]> {
    let local = start(size).await?;
    let (mut frozen, mut cut_off) = (Vec::new(), Vec::new());
    for round in 0..2 * rounds {
        let view = scenario::settled(&local, size).await?;
        let master = view.master(0).unwrap_or_default();
        let replicas = local.processes().await?.into_iter().filter(|process| process.node != master);
        let mut connections = Vec::new();
        for replica in replicas {
            connections.push(
                Access::default().connect(&format!("127.0.0.1:{}", replica.port), SETTLE_WITHIN).await?,
            );
        }
        let freezes = round % 2 == 0;
        if freezes {
            local.freeze(master).await?;
        } else {
            local.run(master, &["KVFAULT", "ISOLATE", "2000"]).await?;
        }
        let struck = Instant::now();
        'waiting: loop {
            for connection in &mut connections {
                // Check the role first, because a replica disconnects clients that write to it.
                let info = redis::cmd("INFO").arg("replication").query_async::<String>(connection).await;
                let leads = info.is_ok_and(|info| info.contains("role:master"));
                if leads && redis::cmd("SET").arg("written").arg(round).exec_async(connection).await.is_ok() {
                    break 'waiting;
                }
            }
            if struck.elapsed() > SETTLE_WITHIN {
                return Err(Error::Unexpected(format!("{master} was not replaced: {}", local.log())));
            }
            sleep(Duration::from_millis(2)).await;
        }
        if freezes { &mut frozen } else { &mut cut_off }.push(struck.elapsed().as_secs_f64() * 1000.0);
        local.thaw(master).await?;
        local.wait("the new master in the status", SETTLE_WITHIN, |now| now.epoch(0) > view.epoch(0)).await?;
    }
    Ok([("frozen", frozen), ("cut off", cut_off)])
}
