//! Spec changes, invalid specs and deletion of a KvCluster on Kubernetes.

use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Secret};
use kube::ResourceExt;
use kube::api::PostParams;
use kv_e2e::cluster::kind::{Kind, owned};
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};

const NAME: &str = "shop";
const SHARDS: usize = 2;

fn with(replicas: usize, topology: &Value) -> Value {
    patient_manifest(NAME, SHARDS, replicas, &json!({"replication": {"topology": topology}}))
}

fn size(replicas: usize) -> Size {
    Size { shards: SHARDS, nodes: replicas + 1 }
}

fn star() -> Value {
    json!({"type": "Star"})
}

/// Asserts that the API server rejects an invalid spec or a condition reports it, with all of `words` in the
/// message.
async fn refused_or_shown(kind: &mut Kind, manifest: &Value, words: &[&str]) -> Result<()> {
    let named = |text: &str| words.iter().all(|word| text.contains(word));
    if let Err(refusal) = kind.apply(manifest).await {
        let refusal = refusal.to_string();
        assert!(named(&refusal), "the refusal does not name {words:?}: {refusal}");
        return Ok(());
    }
    let what = format!("a condition that names {words:?}");
    let shown =
        |view: &kv_e2e::cluster::view::View| view.status.conditions.iter().any(|one| named(&one.message));
    kind.wait(&what, Duration::from_secs(30), shown).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_specs_touch_nothing_and_deletion_takes_only_what_is_owned() -> Result<()> {
    let mut kind = Kind::new("bad").await?;
    let config: ConfigMap = serde_json::from_value(json!({"metadata": {"name": "mine"}})).unwrap();
    let secret: Secret = serde_json::from_value(json!({"metadata": {"name": "shop-mine"}})).unwrap();
    let claim: PersistentVolumeClaim = serde_json::from_value(json!({
        "metadata": {"name": "data-shop-mine"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
    }))
    .unwrap();
    kind.api::<ConfigMap>().create(&PostParams::default(), &config).await?;
    kind.api::<Secret>().create(&PostParams::default(), &secret).await?;
    kind.api::<PersistentVolumeClaim>().create(&PostParams::default(), &claim).await?;
    let users =
        ["ConfigMap/mine", "Secret/shop-mine", "PersistentVolumeClaim/data-shop-mine"].map(str::to_owned);
    let good = with(1, &star());
    kind.apply(&good).await?;
    scenario::settled(&kind, size(1)).await?;
    let uids = async |kind: &Kind| -> Result<Vec<_>> {
        let pods: Vec<Pod> = kind.pods().await?;
        Ok(pods.iter().map(|pod| (pod.name_any(), pod.uid())).collect())
    };
    let before = uids(&kind).await?;

    let mut ledger = kind.patient_ledger().await?;
    refused_or_shown(&mut kind, &patient_manifest(NAME, 0, 1, &json!({})), &["spec.shards"]).await?;
    refused_or_shown(&mut kind, &patient_manifest(NAME, SHARDS, 9, &json!({})), &["spec.replicasPerShard"])
        .await?;
    let bounded = json!({"storage": {"volume": {"size": "1Gi", "maxSize": "1Mi", "retention": "Delete"}}});
    refused_or_shown(&mut kind, &patient_manifest(NAME, SHARDS, 1, &bounded), &["maxSize"]).await?;
    for (replicas, mode, max_lag) in [(0, "Async", "1s"), (1, "Quorum", "1s"), (1, "Async", "99ms")] {
        let fields = json!({"replication": {"acknowledge": {"mode": mode, "maxLag": max_lag}}});
        let refusal = kind
            .apply(&patient_manifest(NAME, SHARDS, replicas, &fields))
            .await
            .expect_err("a CEL rule fails");
        assert!(refusal.to_string().contains("acknowledge.maxLag"), "{refusal}");
    }
    let unknown = json!({"config": {"maxmemroy": "1gb"}});
    refused_or_shown(&mut kind, &patient_manifest(NAME, SHARDS, 1, &unknown), &["maxmemroy"]).await?;
    let keyless = json!({"scheduling": {"tolerations": [{"value": "fast"}]}});
    refused_or_shown(&mut kind, &patient_manifest(NAME, SHARDS, 1, &keyless), &["spec.scheduling", "key"])
        .await?;
    kind.apply(&good).await?;
    scenario::settled(&kind, size(1)).await?;
    assert_eq!(uids(&kind).await?, before, "a bad spec restarted pods");
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let report = ledger.finish(Duration::from_secs(60)).await?;
    assert_eq!((report.tally().refused, report.tally().unknown), (0, 0), "{report}");
    assert!(report.verdict.clean(), "{report}");

    kind.delete(SETTLE_WITHIN).await?;
    only(&kind, &users).await?;
    Ok(())
}

/// Waits until these objects are all that is left.
async fn only(kind: &Kind, expected: &[String]) -> Result<()> {
    let expected = expected.iter().cloned().collect();
    eventually("nothing is left but what must be", SETTLE_WITHIN, async || {
        let found = owned::objects(kind).await?;
        Ok(if found == expected { Ok(()) } else { Err(format!("{found:?}")) })
    })
    .await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn volumes_that_are_to_be_retained_are() -> Result<()> {
        let mut kind = Kind::new("retain").await?;
        let retain = json!({"storage": {"volume": {"size": "1Gi", "retention": "Retain"}}});
        kind.apply(&patient_manifest(NAME, 1, 1, &retain)).await?;
        let size = Size { shards: 1, nodes: 2 };
        scenario::settled(&kind, size).await?;
        let mut ledger = kind.patient_ledger().await?;
        ledger.acknowledged(SETTLE_WITHIN).await?;
        let report = ledger.finish(Duration::from_secs(60)).await?;
        assert!(report.verdict.clean(), "{report}");
        kind.delete(SETTLE_WITHIN).await?;
        let [first, second] = [0, 1].map(|node| format!("PersistentVolumeClaim/data-{NAME}-0-{node}"));
        only(&kind, &[first, second, format!("Secret/{NAME}-recovery")]).await?;

        // A new cluster with the same name reuses the retained objects.
        kind.apply(&patient_manifest(NAME, 1, 1, &retain)).await?;
        scenario::settled(&kind, size).await?;
        eventually("the data are there again", SETTLE_WITHIN, async || {
            let cluster = kind.kvclusters().get(NAME).await?;
            let usage = cluster.data.pointer("/status/shards/0/usage").cloned().unwrap_or_default();
            Ok(if usage["keys"].as_u64() > Some(0) { Ok(()) } else { Err(usage.to_string()) })
        })
        .await
    }
}
