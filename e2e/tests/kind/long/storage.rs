//! Changes to the storage of a running cluster.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};

use crate::long::tiering;
use crate::long::volumes::told;
use crate::plain::Clients;

const NAME: &str = "shop";
const DEFAULT_CLASS: &str = "standard";
/// The class that allows expansion, which kind's provisioner never performs.
pub const EXPANDABLE: &str = "expandable";
const REPLACED_WITHIN: Duration = Duration::from_secs(420);

/// Creates a StorageClass, which tests share and leave in place.
pub async fn create_class(kind: &Kind, name: &str, provisioner: &str) -> Result<()> {
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
        "provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": name == EXPANDABLE,
    });
    let classes = Api::<StorageClass>::all(kind.client());
    classes.patch(name, &PatchParams::apply("kv-e2e"), &Patch::Apply(class)).await?;
    Ok(())
}

fn volume(class: &str, size: &str) -> Value {
    json!({"volume": {"size": size, "storageClassName": class}})
}

async fn claims(kind: &Kind) -> Result<Vec<PersistentVolumeClaim>> {
    Ok(kind.api::<PersistentVolumeClaim>().list(&ListParams::default()).await?.items)
}

pub async fn claim_uids(kind: &Kind) -> Result<BTreeSet<Option<String>>> {
    Ok(claims(kind).await?.iter().map(ResourceExt::uid).collect())
}

/// Waits until the cluster has converged, with one PVC of this class and capacity per node and no others.
pub async fn has_volumes(kind: &Kind, size: Size, class: &str, capacity: &str) -> Result<()> {
    let began = Instant::now();
    eventually(&format!("volumes of {capacity} in {class}"), REPLACED_WITHIN, async || {
        let describe = |claim: &PersistentVolumeClaim| {
            let claim = json!(claim);
            json!([claim["spec"]["storageClassName"], claim["status"]["capacity"]["storage"]])
        };
        let (found, view) =
            (claims(kind).await?.iter().map(describe).collect::<Vec<_>>(), kind.view().await?);
        let is_done = found == vec![json!([class, capacity]); size.shards * size.nodes]
            && view.settled(size.shards, size.nodes)
            && view.holds("UpToDate");
        Ok(if is_done { Ok(()) } else { Err(format!("{}: {}", json!(found), view.summary())) })
    })
    .await?;
    println!("volumes of {capacity} in {class} after {} s", began.elapsed().as_secs());
    Ok(())
}

/// Kills the operator once this node has a PVC that is not among `before`.
async fn kill_operator_at_new_claim(
    kind: &Kind,
    node: &str,
    before: &BTreeSet<Option<String>>,
) -> Result<()> {
    eventually(&format!("a new PVC for {node}"), REPLACED_WITHIN, async || {
        let is_new = |claim: &PersistentVolumeClaim| {
            claim.name_any().ends_with(node) && !before.contains(&claim.uid())
        };
        Ok(if claims(kind).await?.iter().any(is_new) { Ok(()) } else { Err(kind.view().await?.summary()) })
    })
    .await?;
    kind.kill_operator().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_that_cannot_work_leaves_the_data_where_it_is_and_can_be_reverted() -> Result<()> {
    let size = Size { shards: 1, nodes: 1 };
    let manifest = |class, size| patient_manifest(NAME, 1, 0, &json!({"storage": volume(class, size)}));
    let mut kind = Kind::new("revert").await?;
    create_class(&kind, "broken", "example.com/absent").await?;
    kind.apply(&manifest(DEFAULT_CLASS, "1Gi")).await?;
    scenario::settled(&kind, size).await?;
    tiering::fill(&kind, "shop-0-0", 2000).await?;
    let before = (claim_uids(&kind).await?, kind.pod("shop-0-0").await?.uid());
    eventually("the status shows the data", SETTLE_WITHIN, async || {
        let usage = kind.kvclusters().get(NAME).await?.data["status"]["shards"][0]["usage"].take();
        Ok(if usage["usedBytes"].as_u64() > Some(30_000_000) { Ok(()) } else { Err(usage.to_string()) })
    })
    .await?;

    kind.apply(&manifest(DEFAULT_CLASS, "20Mi")).await?;
    let message = told(&kind, "Degraded", "VolumeSizeRefused").await?;
    assert!(message.contains("20Mi"), "{message}");

    kind.apply(&manifest("broken", "1Gi")).await?;
    println!("{}", told(&kind, "Degraded", "VolumeNotBound").await?);
    kind.query("shop-0-0", &["SET", "key", "value"]).await?;

    kind.apply(&manifest(DEFAULT_CLASS, "1Gi")).await?;
    has_volumes(&kind, size, DEFAULT_CLASS, "1Gi").await?;
    assert_eq!((claim_uids(&kind).await?, kind.pod("shop-0-0").await?.uid()), before);
    Ok(())
}

/// kind's StorageClass cannot expand volumes, so they grow by replacement.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_volume_of_a_single_node_grows_up_to_its_maximum_and_can_be_removed() -> Result<()> {
    let size = Size { shards: 1, nodes: 1 };
    let mut storage = volume(DEFAULT_CLASS, "64Mi");
    storage["volume"]["maxSize"] = json!("100Mi");
    let mut kind = Kind::new("growth").await?;
    kind.apply(&patient_manifest(NAME, 1, 0, &json!({"storage": storage}))).await?;
    scenario::settled(&kind, size).await?;
    tiering::fill(&kind, "shop-0-0", 2000).await?;
    has_volumes(&kind, size, DEFAULT_CLASS, "100Mi").await?;
    assert_eq!(kind.query("shop-0-0", &["DBSIZE"]).await?.trim(), "2000");
    assert_eq!(kind.kvclusters().get(NAME).await?.data["spec"]["storage"]["volume"]["size"], "64Mi");

    kind.apply(&patient_manifest(NAME, 1, 0, &json!({"storage": {}}))).await?;
    eventually("the node has no volume", REPLACED_WITHIN, async || {
        let (pods, view) = (json!(kind.pods().await?).to_string(), kind.view().await?);
        let is_done = view.settled(1, 1) && view.holds("UpToDate") && !pods.contains("persistentVolumeClaim");
        Ok(if is_done { Ok(()) } else { Err(view.summary()) })
    })
    .await?;
    assert_eq!(kind.query("shop-0-0", &["DBSIZE"]).await?.trim(), "2000");
    assert!(!has_aof(&kind).await?);
    Ok(())
}

