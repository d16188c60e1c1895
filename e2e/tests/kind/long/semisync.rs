//! A KvCluster on Kubernetes in SemiSync mode degrades when its replicas lag, later recovers, and reports both changes.

use std::time::Duration;

use k8s_openapi::api::core::v1::Event;
use kube::api::ListParams;
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually, info_number, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::json;

const NAME: &str = "shop";
const SIZE: Size = Size { shards: 1, nodes: 2 };

/// Waits for an event with this reason.
async fn told(kind: &Kind, reason: &str) -> Result<()> {
    eventually(&format!("an event {reason}"), SETTLE_WITHIN, async || {
        let events = kind.api::<Event>().list(&ListParams::default()).await?.items;
        let reasons: Vec<_> = events.into_iter().filter_map(|event| event.reason).collect();
        Ok(if reasons.iter().any(|one| one == reason) { Ok(()) } else { Err(format!("{reasons:?}")) })
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_degrades_and_recovers_and_says_so_and_refuses_no_write() -> Result<()> {
    let mut kind = Kind::new("semisync").await?;
    let acknowledge = json!({"mode": "SemiSync", "replicas": 1, "timeout": "500ms"});
    let spec = json!({"replication": {"acknowledge": acknowledge}});
    kind.apply(&patient_manifest(NAME, SIZE.shards, SIZE.nodes - 1, &spec)).await?;
    let view = scenario::settled(&kind, SIZE).await?;
    assert!(view.holds("Durable"), "{}", view.summary());
    let mut ledger = kind.patient_ledger().await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;

    let master = view.master(0).expect("a master").to_owned();
    let replica = view.nodes().find(|node| node.name != master).expect("a replica").name.clone();
    let since_us = ledger.now_us().await?;
    kind.freeze(&replica).await?;
    let degraded = |view: &View| {
        view.condition("Durable")
            .is_some_and(|it| (it.status.as_str(), it.reason.as_str()) == ("False", "NotDurable"))
    };
    kind.wait("the condition Durable is False", SETTLE_WITHIN, degraded).await?;
    told(&kind, "NotDurable").await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let held_ms = ledger.longest_ms(0, since_us).await?;
    let info = kind.info(&master).await?;
    assert_eq!(info_number(&info, "kv_degraded"), Some(1), "{info}");

    kind.thaw(&replica).await?;
    kind.wait("it is durable again", SETTLE_WITHIN, |view| {
        view.holds("Durable") && view.settled(SIZE.shards, SIZE.nodes)
    })
    .await?;
    told(&kind, "Durable").await?;
    let info = kind.info(&master).await?;
    assert_eq!(info_number(&info, "kv_degraded"), Some(0), "{info}");
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let report = ledger.finish(Duration::from_secs(60)).await?;
    println!("SemiSync: writes held for {held_ms:.0} ms until it degraded; {report}");
    assert_eq!((report.tally().refused, report.tally().unknown), (0, 0), "{report}");
    assert!(report.verdict.clean(), "{report}");
    Ok(())
}
