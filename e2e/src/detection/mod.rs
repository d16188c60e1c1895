//! Measures failure detection: how quickly an unresponsive master is replaced, and how often a healthy one is
//! replaced by mistake. Requires root.

mod healthy;

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::time::sleep;

use crate::cluster::local::Local;
use crate::cluster::{Cluster, Error, Result, manifest};
use crate::ledger::route::Access;
use crate::sandbox::Sandbox;
use crate::scenario::{self, SETTLE_WITHIN, Size};
pub use healthy::FalseFailovers;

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
    /// The value of `spec.failover.downAfter`.
    pub down_after: Duration,
    /// The percentage of all packets to drop.
    pub packet_loss: u8,
}

/// Measures all parts, and returns the figures as Markdown.
///
/// # Errors
/// If a cluster does not start or recover.
pub fn measure(trial: Trial) -> Result<String> {
    let mut parts = Vec::new();
    if trial.rounds > 0 {
        let mut table =
            "| the master is | times | another one takes writes after: median | longest |\n|---|---|---|---|"
                .to_owned();
        for (fault, times) in in_sandbox(trial, replacements)? {
            let (median, longest) = (scenario::median(&times), times.iter().copied().fold(0.0, f64::max));
            // Writing to a `String` cannot fail.
            let _ = write!(table, "\n| {fault} | {} | {median:.0} ms | {longest:.0} ms |", times.len());
        }
        parts.push(table);
    }
    if trial.minutes > 0 {
        parts.push(under_load(trial)?.summary);
    }
    if trial.moves > 0 {
        parts.push(in_sandbox(trial, healthy::with_moves)?);
    }
    Ok(parts.join("\n\n"))
}

/// Counts the failovers of a healthy cluster under CPU contention, slow scripts, long pipelines and snapshots.
///
/// # Errors
/// If the cluster does not start.
pub fn under_load(trial: Trial) -> Result<FalseFailovers> {
    in_sandbox(trial, healthy::with_slow_commands)
}

fn in_sandbox<T: Send>(
    trial: Trial,
    part: impl AsyncFnOnce(&Sandbox, Trial) -> Result<T> + Send,
) -> Result<T> {
    Sandbox::run(async |sandbox| {
        let _loss = sandbox.lose_packets(trial.packet_loss)?;
        part(sandbox, trial).await
    })
}

impl Trial {
    fn spec(&self, shards: usize) -> Value {
        let down_after = format!("{}ms", self.down_after.as_millis());
        let rest = json!({"failover": {"downAfter": down_after, "gameDays": "Allowed"}});
        manifest("detection", shards, self.size.nodes - 1, &rest)
    }
}

/// For each fault type, the times in milliseconds from injection to the first write on a new master.
async fn replacements(sandbox: &Sandbox, trial: Trial) -> Result<[(&'static str, Vec<f64>); 2]> {
    let size = Size { shards: 1, ..trial.size };
    let local = Local::up_sandboxed(&trial.spec(size.shards), sandbox)?;
    let (mut frozen, mut cut_off) = (Vec::new(), Vec::new());
    for round in 0..2 * trial.rounds {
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
