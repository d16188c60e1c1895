//! The remaining partial failures, and the conditions that must cause no failover.

mod dns;
mod exclusive;
mod mixed_releases;
mod proxies;

use std::time::Duration;

use kv_e2e::cluster::{Result, eventually};
use kv_e2e::sandbox::{Fault, Sandbox};
use kv_e2e::sentinel::writer::Workload;
use kv_testkit::timeout;
use serde_json::json;

use super::{Operator, Shard, dead_stream_is_reported, master_is_replaced};

#[test]
fn a_master_that_can_only_call_out_is_replaced_without_an_operator() -> Result<()> {
    master_is_replaced(Fault::NoInbound, 2, Operator::Killed)
}

#[test]
fn a_master_that_accepts_no_new_connections_is_replaced() -> Result<()> {
    master_is_replaced(Fault::NoNewConnections, 2, Operator::Running)
}

#[test]
fn a_master_that_accepts_no_new_connections_is_replaced_by_its_only_replica() -> Result<()> {
    master_is_replaced(Fault::NoNewConnections, 1, Operator::Running)
}

#[test]
fn a_master_whose_disk_fails_is_replaced() -> Result<()> {
    master_is_replaced(Fault::FailedDevice, 1, Operator::Running)
}

#[test]
fn a_master_whose_large_packets_are_dropped_is_replaced() -> Result<()> {
    master_is_replaced(Fault::LargePacketsDropped, 2, Operator::Running)
}

#[test]
fn a_master_without_file_descriptors_is_replaced() -> Result<()> {
    master_is_replaced(Fault::NoFileDescriptors, 2, Operator::Running)
}

#[test]
fn a_master_with_heavy_packet_loss_is_replaced() -> Result<()> {
    master_is_replaced(Fault::PacketLoss(25), 2, Operator::Running)
}

#[test]
fn a_dead_replication_stream_of_an_idle_shard_is_reported() -> Result<()> {
    dead_stream_is_reported("SemiSync", false)
}

#[test]
fn semisync_degrades_for_clients_that_give_up_before_its_timeout() -> Result<()> {
    Sandbox::test(async |sandbox| {
        let replication = json!({"acknowledge": {"mode": "SemiSync", "timeout": "2s"}});
        let shard =
            Shard::start(sandbox, 1, json!({"replication": replication, "failover": {"downAfter": "5s"}}))
                .await?;
        let _fault = sandbox.inject(shard.master(), Fault::DroppedStreams)?;
        shard.writer(Workload::POOLED).await?;
        shard.assert_no_failover().await
    })
}

/// The number of keys of the node with this index.
async fn keys(shard: &Shard, index: usize) -> Result<usize> {
    let reply = shard.cluster.local.run(shard.name(index), &["DBSIZE"]).await?;
    Ok(redis::from_redis_value(reply).expect("a number"))
}

/// Parses a duration of the status, such as `1m5s` or `800ms`.
fn duration(text: &str) -> Duration {
    let duration: k8s_openapi::jiff::SignedDuration = text.parse().expect("a duration");
    duration.unsigned_abs()
}

#[test]
fn the_lag_of_a_slow_replica_is_the_age_of_its_data() -> Result<()> {
    const BEHIND: Duration = Duration::from_secs(16);
    Sandbox::test(async |sandbox| {
        let shard = Shard::start(sandbox, 1, json!({"failover": {"downAfter": "5s"}})).await?;
        let writer = shard.writer(Workload::POOLED).await?;
        let fault = sandbox.inject(shard.master(), Fault::SlowStreams(10))?;
        eventually("a replica that is far behind", timeout(), async || {
            let first_missing = writer.time_of(keys(&shard, 1).await?);
            let age = first_missing.map(|at| at.elapsed()).unwrap_or_default();
            Ok(if age >= BEHIND { Ok(()) } else { Err(format!("{age:?}")) })
        })
        .await?;
        let view = shard.reported(1).await?;
        let lag = view.nodes().find_map(|node| node.lag.as_deref()).map(duration);
        assert!(lag >= Some(BEHIND / 2), "the lag is {lag:?}: {}", view.summary());
        shard.heal(fault).await?;
        shard.assert_no_failover().await
    })
}

#[test]
fn a_chain_replicates_around_its_unresponsive_middle() -> Result<()> {
    Sandbox::test(async |sandbox| {
        let shard = Shard::start(sandbox, 2, json!({"replication": {"topology": {"type": "Chain"}}})).await?;
        let writer = shard.writer(Workload::POOLED).await?;
        // The middle node still answers heartbeats and probes, and only its stream is silent.
        let _fault = sandbox.inject(&shard.nodes[1].1, Fault::DroppedStreams)?;
        writer.wait_for_more(10).await?;
        let written = writer.acknowledged();
        eventually("the end of the chain has the new writes", timeout(), async || {
            let keys = keys(&shard, 2).await?;
            Ok(if keys >= written { Ok(()) } else { Err(format!("{keys} of {written} keys")) })
        })
        .await?;
        shard.assert_no_failover().await
    })
}

#[test]
fn stopping_a_master_with_a_slow_stream_loses_nothing() -> Result<()> {
    Sandbox::test(async |sandbox| {
        let shard = Shard::start(sandbox, 1, json!({})).await?;
        let writer = shard.writer(Workload::POOLED).await?;
        let _fault = sandbox.inject(shard.master(), Fault::SlowStreams(100))?;
        // The following writes reach the replica three seconds late.
        shard.cluster.local.run(shard.name(0), &["SET", "large", &"x".repeat(300_000)]).await?;
        writer.wait_for_more(3).await?;
        shard.cluster.local.terminate(shard.name(0)).await?;
        shard.replaced(&writer).await?;
        assert_eq!(writer.lost().await?, 0, "{}", shard.cluster.local.log());
        Ok(())
    })
}
