//! An operator that watches a list of namespaces, with Roles only.

use std::process::Command;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::rbac::v1::RoleBinding;
use kube::api::{DeleteParams, ListParams, PostParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::kind::absent::NoOperator;
use kv_e2e::cluster::kind::faults::Process;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::json;

use crate::long::chart::{CHART, run};

const SIZE: Size = Size { shards: 1, nodes: 2 };
const OPERATOR: &str = "listed-operator";

/// Waits until the operator in `home` exports the metrics of exactly the clusters in `managed`.
async fn manages(home: &Kind, managed: &[&Kind]) -> Result<()> {
    eventually("the operator's metrics", SETTLE_WITHIN, async || {
        let operators = ListParams::default().labels("app.kubernetes.io/component=operator");
        let pods = home.api::<Pod>().list(&operators).await?.items;
        let [pod] = pods.as_slice() else { return Ok(Err(format!("{} operators", pods.len()))) };
        let page = Process::of(pod).await?.page(8080, "/metrics").await?;
        let series: Vec<_> = page.lines().filter(|line| line.starts_with("kv_cluster_shards{")).collect();
        let is_exact = page.contains(&format!("\nkv_operator_clusters {}\n", managed.len()))
            && series.len() == managed.len()
            && managed.iter().all(|kind| series.iter().any(|line| line.contains(kind.namespace())));
        Ok(if is_exact { Ok(()) } else { Err(page) })
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_or_forbidden_namespace_does_not_stop_the_others() -> Result<()> {
    // Without cluster-scoped objects, the release is deleted with these namespaces.
    let home = Kind::new("operator").await?;
    let (mut first, mut second) = (Kind::new("first").await?, Kind::new("second").await?);
    let (mut unlisted, missing) = (Kind::new("unlisted").await?, Kind::new("missing").await?);
    let common = NoOperator::begin(&home).await?;
    let list = [&first, &second, &missing].map(Kind::namespace).join(",");
    let values = format!("--set=watchNamespaces={{{list}}},crds.install=false,replicas=1");
    run(Command::new("helm").args(["install", "listed", CHART, "-n", home.namespace(), &values, "--wait"]))?;

    let bindings = second.api::<RoleBinding>();
    let mut binding = bindings.get(OPERATOR).await?;
    binding.metadata.resource_version = None;
    bindings.delete(OPERATOR, &DeleteParams::default()).await?;
    run(Command::new("kubectl").args(["delete", "namespace", missing.namespace()]))?;
    run(Command::new("kubectl").args(["delete", "pods", "--all", "-n", home.namespace()]))?;
    for kind in [&mut first, &mut second, &mut unlisted] {
        kind.apply(&patient_manifest("shop", 1, 1, &json!({}))).await?;
    }
    let before = scenario::settled(&first, SIZE).await?;
    first.delete_pod(before.master(0).unwrap(), Some(0)).await?;
    first
        .wait("a failover", SETTLE_WITHIN, |view| view.epoch(0) > before.epoch(0) && view.settled(1, 2))
        .await?;
    manages(&home, &[&first]).await?;
    assert!(second.pods().await?.is_empty());

    bindings.create(&PostParams::default(), &binding).await?;
    scenario::settled(&second, SIZE).await?;
    manages(&home, &[&first, &second]).await?;

    bindings.delete(OPERATOR, &DeleteParams::default()).await?;
    manages(&home, &[&first]).await?;
    assert!(unlisted.pods().await?.is_empty());
    drop((home, first, second, unlisted));
    common.end().await
}
