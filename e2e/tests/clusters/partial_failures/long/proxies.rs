//! Faults that only the proxy notices. A local cluster has one proxy, which is too few for a failover.

use std::time::{Duration, Instant};

use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result};
use kv_e2e::sandbox::{Fault, Sandbox};
use kv_e2e::sentinel::ours::Ours;
use kv_testkit::timeout;
use serde_json::json;

use super::Shard;

async fn start(sandbox: &Sandbox) -> Result<Shard> {
    let cluster = Ours::start(sandbox, 2, &json!({})).await?;
    Ok(Shard { nodes: cluster.nodes().await?, cluster })
}

fn is_reported(view: &View, reason: &str, node: &str) -> bool {
    let evidence = format!("{node} does not answer a 4 kB request on new connections (seen by ");
    view.condition("Ready").is_some_and(|ready| ready.reason == reason && ready.message.contains(&evidence))
}

#[test]
fn a_master_that_the_proxy_cannot_use_is_reported() -> Result<()> {
    Sandbox::test(async |sandbox| {
        let shard = start(sandbox).await?;
        let local = &shard.cluster.local;
        let fault = sandbox.inject(shard.master(), Fault::LargePacketsFromProxyDropped)?;
        local.wait("a report", timeout(), |view| is_reported(view, "MasterUnhealthy", shard.name(0))).await?;
        shard.assert_no_failover().await?;
        local.switchover(0, Some(shard.name(1))).await?;
        local
            .wait("a report", timeout(), |view| is_reported(view, "ReplicaUnhealthy", shard.name(0)))
            .await?;
        shard.heal(fault).await
    })
}

#[test]
fn the_proxy_abandons_a_request_that_hangs_at_a_former_master() -> Result<()> {
    Sandbox::test(async |sandbox| {
        let shard = start(sandbox).await?;
        let local = &shard.cluster.local;
        let client = redis::Client::open(format!("redis://{}", local.proxy().await?))?;
        let mut connection = client.get_connection()?;
        let mut set = move || redis::cmd("SET").arg("key").arg("x".repeat(4096)).exec(&mut connection);
        set()?;
        let _fault = sandbox.inject(shard.master(), Fault::LargePacketsFromProxyDropped)?;
        let writes = tokio::task::spawn_blocking(move || [set(), set()]);
        local.switchover(0, Some(shard.name(1))).await?;
        let switched = Instant::now();
        let [hung, next] = writes.await.expect("the client has not panicked");
        assert_eq!(hung.unwrap_err().code(), Some("UNCERTAIN"));
        // A request to a current master would wait for 20 s.
        assert!(switched.elapsed() < Duration::from_secs(10), "{:?}", switched.elapsed());
        Ok(next?)
    })
}

#[test]
fn the_proxy_does_not_blame_a_master_for_client_pause() -> Result<()> {
    Sandbox::test(async |sandbox| {
        let shard = start(sandbox).await?;
        let local = &shard.cluster.local;
        local.run(shard.name(0), &["CLIENT", "PAUSE", "10000", "ALL"]).await?;
        shard.assert_master_is_not_blamed(Duration::from_secs(13)).await
    })
}
