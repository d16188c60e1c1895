//! A HorizontalPodAutoscaler on the scale subresource, with metrics-server.

use std::process::Command;

use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};

use super::{Installed, apply, install};
use crate::long::chart::run;

fn metrics_server() -> Result<Installed> {
    let base = install("metrics-server")?.join("source/manifests/base");
    let manifests = run(Command::new("kubectl").arg("kustomize").arg(base))?
        .replace("gcr.io/k8s-staging-metrics-server/metrics-server:master", "kvcluster/metrics-server:local")
        // kind's kubelets have self-signed certificates.
        .replace("- --cert-dir=/tmp\n", "- --cert-dir=/tmp\n        - --kubelet-insecure-tls\n");
    Installed::new(&manifests)
}

fn autoscaler(utilization: u32) -> Value {
    let target = json!({"type": "Utilization", "averageUtilization": utilization});
    json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "shop"}, "spec": {
        "scaleTargetRef": {"apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster", "name": "shop"},
        "minReplicas": 2, "maxReplicas": 3,
        "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": target}}],
        "behavior": {"scaleDown": {"stabilizationWindowSeconds": 0}},
    }})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_hpa_adds_and_removes_a_shard_without_a_lost_or_refused_write() -> Result<()> {
    let _server = metrics_server()?;
    let mut kind = Kind::new("hpa").await?;
    let resources = json!({"requests": {"cpu": "10m"}, "limits": {"memory": "128Mi"}});
    kind.apply(&patient_manifest("shop", 2, 1, &json!({"resources": resources}))).await?;
    scenario::settled(&kind, Size { shards: 2, nodes: 2 }).await?;
    let mut ledger = kind.patient_ledger().await?;
    // The masters use more than 1m of CPU, and less than 10 CPUs.
    for (utilization, shards) in [(10, 3), (100_000, 2)] {
        apply(kind.namespace(), &[autoscaler(utilization)])?;
        scenario::settled(&kind, Size { shards, nodes: 2 }).await?;
        ledger.acknowledged(SETTLE_WITHIN).await?;
    }
    let report = ledger.finish(SETTLE_WITHIN).await?;
    println!("{report}");
    assert!(report.verdict.clean() && report.cluster_client_failures() == 0, "{report}");
    assert_eq!(
        kind.view().await?.metadata.generation,
        3,
        "the HPA has changed its mind during a slot migration"
    );
    Ok(())
}
