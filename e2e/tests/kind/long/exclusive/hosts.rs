//! Kubernetes nodes that are `NotReady` while their pods keep running.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::kind::faults::Fault;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::json;

const SIZE: Size = Size { shards: 1, nodes: 3 };

/// Longer than the operator waits before it moves a master.
const OBSERVED_FOR: Duration = Duration::from_secs(30);

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Stops the kubelets of these pods, and writes through new connections to the master Service until well after
/// Kubernetes has marked the pods. Returns the longest time without a successful write.
async fn longest_outage(kind: &Kind, pods: &[&str]) -> Result<Duration> {
    let mut faults = Vec::new();
    for pod in pods {
        faults.push(Fault::stopped_kubelet(&kind.worker_of(pod).await?).await?);
    }
    let (started, mut marked) = (Instant::now(), None::<Instant>);
    let (mut served, mut longest) = (Instant::now(), Duration::ZERO);
    while marked.is_none_or(|marked| marked.elapsed() < OBSERVED_FOR) {
        assert!(started.elapsed() < SETTLE_WITHIN, "the pods are still ready");
        let is_served = kind.query_master_service(&["SET", "probe", "1"]).await.is_ok();
        longest = longest.max(served.elapsed());
        served = if is_served { Instant::now() } else { served };
        let all = kind.pods().await?;
        let mut affected = all.iter().filter(|pod| pods.contains(&pod.metadata.name.as_deref().unwrap()));
        marked = marked.or((!affected.any(is_ready)).then(Instant::now));
    }
    let view = kind.view().await?;
    assert_eq!(view.condition("Degraded").unwrap().reason, "HostNotReady", "{}", view.summary());
    drop(faults);
    eventually("the hosts are Ready again", SETTLE_WITHIN, async || {
        let view = kind.view().await?;
        Ok(if view.holds("Degraded") { Err(view.summary()) } else { Ok(()) })
    })
    .await?;
    Ok(longest)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_master_service_works_while_kubelets_are_stopped() -> Result<()> {
    let mut kind = Kind::new("hosts").await?;
    kind.apply(&patient_manifest("shop", 1, 2, &json!({}))).await?;
    let first = scenario::settled(&kind, SIZE).await?;
    eventually("the Service works", SETTLE_WITHIN, async || {
        Ok(Ok(kind.query_master_service(&["PING"]).await?))
    })
    .await?;

    let outage = longest_outage(&kind, &[first.master(0).unwrap()]).await?;
    let second = scenario::settled(&kind, SIZE).await?;
    println!("the master's kubelet was stopped: at most {outage:?} between writes");
    assert!(outage < Duration::from_secs(5));
    assert_ne!(second.master(0), first.master(0));

    let outage = longest_outage(&kind, &["shop-0-0", "shop-0-1", "shop-0-2"]).await?;
    println!("all kubelets were stopped: at most {outage:?} between writes");
    assert!(outage < Duration::from_secs(5));
    assert_eq!(scenario::settled(&kind, SIZE).await?.epoch(0), second.epoch(0), "a master has moved");
    Ok(())
}
