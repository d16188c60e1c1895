//! Runs unmodified, non-cluster-aware frameworks through failovers and switchovers of a local single-shard
//! cluster.

use kv_e2e::clients::{self, Program};
use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::service::MasterService;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_testkit::short_or_long;
use nix::sys::signal::Signal;
use serde_json::json;

const SIZE: Size = Size { shards: 1, nodes: 3 };

/// Number of operations that each program completes before and after the master changes.
const ROUNDS: usize = 20;

/// Runs the programs through the proxy. Long runs also use Sentinel and the master Service.
async fn outlive_their_master(programs: &[Program]) -> Result<()> {
    let quorum = json!({"replication": {"acknowledge": {"mode": "Quorum", "copies": 2}}});
    let local = Local::up(&patient_manifest("shop", SIZE.shards, SIZE.nodes - 1, &quorum)).await?;
    settled(&local, SIZE).await?;
    let sentinels: Vec<_> = local
        .processes()
        .await?
        .iter()
        .map(|process| format!("127.0.0.1:{}", process.sentinel_port))
        .collect();
    let service = MasterService::open(&local).await?;
    let ways = [
        ("Proxy", local.proxy().await?, ""),
        ("Sentinel", sentinels.join(","), "shop"),
        ("Service", service.address.clone(), ""),
    ];
    for (way, addresses, name) in ways.into_iter().take(short_or_long(1, 3)) {
        let clients = clients::start(programs, &addresses, name).await?;
        for client in &clients {
            client.wait_for_more(1).await?;
        }
        let counts: Vec<_> = clients.iter().map(|client| client.count() - 1).collect();
        for fault in [Signal::SIGKILL, Signal::SIGTERM] {
            for client in &clients {
                client.wait_for_more(ROUNDS).await?;
            }
            let before = settled(&local, SIZE).await?;
            local.signal(before.master(0).unwrap(), fault).await?;
            local.wait("a new master", SETTLE_WITHIN, |view| view.epoch(0) > before.epoch(0)).await?;
        }
        for client in &clients {
            client.wait_for_more(ROUNDS).await?;
        }
        for (client, count) in clients.into_iter().zip(counts) {
            let (program, gap) = (client.program, client.longest_ms(count));
            let (done, refused) = client.finish().await?;
            let lost: Vec<_> = refused.iter().filter(|line| line.starts_with("lost")).collect();
            println!(
                "{program} by {way}: {} done, longest gap {gap:.0} ms, refused: {refused:#?}",
                done.len()
            );
            assert!(lost.is_empty(), "{program} by {way}: {lost:?}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_queues_and_a_cache_outlive_their_master() -> Result<()> {
    outlive_their_master(&[
        Program("python", "celery_jobs"),
        Program("node", "bullmq_jobs"),
        Program("python", "django_cache"),
    ])
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sidekiq_and_spring_session_outlive_their_master() -> Result<()> {
    outlive_their_master(&[Program("ruby", "sidekiq_jobs"), Program("java", "SpringSessions")]).await
}
