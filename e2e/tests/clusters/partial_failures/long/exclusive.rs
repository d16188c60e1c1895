//! Tests that saturate a core, or assert that the default timeouts cause no failover.
//!
//! `KV_E2E_STRESS_MINUTES` and `KV_E2E_STRESS_SHARDS` set the duration and size of the stress test.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use kv_e2e::cluster::Result;
use kv_e2e::detection::{self, Trial};
use kv_e2e::ledger::route::Access;
use kv_e2e::sandbox::{Fault, Host, Sandbox};
use kv_e2e::scenario::{SPIN, Size, number};
use kv_e2e::sentinel::load::Load;
use kv_e2e::sentinel::ours::Ours;
use kv_e2e::sentinel::writer::{Workload, Writer};
use kv_testkit::cgroup::Group;
use kv_testkit::crowd::raise_open_file_limit;
use kv_testkit::timeout;
use kv_testkit::tls::client_hello;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::Shard;

/// Several times as long as it takes to replace an unhealthy master.
const ENDURE: Duration = Duration::from_secs(30);

#[test]
fn a_starved_master_is_replaced() -> Result<()> {
    Sandbox::test(async |sandbox| {
        let shard = Shard::start(sandbox, 1, json!({})).await?;
        let _load = Load::start(&shard.cluster.sentinels).await?;
        let writer = shard.writer(Workload::RECONNECTING).await?;
        let _fault = sandbox.inject(shard.master(), Fault::CpuLimit(2))?;
        shard.replaced(&writer).await
    })
}

#[test]
fn a_pipeline_that_outlasts_busy_after_causes_no_failover() -> Result<()> {
    const SCRIPTS: u64 = 30;
    Sandbox::test(async |sandbox| {
        let shard = Shard::start(sandbox, 1, json!({"failover": {"busyAfter": "3s"}})).await?;
        let mut pipeline = redis::pipe();
        for _ in 0..SCRIPTS {
            pipeline.cmd("EVAL").arg(SPIN).arg(1).arg("counter").arg(700);
        }
        let mut master = Access::default().connect(&shard.master().address(), timeout()).await?;
        let replies: redis::RedisResult<Vec<u64>> = pipeline.query_async(&mut master).await;
        shard.assert_no_failover().await?;
        assert_eq!(replies?, Vec::from_iter(1..=SCRIPTS));
        Ok(())
    })
}

#[test]
fn a_burst_of_tls_handshakes_counts_as_load() -> Result<()> {
    Sandbox::test(async |sandbox| {
        let shard = tls_shard(sandbox).await?;
        let writer = shard.writer(Workload::POOLED).await?;
        endure_handshakes(&shard).await?;
        writer.wait_for_more(3).await?;
        assert_eq!(writer.lost().await?, 0);
        Ok(())
    })
}

/// The node queues only a few handshakes, and leaves the other connections in the listen backlog. The handshakes use up
/// its CPU limit.
#[test]
fn a_burst_of_tls_handshakes_at_a_full_master_counts_as_load() -> Result<()> {
    let Some(container) = Group::with_memory(48 << 20) else { return Ok(()) };
    Sandbox::test(async |sandbox| {
        let (shard, value) = (tls_shard(sandbox).await?, "x".repeat(64 << 10));
        container.take(shard.master().pid.unsigned_abs());
        for key in 0.. {
            if let Err(error) =
                shard.cluster.local.run(shard.name(0), &["SET", &key.to_string(), &value]).await
            {
                assert!(error.to_string().contains("OOM"), "{error}");
                break;
            }
        }
        let limit = |(_, host): &(_, Host)| sandbox.inject(host, Fault::CpuLimit(25));
        let _limits: Vec<_> = shard.nodes.iter().map(limit).collect::<Result<_>>()?;
        endure_handshakes(&shard).await
    })
}

async fn tls_shard(sandbox: &Sandbox) -> Result<Shard> {
    let cluster = Ours::start(sandbox, 2, &json!({"tls": {"plaintext": "Allow"}})).await?;
    Ok(Shard { nodes: cluster.nodes().await?, cluster })
}

/// Asserts that no observer, including the proxy, takes a burst for a fault. The clients only send the first message, so
/// that this host can keep the master's handshake thread busy.
async fn endure_handshakes(shard: &Shard) -> Result<()> {
    const CLIENTS: usize = 2500;
    raise_open_file_limit();
    let (mut clients, answered_late) = (JoinSet::new(), Arc::new(AtomicUsize::new(0)));
    // The first messages arrive together, as they do from an application that fills its pool.
    let mut pool = Vec::new();
    for _ in 0..CLIENTS {
        pool.push(TcpStream::connect(shard.master().address()).await?);
    }
    let hello = client_hello();
    for mut first in pool {
        let (address, hello, late) = (shard.master().address(), hello.clone(), Arc::clone(&answered_late));
        clients.spawn(async move {
            let _ = begin_handshake(&mut first, &hello).await;
            drop(first);
            loop {
                let began = Instant::now();
                let Ok(mut stream) = TcpStream::connect(&address).await else { continue };
                let is_answered = begin_handshake(&mut stream, &hello).await.is_ok();
                late.fetch_add((is_answered && began.elapsed() > Duration::from_secs(1)).into(), Relaxed);
            }
        });
    }
    shard.assert_master_is_not_blamed(ENDURE).await?;
    drop(clients);
    assert!(answered_late.load(Relaxed) > 100, "too few waits exceeded a probe's timeout: {answered_late:?}");
    // Verdicts take a few seconds to clear.
    shard.assert_master_is_not_blamed(Duration::from_secs(8)).await?;
    shard.assert_no_failover().await
}

