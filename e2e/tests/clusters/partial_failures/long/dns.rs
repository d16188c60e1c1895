//! Nodes have DNS names, as on Kubernetes, and DNS fails or returns stale records.

use std::time::{Duration, Instant};

use kv_e2e::cluster::{Cluster, Result, eventually};
use kv_e2e::sandbox::{Fault, Sandbox};
use kv_e2e::sentinel::writer::Workload;
use kv_testkit::timeout;
use serde_json::json;

use super::Shard;

/// The resolver's timeout. A lookup makes two attempts, so a step that waits for one takes twice as long.
const DNS_TIMEOUT: Duration = Duration::from_secs(30);

async fn start(sandbox: &Sandbox, down_after: &str) -> Result<Shard> {
    sandbox.enable_dns(DNS_TIMEOUT.as_secs() as u8).await?;
    let acknowledge = json!({"mode": "Quorum", "copies": 2});
    let spec = json!({"replication": {"acknowledge": acknowledge}, "failover": {"downAfter": down_after}});
    Shard::start(sandbox, 2, spec).await
}

/// Asserts that the nodes have used DNS, and that they have not waited for it since `began`.
async fn assert_no_wait(sandbox: &Sandbox, shard: &Shard, began: Instant) -> Result<()> {
    let took = began.elapsed();
    assert!(took < 2 * DNS_TIMEOUT, "took {took:?}: {}", shard.cluster.local.log());
    eventually("a DNS query", timeout(), async || {
        Ok(if sandbox.has_disturbed_dns_query()? { Ok(()) } else { Err("there was none".to_owned()) })
    })
    .await
}

#[test]
fn replicas_that_restart_during_a_dns_outage_cause_no_failover() -> Result<()> {
    Sandbox::test(async |sandbox| {
        let shard = start(sandbox, "5s").await?;
        let writer = shard.writer(Workload::POOLED).await?;
        let (_outage, began) = (sandbox.drop_dns_queries()?, Instant::now());
        for (name, old) in &shard.nodes[1..] {
            shard.cluster.local.kill(name).await?;
            eventually("a restarted replica", timeout(), async || {
                let is_new = shard.cluster.local.process(name).await?.pid != old.pid;
                Ok(if is_new { Ok(()) } else { Err("the PID is unchanged".to_owned()) })
            })
            .await?;
            shard.cluster.nodes().await?;
        }
        // The master's lease must outlast the grants from before the restarts.
        writer.wait_for_more(300).await?;
        assert_no_wait(sandbox, &shard, began).await?;
        shard.assert_no_failover().await
    })
}

/// Without an operator, the nodes replace a master that crashes, or else has `fault`, and lose no write.
fn nodes_replace_master(is_dns_stale: bool, fault: Option<Fault>) -> Result<()> {
    Sandbox::test(async |sandbox| {
        let mut shard = start(sandbox, "2s").await?;
        let writer = shard.writer(Workload::RECONNECTING).await?;
        shard.cluster.local.kill_operator().await?;
        let _dns = if is_dns_stale {
            sandbox.make_dns_record_stale(shard.master(), &shard.nodes[1].1)?
        } else {
            sandbox.drop_dns_queries()?
        };
        let began = Instant::now();
        let injected = fault.map(|fault| sandbox.inject(shard.master(), fault)).transpose()?;
        if injected.is_none() {
            shard.cluster.local.kill(shard.name(0)).await?;
        }
        shard.replaced(&writer).await?;
        assert_no_wait(sandbox, &shard, began).await?;
        shard.cluster.local.start_operator()?;
        shard.heal(injected.unwrap_or_default()).await?;
        assert_eq!(writer.lost().await?, 0, "{}", shard.cluster.local.log());
        Ok(())
    })
}

#[test]
fn a_master_that_crashes_during_a_dns_outage_is_replaced() -> Result<()> {
    nodes_replace_master(false, None)
}

#[test]
fn a_master_that_accepts_no_new_connections_during_a_dns_outage_is_replaced() -> Result<()> {
    nodes_replace_master(false, Some(Fault::NoNewConnections))
}

#[test]
fn a_crashed_master_whose_name_resolves_to_a_replica_is_replaced() -> Result<()> {
    nodes_replace_master(true, None)
}

#[test]
fn a_master_that_accepts_no_new_connections_and_whose_name_resolves_to_a_replica_is_replaced() -> Result<()> {
    nodes_replace_master(true, Some(Fault::NoNewConnections))
}
