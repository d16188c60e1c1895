//! Like `long::advice`, for the problems that need changes to Kubernetes nodes or to the operator.

use std::path::Path;

use k8s_openapi::api::core::v1::Event;
use kube::api::ListParams;
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::kind::faults::Cordoned;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually};
use kv_e2e::scenario::SETTLE_WITHIN;
use serde_json::json;

use super::zones::{self, ZONE, Zones};
use crate::long::advice::healed;
use crate::long::chart::CHART;
use crate::long::chart::release::Release;
use crate::long::quotas::{degraded, manifest};
use crate::long::volumes::obey;

/// Waits until the shard has settled, and returns the replica and its host.
async fn replica(kind: &Kind) -> Result<(&'static str, String)> {
    let view = kind.wait("a master and a replica", SETTLE_WITHIN, |view| view.settled(1, 2)).await?;
    let replica = if view.master(0) == Some("shop-0-0") { "shop-0-1" } else { "shop-0-0" };
    Ok((replica, kind.worker_of(replica).await?))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_advised_rebuild_spreads_a_shard_over_zones() -> Result<()> {
    let mut kind = Kind::new("advice").await?;
    let _zones = Zones::assign(&zones::workers(&kind).await?, &["a", "a", "b"]).await?;
    kind.apply(&manifest(1, &json!({"scheduling": {"nodeSelector": {ZONE: "a"}}}))).await?;
    healed(&kind).await?;
    kind.apply(&manifest(1, &json!({}))).await?;
    healed(&kind).await?;
    let has_command = |view: &View| {
        view.condition("Spread").is_some_and(|one| one.reason == "SharedZone" && one.message.contains('`'))
    };
    let view = kind.wait("a command", SETTLE_WITHIN, has_command).await?;
    obey(&view.condition("Spread").unwrap().message).await?;
    kind.wait("two zones", SETTLE_WITHIN, |view| view.settled(1, 2) && view.holds("Spread")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_postponed_rebuild_starts_when_an_eligible_host_is_added() -> Result<()> {
    let mut kind = Kind::new("advice").await?;
    let workers = zones::workers(&kind).await?;
    let _zones = Zones::assign(&workers, &["a", "a", "b"]).await?;
    let fields = json!({
        "scheduling": {"nodeSelector": {ZONE: "a"}},
        "storage": {"volume": {"size": "1Gi", "onHostLoss": "Rebuild", "rebuildAfter": "10s"}},
    });
    kind.apply(&manifest(1, &fields)).await?;
    let (replica, host) = replica(&kind).await?;
    let cordoned = Cordoned::begin(&host).await?;
    cordoned.drain("shop").await?;
    let postponed = ListParams::default().fields("reason=RebuildPostponed");
    eventually("the advice to add a host", SETTLE_WITHIN, async || {
        let events = json!(kind.api::<Event>().list(&postponed).await?.items).to_string();
        Ok(if events.contains("add one") { Ok(()) } else { Err(events) })
    })
    .await?;

    let _added = Zones::assign(&workers[2..], &["a"]).await?;
    healed(&kind).await?;
    assert_eq!(kind.worker_of(replica).await?, workers[2]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebuild_is_advised_for_a_drained_host_although_another_host_is_full() -> Result<()> {
    let mut kind = Kind::new("advice").await?;
    // Every worker reports the CPUs of the machine, so one node fits on each.
    let cpu = format!("{}m", std::thread::available_parallelism()?.get() * 510);
    let resources = json!({"requests": {"cpu": cpu}, "limits": {"memory": "64Mi"}});
    kind.apply(&manifest(1, &json!({"resources": resources}))).await?;
    let cordoned = Cordoned::begin(&replica(&kind).await?.1).await?;
    cordoned.drain("shop").await?;
    let message = degraded(&kind, "Unschedulable", "kubectl kv rebuild").await?;
    assert!(message.contains("Insufficient cpu"), "{message}");
    obey(&message).await?;
    healed(&kind).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_named_chart_value_lets_the_operator_see_zones_and_lost_hosts() -> Result<()> {
    let (mut rebuilt, mut zonal) = (Kind::new("advice").await?, Kind::new("advice").await?);
    let _release = Release::new()?;
    let watch_nodes = |is_allowed: bool| {
        Release::upgrade(
            Path::new(CHART),
            &format!("--set=watchNodes={is_allowed}"),
            env!("CARGO_PKG_VERSION"),
        )
    };
    watch_nodes(false)?;
    let volume = json!({"size": "1Gi", "onHostLoss": "Rebuild"});
    rebuilt.apply(&manifest(1, &json!({"storage": {"volume": volume}}))).await?;
    zonal.apply(&manifest(1, &json!({"failover": {"preferred": {"zone": "a"}}}))).await?;
    degraded(&rebuilt, "HostLossNotDetected", "chart value watchNodes").await?;
    degraded(&zonal, "ZonesUnknown", "chart value watchNodes").await?;
    watch_nodes(true)?;
    healed(&rebuilt).await?;
    healed(&zonal).await
}
