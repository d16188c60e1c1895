//! A node that is partly alive is reported, and an unusable master is replaced. These tests need root.

mod long;

use std::time::{Duration, Instant};

use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually};
use kv_e2e::sandbox::{Fault, Host, Injected, Sandbox};
use kv_e2e::sentinel::ours::Ours;
use kv_e2e::sentinel::writer::{Workload, Writer};
use kv_testkit::timeout;
use serde_json::{Value, json};

/// A converged shard in a sandbox.
struct Shard {
    cluster: Ours,
    /// The names and hosts at the start, with the master first.
    nodes: Vec<(String, Host)>,
}

impl Shard {
    async fn start(sandbox: &Sandbox, replicas: usize, mut spec: Value) -> Result<Self> {
        spec["proxy"] = json!({"replicas": 0});
        // This timeout would eventually close a stalled stream, and hide that the stall was not detected.
        spec["config"] = json!({"repl-timeout": "3600"});
        let cluster = Ours::start(sandbox, replicas, &spec).await?;
        Ok(Self { nodes: cluster.nodes().await?, cluster })
    }

    fn name(&self, index: usize) -> &str {
        &self.nodes[index].0
    }

    fn master(&self) -> &Host {
        &self.nodes[0].1
    }

    /// Starts a client, and waits for its first writes.
    async fn writer(&self, workload: Workload) -> Result<Writer> {
        let writer = Writer::start(&self.cluster.sentinels, workload);
        writer.wait_for_more(3).await?;
        Ok(writer)
    }

    /// Waits until another node than the original master has acknowledged several of the client's writes.
    async fn replaced(&self, writer: &Writer) -> Result<()> {
        eventually("a write on a new master", timeout(), async || {
            let is_replaced = writer.masters().last() != Some(&self.master().port);
            Ok(if is_replaced { Ok(()) } else { Err(self.cluster.local.log()) })
        })
        .await?;
        writer.wait_for_more(3).await
    }

    /// Waits until `Ready` is False, and a condition names the node with this index, whose state is not `Ready`.
    async fn reported(&self, index: usize) -> Result<View> {
        let name = self.name(index);
        let is_reported = |view: &View| {
            !view.ready()
                && view.nodes().any(|node| node.name == name && node.state != "Ready")
                && view.status.conditions.iter().any(|condition| condition.message.contains(name))
        };
        self.cluster.local.wait(&format!("a report about {name}"), timeout(), is_reported).await
    }

    /// Heals a fault, and waits until the cluster has converged and accepts writes.
    async fn heal(&self, fault: Injected<'_>) -> Result<()> {
        drop(fault);
        self.cluster.nodes().await?;
        self.writer(Workload::POOLED).await.map(drop)
    }

    /// Asserts that no condition reports an unhealthy master for this long.
    async fn assert_master_is_not_blamed(&self, duration: Duration) -> Result<()> {
        let began = Instant::now();
        while began.elapsed() < duration {
            let conditions = self.cluster.local.view().await?.status.conditions;
            let blame = conditions.iter().find(|condition| condition.reason == "MasterUnhealthy");
            assert!(blame.is_none(), "{blame:?}\n{}", self.cluster.local.log());
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        Ok(())
    }

    /// Asserts that the original master has kept its role throughout.
    async fn assert_no_failover(&self) -> Result<()> {
        let (view, log) = (self.cluster.local.view().await?, self.cluster.local.log());
        assert!(view.status.failovers.is_empty(), "{:?}\n{log}", view.status.failovers);
        assert_eq!(view.master(0), Some(self.name(0)), "{log}");
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operator {
    Running,
    Killed,
}

/// After `fault` hits the master, a client that opens new connections can write again.
fn master_is_replaced(fault: Fault, replicas: usize, operator: Operator) -> Result<()> {
    Sandbox::test(async |sandbox| {
        let is_permanent = matches!(fault, Fault::FailedDevice | Fault::ReadOnlyVolume);
        if is_permanent {
            sandbox.enable_volumes()?;
        }
        let mut shard = Shard::start(sandbox, replicas, json!({})).await?;
        let (pooled, reconnecting) =
            (shard.writer(Workload::POOLED).await?, shard.writer(Workload::RECONNECTING).await?);
        if operator == Operator::Killed {
            shard.cluster.local.kill_operator().await?;
        }
        let injected = sandbox.inject(shard.master(), fault)?;
        shard.replaced(&reconnecting).await?;
        shard.replaced(&pooled).await?;
        if operator == Operator::Killed {
            shard.cluster.local.start_operator()?;
        }
        if !is_permanent {
            shard.heal(injected).await?;
        }
        // The streams still work, so the replicas can catch up before the election.
        if fault == Fault::NoNewConnections {
            assert_eq!(pooled.lost().await?, 0, "{}", shard.cluster.local.log());
        }
        Ok(())
    })
}

#[test]
fn a_master_that_can_only_call_out_is_replaced() -> Result<()> {
    master_is_replaced(Fault::NoInbound, 2, Operator::Running)
}

#[test]
fn a_master_that_accepts_no_new_connections_is_replaced_without_an_operator() -> Result<()> {
    master_is_replaced(Fault::NoNewConnections, 2, Operator::Killed)
}

#[test]
fn a_master_with_a_read_only_volume_is_replaced() -> Result<()> {
    master_is_replaced(Fault::ReadOnlyVolume, 1, Operator::Running)
}

/// The replica is reported, but is not promoted, and catches up afterwards. The writer is idle during the fault
/// unless `is_busy`.
fn dead_stream_is_reported(mode: &str, is_busy: bool) -> Result<()> {
    Sandbox::test(async |sandbox| {
        // A long timeout rules out failovers that a busy host would cause.
        let spec = json!({"replication": {"acknowledge": {"mode": mode}}, "failover": {"downAfter": "5s"}});
        let shard = Shard::start(sandbox, 1, spec).await?;
        let _writer = is_busy.then_some(shard.writer(Workload::POOLED).await?);
        let fault = sandbox.inject(shard.master(), Fault::DroppedStreams)?;
        shard.reported(1).await?;
        shard.heal(fault).await?;
        shard.assert_no_failover().await
    })
}

#[test]
fn a_dead_replication_stream_is_reported() -> Result<()> {
    dead_stream_is_reported("Async", true)
}
