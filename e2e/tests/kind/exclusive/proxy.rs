//! Non-cluster-aware clients use the proxy sample on Kubernetes.

use std::collections::BTreeSet;

use kube::ResourceExt;
use kv_e2e::cluster::kind::faults::Cordoned;
use kv_e2e::cluster::kind::{Kind, owned};
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually};
use kv_e2e::scenario::{SETTLE_WITHIN, Size};
use serde_json::{Value, json};

use crate::plain::Clients;

const SIZE: Size = Size { shards: 2, nodes: 3 };

/// Waits for the cluster to converge, and returns the names of the two proxies.
async fn proxies(kind: &Kind) -> Result<BTreeSet<String>> {
    let is_settled = |view: &View| view.settled(SIZE.shards, SIZE.nodes) && view.proxy(2).is_some();
    let view = kind.wait("nodes and proxies as specified", SETTLE_WITHIN, is_settled).await?;
    Ok(view.status.proxy.unwrap().instances.into_iter().map(|proxy| proxy.name).collect())
}

async fn node_pods(kind: &Kind) -> Result<BTreeSet<Option<String>>> {
    Ok(kind.pods().await?.iter().map(ResourceExt::uid).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_during_a_drain_and_an_update_of_the_proxies() -> Result<()> {
    let mut sample: Value = serde_saphyr::from_str(include_str!("../../../../samples/proxy.yaml")).unwrap();
    sample["spec"]["failover"] = json!({"downAfter": "15s"}); // no master becomes unresponsive here
    let mut kind = Kind::new("proxy").await?;
    kind.apply(&sample).await?;
    let first = proxies(&kind).await?;
    let mut clients = Clients::start(&kind, "shop-proxy").await?;
    clients.go_on("no fault").await?;

    let cordoned = Cordoned::begin(&kind.worker_of(first.first().unwrap()).await?).await?;
    cordoned.drain("shop").await?;
    cordoned.end().await?;
    let second = proxies(&kind).await?;
    assert_ne!(first, second, "a proxy was evicted");
    clients.go_on("a drain").await?;

    let nodes = node_pods(&kind).await?;
    sample["spec"]["proxy"]["reads"]["maxStaleness"] = json!("2s");
    kind.apply(&sample).await?;
    assert!(proxies(&kind).await?.is_disjoint(&second), "all proxies were replaced");
    clients.go_on("an update of the proxies").await?;
    clients.finish_without_errors().await?;

    sample["spec"].as_object_mut().unwrap().remove("proxy");
    kind.apply(&sample).await?;
    eventually("the objects of the proxies are gone, apart from their Secret", SETTLE_WITHIN, async || {
        let mut left = &owned::objects(&kind).await? - &owned::expected("shop", SIZE);
        left.retain(|object| !object.starts_with("Pod/") && object != "Secret/shop-proxy");
        Ok(if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) })
    })
    .await?;
    assert_eq!(node_pods(&kind).await?, nodes, "no node was restarted");
    Ok(())
}
