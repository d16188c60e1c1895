//! Draining Kubernetes nodes under load.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::kind::faults::Cordoned;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};

const NAME: &str = "shop";
const SIZE: Size = Size { shards: 3, nodes: 3 };

/// The Kubernetes node and UID of each cluster pod.
async fn places(kind: &Kind) -> Result<BTreeMap<String, (String, String)>> {
    let place = |pod: Pod| {
        let node = pod.spec.as_ref()?.node_name.clone()?;
        Some((pod.name_any(), (node, pod.uid()?)))
    };
    Ok(kind.pods().await?.into_iter().filter_map(place).collect())
}

/// The generation of the first shard's StatefulSet.
async fn generation(kind: &Kind) -> Result<i64> {
    let set = kind.api::<StatefulSet>().get(&format!("{NAME}-0")).await?;
    Ok(set.metadata.generation.unwrap_or_default())
}

/// The Kubernetes nodes that run masters.
async fn homes(kind: &Kind) -> Result<BTreeSet<String>> {
    let (view, places) = (kind.view().await?, places(kind).await?);
    let masters = (0..SIZE.shards).filter_map(|shard| view.master(shard));
    Ok(masters.filter_map(|master| Some(places.get(master)?.0.clone())).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_is_drained_without_a_refused_write() -> Result<()> {
    let mut kind = Kind::new("drain").await?;
    kind.apply(&with(&json!({}))).await?;
    scenario::settled(&kind, SIZE).await?;
    let mut ledger = kind.patient_ledger().await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let since_us = ledger.now_us().await?;
    let before = places(&kind).await?;
    let machine = homes(&kind).await?.pop_first().expect("a machine with a master");

    let cordoned = Cordoned::begin(&machine).await?;
    eventually("no master runs there any more", SETTLE_WITHIN, async || {
        let homes = homes(&kind).await?;
        Ok(if homes.contains(&machine) { Err(format!("{homes:?}")) } else { Ok(()) })
    })
    .await?;
    assert_eq!(places(&kind).await?, before, "the masters went before a pod was evicted");
    cordoned.drain(NAME).await?;
    let left = places(&kind).await?;
    assert!(left.values().all(|(node, _)| *node != machine), "{left:?}");
    ledger.acknowledged(SETTLE_WITHIN).await?;
    // The evicted pods have local volumes, so they return only once the Kubernetes node is uncordoned.
    cordoned.end().await?;
    scenario::settled(&kind, SIZE).await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    for shard in 0..SIZE.shards {
        println!("shard {shard}: writes held for {:.0} ms", ledger.longest_ms(shard, since_us).await?);
    }
    let report = ledger.finish(Duration::from_secs(60)).await?;
    println!("{machine} was drained; {report}");
    assert!(report.tally().only_redirected(), "{report}");
    assert!(report.verdict.clean(), "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_copy_in_memory_survives_a_drain_and_an_update() -> Result<()> {
    let mut kind = Kind::new("single").await?;
    kind.apply(&patient_manifest(NAME, 1, 0, &json!({"storage": {}}))).await?;
    let size = Size { shards: 1, nodes: 1 };
    scenario::settled(&kind, size).await?;
    let mut ledger = kind.patient_ledger().await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let machine = places(&kind).await?.into_values().next().expect("a pod").0;

    let cordoned = Cordoned::begin(&machine).await?;
    cordoned.drain(NAME).await?;
    scenario::settled(&kind, size).await?;
    let left = places(&kind).await?;
    assert!(left.len() == 1 && left.values().all(|(node, _)| *node != machine), "{left:?}");
    cordoned.end().await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;

    let before = generation(&kind).await?;
    let update = json!({"storage": {}, "resources": {"requests": {"memory": "40Mi"}}});
    kind.apply(&patient_manifest(NAME, 1, 0, &update)).await?;
    eventually("the pod is another one", SETTLE_WITHIN, async || {
        let now = places(&kind).await?;
        let renewed = now.len() == 1 && now.values().all(|place| !left.values().any(|old| old == place));
        Ok(if renewed { Ok(()) } else { Err(format!("{now:?}")) })
    })
    .await?;
    scenario::settled(&kind, size).await?;
    let writes = generation(&kind).await? - before;
    assert!(writes <= 4, "the second node came and went: {writes} changes of the StatefulSet");
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let report = ledger.finish(Duration::from_secs(60)).await?;
    println!("{machine} was drained, and the pod renewed; {report}");
    assert!(report.verdict.clean(), "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_in_memory_survive_a_drain_during_an_update() -> Result<()> {
    let mut kind = Kind::new("both").await?;
    kind.apply(&patient_manifest(NAME, 1, 1, &json!({"storage": {}}))).await?;
    let view = scenario::settled(&kind, Size { shards: 1, nodes: 2 }).await?;
    let stock = kind.stock(true).await?;
    let before = places(&kind).await?;
    let machine = &before[view.master(0).expect("a master")].0;

    // The update restarts the replica while the drain tries to evict the master.
    let update = json!({"storage": {}, "resources": {"requests": {"memory": "40Mi"}}});
    kind.apply(&patient_manifest(NAME, 1, 1, &update)).await?;
    let cordoned = Cordoned::begin(machine).await?;
    cordoned.drain(NAME).await?;
    eventually("every pod is another one", SETTLE_WITHIN, async || {
        let (now, view) = (places(&kind).await?, kind.view().await?);
        let renewed = now.len() == 2 && now.iter().all(|(name, place)| before.get(name) != Some(place));
        Ok(if renewed && view.settled(1, 2) && view.holds("UpToDate") { Ok(()) } else { Err(view.summary()) })
    })
    .await?;
    cordoned.end().await?;
    let digest = async || Ok(Ok(kind.stock(false).await?));
    assert_eq!(eventually("the Service leads to a new pod", SETTLE_WITHIN, digest).await?, stock);
    Ok(())
}

fn with(failover: &Value) -> Value {
    patient_manifest(NAME, SIZE.shards, SIZE.nodes - 1, &json!({"failover": failover}))
}