async fn has_aof(kind: &Kind) -> Result<bool> {
    Ok(kind.query("shop-0-0", &["INFO", "persistence"]).await?.contains("aof_enabled:1"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_keeps_its_volume_while_the_removal_waits_for_a_window() -> Result<()> {
    let never = json!({"windows": [{"start": "0 3 29 2 *", "duration": "1h"}]});
    let manifest =
        |storage: Value| patient_manifest(NAME, 1, 0, &json!({"storage": storage, "updates": never}));
    let mut kind = Kind::new("pending").await?;
    kind.apply(&manifest(volume(DEFAULT_CLASS, "1Gi"))).await?;
    scenario::settled(&kind, Size { shards: 1, nodes: 1 }).await?;
    kind.query("shop-0-0", &["SET", "key", "value"]).await?;
    kind.apply(&manifest(json!({}))).await?;
    let is_waiting =
        |view: &View| view.condition("UpToDate").is_some_and(|one| one.reason == "WaitingForWindow");
    kind.wait("the closed window", SETTLE_WITHIN, is_waiting).await?;
    kind.delete_pod("shop-0-0", None).await?;
    kind.wait("the restart", SETTLE_WITHIN, |view| !view.ready()).await?;
    let config = kind.api::<ConfigMap>().get("shop-config").await?.data.unwrap();
    assert!(config["node.conf"].contains("appendonly yes"), "{config:?}");

    kind.apply(&manifest(volume(DEFAULT_CLASS, "1Gi"))).await?;
    has_volumes(&kind, Size { shards: 1, nodes: 1 }, DEFAULT_CLASS, "1Gi").await?;
    assert!(has_aof(&kind).await?);
    assert_eq!(kind.query("shop-0-0", &["GET", "key"]).await?.trim(), "value");
    Ok(())
}

mod exclusive {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn volumes_are_added_moved_and_shrunk_while_the_operator_is_killed() -> Result<()> {
        let size = Size { shards: 1, nodes: 2 };
        let manifest = |storage: Value| {
            let resources = json!({"requests": {"cpu": "10m"}, "limits": {"memory": "128Mi"}});
            patient_manifest(
                NAME,
                1,
                1,
                &json!({"storage": storage, "resources": resources, "proxy": {"replicas": 1}}),
            )
        };
        let mut kind = Kind::new("storage").await?;
        create_class(&kind, "other", "rancher.io/local-path").await?;
        kind.apply(&manifest(json!({}))).await?;
        kind.wait("nodes and a proxy", SETTLE_WITHIN, |view| view.settled(1, 2) && view.proxy(1).is_some())
            .await?;
        let mut clients = Clients::start(&kind, "shop-proxy").await?;
        let mut ledger = kind.patient_ledger().await?;
        clients.go_on("no volumes").await?;

        // The operator is killed at a different stage of each change.
        let steps =
            [(DEFAULT_CLASS, "2Gi", "shop-0-0"), ("other", "2Gi", "shop-0-2"), ("other", "1Gi", "shop-0-1")];
        for (class, capacity, node) in steps {
            let before = claim_uids(&kind).await?;
            kind.apply(&manifest(volume(class, capacity))).await?;
            kill_operator_at_new_claim(&kind, node, &before).await?;
            has_volumes(&kind, size, class, capacity).await?;
            clients.go_on(&format!("volumes of {capacity} in {class}")).await?;
        }
        clients.finish_without_errors().await?;

        // The data must be on the volumes, not only in memory.
        ledger.acknowledged(SETTLE_WITHIN).await?;
        let report = ledger.finish(Duration::from_secs(60)).await?;
        assert!(report.verdict.clean(), "{report}");
        let keys = kind.query("shop-0-0", &["DBSIZE"]).await?;
        for node in ["shop-0-0", "shop-0-1"] {
            kind.delete_pod(node, Some(1)).await?;
        }
        kind.wait("the restart", SETTLE_WITHIN, |view| !view.ready()).await?;
        scenario::settled(&kind, size).await?;
        assert_eq!(kind.query("shop-0-0", &["DBSIZE"]).await?, keys);
        Ok(())
    }
}