async fn begin_handshake(stream: &mut TcpStream, hello: &[u8]) -> io::Result<u8> {
    stream.write_all(hello).await?;
    stream.read_u8().await
}

/// Asserts that the shard keeps its master and loses no write while `faults` are in effect.
async fn endure<T>(shard: &Shard, faults: T) -> Result<()> {
    let writer = Writer::start(&shard.cluster.sentinels, Workload::POOLED);
    tokio::time::sleep(ENDURE).await;
    drop(faults);
    writer.wait_for_more(3).await?;
    shard.cluster.nodes().await?;
    shard.assert_no_failover().await?;
    assert_eq!(writer.lost().await?, 0);
    Ok(())
}

/// Only the host that `observer` selects cannot reach the master.
fn one_observer_causes_no_failover(replicas: usize, observer: fn(&Shard) -> u16) -> Result<()> {
    Sandbox::test(async |sandbox| {
        let shard = Shard::start(sandbox, replicas, json!({})).await?;
        endure(&shard, sandbox.inject(shard.master(), Fault::UnreachableFrom(observer(&shard)))?).await
    })
}

#[test]
fn one_of_two_replicas_that_cannot_reach_the_master_causes_no_failover() -> Result<()> {
    one_observer_causes_no_failover(2, |shard| shard.nodes[1].1.port)
}

#[test]
fn the_only_replica_that_cannot_reach_the_master_causes_no_failover() -> Result<()> {
    one_observer_causes_no_failover(1, |shard| shard.nodes[1].1.port)
}

#[test]
fn an_operator_that_cannot_reach_the_master_causes_no_failover() -> Result<()> {
    [1, 2].into_iter().try_for_each(|replicas| one_observer_causes_no_failover(replicas, |_| Host::OPERATOR))
}

#[test]
fn a_master_that_cannot_call_out_keeps_serving() -> Result<()> {
    Sandbox::test(async |sandbox| {
        let shard = Shard::start(sandbox, 2, json!({})).await?;
        let _fault = sandbox.inject(shard.master(), Fault::NoOutbound)?;
        tokio::time::sleep(ENDURE).await;
        shard.writer(Workload::RECONNECTING).await?;
        shard.assert_no_failover().await
    })
}

#[test]
fn packet_loss_on_all_nodes_causes_no_failover() -> Result<()> {
    Sandbox::test(async |sandbox| {
        let shard = Shard::start(sandbox, 2, json!({})).await?;
        endure(&shard, sandbox.lose_packets(25)?).await
    })
}

#[test]
fn nodes_that_all_cannot_open_connections_cause_no_failover() -> Result<()> {
    Sandbox::test(async |sandbox| {
        let shard = Shard::start(sandbox, 2, json!({})).await?;
        // The nodes must have connected to each other, which convergence does not imply.
        shard.writer(Workload::RECONNECTING).await?.wait_for_more(20).await?;
        endure(&shard, sandbox.block_new_connections_between_hosts()?).await
    })
}

#[test]
fn a_saturated_master_with_the_same_cpu_limit_as_its_replicas_stays() -> Result<()> {
    Sandbox::test(async |sandbox| {
        let shard = Shard::start(sandbox, 2, json!({})).await?;
        let load = Load::start(&shard.cluster.sentinels).await?;
        let limits = shard.nodes.iter().map(|(_, host)| sandbox.inject(host, Fault::CpuLimit(10)));
        endure(&shard, (load, limits.collect::<Result<Vec<_>>>()?)).await
    })
}

#[test]
fn a_large_cluster_under_stress_has_no_failover() -> Result<()> {
    if Sandbox::is_available_or_skip() {
        let failovers = detection::under_load(Trial {
            size: Size { shards: number("KV_E2E_STRESS_SHARDS", 20)? as usize, nodes: 3 },
            minutes: number("KV_E2E_STRESS_MINUTES", 60)?,
            spinners: 2 * std::thread::available_parallelism()?.get(),
            down_after: Duration::from_secs(2),
            packet_loss: 1,
            moves: 0,
            rounds: 0,
        })?;
        println!("{}", failovers.summary);
        assert_eq!(failovers.count, 0);
    }
    Ok(())
}
