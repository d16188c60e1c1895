//! Deleted and leftover PVCs, and node rebuilds.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use kube::api::{DeleteParams, ListParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Programs, Result, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::json;
use tokio::process::Command;

const NAME: &str = "shop";

/// Waits until a condition is true for this reason, and returns its message.
pub async fn told(kind: &Kind, condition: &str, reason: &str) -> Result<String> {
    let holds = |view: &View| view.holds(condition) && view.condition(condition).unwrap().reason == reason;
    Ok(kind.wait(reason, SETTLE_WITHIN, holds).await?.condition(condition).unwrap().message.clone())
}

/// Runs a command that must succeed, and returns its output.
pub async fn run(words: &[&str]) -> Result<String> {
    let output = match words {
        ["kubectl", "kv", rest @ ..] => {
            Command::new(Programs::find()?.path("kubectl-kv")).args(rest).output().await?
        }
        words => Command::new(words[0]).args(&words[1..]).output().await?,
    };
    assert!(output.status.success(), "{words:?}: {output:?}");
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs the command quoted in backticks in a message.
pub async fn obey(message: &str) -> Result<()> {
    run(&Vec::from_iter(message.split('`').nth(1).expect(message).split(' '))).await.map(drop)
}

async fn delete_claims(kind: &Kind) -> Result<()> {
    let claims = kind.api::<PersistentVolumeClaim>();
    claims.delete_collection(&DeleteParams::default(), &ListParams::default()).await?;
    Ok(())
}

async fn keys(kind: &Kind, size: Size) -> Result<String> {
    let view = scenario::settled(kind, size).await?;
    Ok(kind.query(view.master(0).unwrap(), &["DBSIZE"]).await?.trim().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_without_its_volumes_starts_empty_only_by_consent() -> Result<()> {
    let size = Size { shards: 1, nodes: 2 };
    let mut kind = Kind::new("lost").await?;
    kind.apply(&patient_manifest(NAME, 1, 1, &json!({}))).await?;
    scenario::settled(&kind, size).await?;
    delete_claims(&kind).await?;
    told(&kind, "Degraded", "VolumeBeingDeleted").await?;
    let nodes = ListParams::default().labels("kvcluster.io/cluster");
    kind.api::<Pod>().delete_collection(&DeleteParams::default(), &nodes).await?;
    obey(&told(&kind, "Degraded", "VolumesLost").await?).await?;
    scenario::settled(&kind, size).await?;
    let object = kind.kvclusters().get(NAME).await?;
    assert_eq!(object.data["status"]["failovers"][0]["lost"], "All", "{object:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_claims_are_replaced_without_a_loss_and_unused_ones_are_named() -> Result<()> {
    let size = Size { shards: 1, nodes: 2 };
    let manifest =
        |replicas| patient_manifest(NAME, 1, replicas, &json!({"storage": {"volume": {"size": "1Gi"}}}));
    let mut kind = Kind::new("claims").await?;
    kind.apply(&manifest(1)).await?;
    let view = scenario::settled(&kind, size).await?;
    kind.query(view.master(0).unwrap(), &["SET", "key", "value"]).await?;
    let before = keys(&kind, size).await?;
    delete_claims(&kind).await?;
    for _ in 0..size.nodes {
        obey(&told(&kind, "Degraded", "VolumeBeingDeleted").await?).await?;
    }
    assert_eq!(keys(&kind, size).await?, before);

    kind.apply(&manifest(0)).await?;
    obey(&told(&kind, "UnusedVolumes", "NodesRemoved").await?).await?;
    let claims = kind.api::<PersistentVolumeClaim>().list(&ListParams::default()).await?;
    assert_eq!(claims.iter().map(ResourceExt::name_any).collect::<Vec<_>>(), ["data-shop-0-0"]);
    Ok(())
}
