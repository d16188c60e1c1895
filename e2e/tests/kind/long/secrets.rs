//! Operator-generated Secrets, and what a KvCluster inherits from a predecessor with the same name.

use std::collections::BTreeMap;
use std::time::Instant;

use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim, Secret};
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams};
use kv_e2e::cluster::kind::{Kind, owned};
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};

const NAME: &str = "shop";
const ONE: Size = Size { shards: 1, nodes: 1 };
const TWO: Size = Size { shards: 1, nodes: 2 };

/// The values of the namespace's Secrets, by Secret name and key.
type Contents = BTreeMap<String, BTreeMap<String, String>>;

async fn contents(kind: &Kind) -> Result<Contents> {
    let secrets = kind.api::<Secret>().list(&ListParams::default()).await?.items;
    let texts = |secret: &Secret| {
        let values = secret.data.clone().into_iter().flatten();
        values.map(|(key, value)| (key, String::from_utf8(value.0).unwrap())).collect()
    };
    Ok(secrets.iter().map(|secret| (secret.name_any(), texts(secret))).collect())
}

async fn secrets_when(kind: &Kind, what: &str, holds: impl Fn(&Contents) -> bool) -> Result<Contents> {
    eventually(what, SETTLE_WITHIN, async || {
        let found = contents(kind).await?;
        Ok(if holds(&found) { Ok(found) } else { Err(format!("{:?}", found.keys())) })
    })
    .await
}

async fn event(kind: &Kind, reason: &str, word: &str) -> Result<()> {
    eventually(&format!("an event {reason} about {word}"), SETTLE_WITHIN, async || {
        let only = ListParams::default().fields(&format!("reason={reason}"));
        let events = kind.api::<Event>().list(&only).await?.items;
        let texts: Vec<_> = events.into_iter().filter_map(|event| event.message).collect();
        Ok(if texts.iter().any(|text| text.contains(word)) { Ok(()) } else { Err(format!("{texts:?}")) })
    })
    .await
}

async fn delete_secrets(kind: &Kind, names: impl IntoIterator<Item = impl AsRef<str>>) -> Result<()> {
    for name in names {
        kind.api::<Secret>().delete(name.as_ref(), &DeleteParams::default()).await?;
    }
    Ok(())
}

/// The UID of each node and proxy pod.
async fn pods(kind: &Kind) -> Result<BTreeMap<String, Option<String>>> {
    let all = ListParams::default().labels("app.kubernetes.io/name=kvcluster");
    let pods = kind.api::<k8s_openapi::api::core::v1::Pod>().list(&all).await?.items;
    Ok(pods.iter().map(|pod| (pod.name_any(), pod.uid())).collect())
}

fn in_memory(mut manifest: Value) -> Value {
    manifest["spec"].as_object_mut().unwrap().remove("storage");
    manifest
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn password_and_ca_outlive_their_secrets_and_the_cluster_but_not_its_volumes() -> Result<()> {
    let rest = json!({"tls": {"plaintext": "Allow"}, "storage": {"volume": {"size": "1Gi"}}});
    let manifest = patient_manifest(NAME, 1, 0, &rest);
    let mut kind = Kind::new("secrets").await?;
    kind.apply(&manifest).await?;
    scenario::settled(&kind, ONE).await?;
    let before = secrets_when(&kind, "all Secrets", |found| found.len() == 6).await?;
    assert!(before["shop-connection"]["uri"].starts_with("rediss://"));
    assert_eq!(before["shop-connection"]["ca.crt"], before["shop-ca"]["ca.crt"]);

    delete_secrets(&kind, before.keys()).await?;
    let deleted = Instant::now();
    secrets_when(&kind, "all Secrets are as before", |found| *found == before).await?;
    println!("the Secrets were back after {:.1} s", deleted.elapsed().as_secs_f64());
    event(&kind, "SecretRestored", "shop-control").await?;

    kind.delete(SETTLE_WITHIN).await?;
    secrets_when(&kind, "only the copy is left", |found| found.keys().eq(["shop-recovery"])).await?;
    kind.apply(&manifest).await?;
    scenario::settled(&kind, ONE).await?;
    let again = secrets_when(&kind, "all Secrets", |found| found.len() == 6).await?;
    for name in ["shop-auth", "shop-ca", "shop-connection"] {
        assert!(again[name] == before[name], "{name} has changed");
    }

    kind.delete(SETTLE_WITHIN).await?;
    kind.api::<PersistentVolumeClaim>().delete("data-shop-0-0", &DeleteParams::default()).await?;
    secrets_when(&kind, "no Secret is left", Contents::is_empty).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orphans_are_adopted_with_their_pods_and_their_data_in_memory() -> Result<()> {
    let rest = json!({"tls": {"plaintext": "Allow"}, "proxy": {"replicas": 1}, "networkPolicy": {}});
    let manifest = in_memory(patient_manifest(NAME, 1, 1, &rest));
    let mut kind = Kind::new("orphans").await?;
    kind.apply(&manifest).await?;
    let master = scenario::settled(&kind, TWO).await?.master(0).unwrap().to_owned();
    let mut ledger = kind.patient_ledger().await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let (uids, secrets) = (pods(&kind).await?, contents(&kind).await?);

    kind.kvclusters().delete(NAME, &DeleteParams::orphan()).await?;
    eventually("the KvCluster is gone", SETTLE_WITHIN, async || {
        Ok(kind.kvclusters().get_opt(NAME).await?.map_or(Ok(()), |_| Err("it exists".to_owned())))
    })
    .await?;
    kind.apply(&manifest).await?;
    kind.wait("all is as specified", SETTLE_WITHIN, |view| view.settled(1, 2) && view.holds("UpToDate"))
        .await?;
    event(&kind, "Adopted", "StatefulSet shop-0").await?;
    assert_eq!(pods(&kind).await?, uids, "pods were replaced");
    assert!(contents(&kind).await? == secrets, "Secrets have changed");

    // A new pod joins the adopted one.
    kind.delete_pod(&master, None).await?;
    kind.wait("another master", SETTLE_WITHIN, |view| view.settled(1, 2) && view.master(0) != Some(&master))
        .await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let report = ledger.finish(SETTLE_WITHIN).await?;
    assert!(report.verdict.clean(), "{report}");

    kind.delete(SETTLE_WITHIN).await?;
    eventually("all goes with the new owner", SETTLE_WITHIN, async || {
        let left = owned::objects(&kind).await?;
        Ok(if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) })
    })
    .await
}
