//! Stopping an `Async` master loses no acknowledged write, whatever the state of its replicas.

use std::time::Duration;

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Ledger, Result, eventually, manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};

/// What happens to the master's direct replicas. In a chain, the last replica stays healthy but gets no data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Replicas {
    Healthy,
    /// They run only for an instant between two polls of the test.
    Slow,
    Frozen,
    /// They can reach neither the other nodes nor the operator.
    Partitioned,
}

fn spec(replicas: usize, topology: &str, on_quorum_loss: &str) -> Value {
    // The lease is long enough for the master to accept writes while its replicas fail.
    let failover = json!({"downAfter": "4s", "gameDays": "Allowed", "onQuorumLoss": on_quorum_loss});
    manifest(
        "shop",
        1,
        replicas,
        &json!({"failover": failover, "replication": {"topology": {"type": topology}}}),
    )
}

fn awaits_master(view: &View) -> bool {
    view.condition("Ready").is_some_and(|ready| ready.message.contains("whose volume has writes"))
}

/// A master that was stopped, and the replicas that were impaired meanwhile.
struct Stop {
    master: String,
    replicas: Vec<String>,
    fault: Replicas,
    /// Whether no replica took over in time. The master's next process is then frozen, like a pod that is slow
    /// to return.
    is_pending: bool,
}

impl Stop {
    /// Impairs the replicas, and stops the master under writes.
    async fn run(local: &Local, ledger: &mut Ledger, fault: Replicas) -> Result<Self> {
        let view = local.view().await?;
        let master = view.master(0).expect("a master").to_owned();
        let direct =
            view.parents().into_iter().filter(|(_, parent)| *parent == master && fault != Replicas::Healthy);
        let replicas: Vec<_> = direct.map(|(replica, _)| replica.to_owned()).collect();
        let old = local.process(&master).await?.pid;
        for replica in &replicas {
            match fault {
                Replicas::Partitioned => drop(local.run(replica, &["KVFAULT", "ISOLATE", "60000"]).await?),
                _ => local.freeze(replica).await?,
            }
        }
        ledger.acknowledged(SETTLE_WITHIN).await?;
        local.terminate(&master).await?;
        eventually("the master has restarted", SETTLE_WITHIN, async || {
            for replica in replicas.iter().filter(|_| fault == Replicas::Slow) {
                local.thaw(replica).await?;
                local.freeze(replica).await?;
            }
            Ok(if local.process(&master).await?.pid == old { Err("it is running".into()) } else { Ok(()) })
        })
        .await?;
        let is_pending = local.view().await?.master(0) == Some(&master);
        if is_pending {
            local.freeze(&master).await?;
        }
        Ok(Self { master, replicas, fault, is_pending })
    }

    async fn heal_replicas(&self, local: &Local) -> Result<()> {
        for replica in &self.replicas {
            match self.fault {
                Replicas::Partitioned => drop(local.run(replica, &["KVFAULT", "ISOLATE", "1"]).await?),
                _ => local.thaw(replica).await?,
            }
        }
        Ok(())
    }
}

async fn loses_nothing(replicas: usize, topology: &str, faults: &[Replicas]) -> Result<()> {
    let size = Size { shards: 1, nodes: replicas + 1 };
    let local = Local::up(&spec(replicas, topology, "Abort")).await?;
    scenario::settled(&local, size).await?;
    let mut ledger = local.ledger().await?;
    for &fault in faults {
        ledger.acknowledged(SETTLE_WITHIN).await?;
        let stop = Stop::run(&local, &mut ledger, fault).await?;
        stop.heal_replicas(&local).await?;
        if stop.is_pending {
            let master = stop.master;
            let is_decided = |view: &View| awaits_master(view) || view.master(0) != Some(&master);
            local.wait("a new master, or a wait for the old one", SETTLE_WITHIN, is_decided).await?;
            local.thaw(&master).await?;
        }
        ledger.acknowledged(SETTLE_WITHIN).await?;
        scenario::settled(&local, size).await?;
    }
    let report = ledger.finish(Duration::from_secs(60)).await?;
    assert!(report.verdict.clean(), "{report}\n{}", local.log());
    let is_clean = |view: &View| !view.metadata.annotations.contains_key("kvcluster.io/stopped-masters");
    local.wait("the stop record is removed", SETTLE_WITHIN, is_clean).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_star_waits_for_the_master_that_its_replicas_could_not_reach() -> Result<()> {
    loses_nothing(2, "Star", &[Replicas::Partitioned]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_end_of_a_chain_takes_over_if_its_middle_fails() -> Result<()> {
    loses_nothing(2, "Chain", &[Replicas::Partitioned, Replicas::Frozen]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_operator_waits_too_until_the_user_accepts_the_loss() -> Result<()> {
    let mut local = Local::up(&spec(1, "Star", "Abort")).await?;
    scenario::settled(&local, Size { shards: 1, nodes: 2 }).await?;
    let mut ledger = local.ledger().await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let stop = Stop::run(&local, &mut ledger, Replicas::Partitioned).await?;
    local.kill_operator().await?;
    // The kernel resumes a stopped process when its parent exits.
    local.freeze(&stop.master).await?;
    local.start_operator()?;
    stop.heal_replicas(&local).await?;
    local.wait("a wait for the master", SETTLE_WITHIN, awaits_master).await?;

    local.apply(&spec(1, "Star", "ForceWithPossibleDataLoss")).await?;
    local.wait("a forced failover", SETTLE_WITHIN, |view| view.master(0) != Some(&stop.master)).await?;
    local.thaw(&stop.master).await?;
    eventually("the failover record has the loss", SETTLE_WITHIN, async || {
        let receipt = local.json("status").await?["cluster"]["status"]["failovers"][0].clone();
        let is_reported = receipt["reason"] == "ForcedWithPossibleDataLoss"
            && receipt["discardedBytes"].as_u64().is_some_and(|bytes| bytes > 0);
        Ok(if is_reported { Ok(()) } else { Err(receipt.to_string()) })
    })
    .await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn two_hundred_stops_lose_nothing_at_scale() -> Result<()> {
        let faults = [Replicas::Healthy, Replicas::Slow, Replicas::Frozen, Replicas::Partitioned].repeat(10);
        let shapes = [(1, "Star"), (2, "Star"), (3, "Star"), (2, "Chain"), (3, "Chain")];
        let runs = shapes.map(|(replicas, topology)| loses_nothing(replicas, topology, &faults));
        futures::future::try_join_all(runs).await.map(drop)
    }
}
