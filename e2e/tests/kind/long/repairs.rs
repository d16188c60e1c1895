//! Recovery from the removal of a pod's labels.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::{Patch, PatchParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::json;

const NAME: &str = "shop";
const READ_WITHIN: Duration = Duration::from_secs(60);

/// The UID of each of the cluster's pods.
async fn uids(kind: &Kind) -> Result<BTreeMap<String, String>> {
    let pods = kind.pods().await?;
    Ok(pods.iter().map(|pod| (pod.name_any(), pod.uid().unwrap_or_default())).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_that_loses_its_labels_gets_them_back_and_is_not_taken_for_gone() -> Result<()> {
    let size = Size { shards: 1, nodes: 2 };
    let mut kind = Kind::new("labels").await?;
    kind.apply(&patient_manifest(NAME, size.shards, size.nodes - 1, &json!({}))).await?;
    let view = scenario::settled(&kind, size).await?;
    let (master, epoch) = (view.master(0).unwrap_or_default().to_owned(), view.epoch(0));
    let before = uids(&kind).await?;
    let mut ledger = kind.patient_ledger().await?;
    for label in ["kvcluster.io/shard", "kvcluster.io/cluster"] {
        let removed = Patch::Merge(json!({"metadata": {"labels": {label: null}}}));
        kind.api::<Pod>().patch(&master, &PatchParams::default(), &removed).await?;
        // The StatefulSet orphans a pod that no longer matches its selector, and later adopts it again.
        eventually(&format!("{label} is back, and the pod is its set's"), SETTLE_WITHIN, async || {
            let pod = kind.pod(&master).await?;
            let back = pod.labels().contains_key(label)
                && pod.owner_references().iter().any(|owner| owner.kind == "StatefulSet");
            Ok(if back { Ok(()) } else { Err(format!("{:?}", pod.metadata)) })
        })
        .await?;
        ledger.acknowledged(SETTLE_WITHIN).await?;
    }
    let view = scenario::settled(&kind, size).await?;
    assert_eq!((view.master(0), view.epoch(0)), (Some(master.as_str()), epoch), "{}", view.summary());
    assert_eq!(uids(&kind).await?, before, "pods were replaced");
    let report = ledger.finish(READ_WITHIN).await?;
    assert_eq!((report.tally().refused, report.tally().unknown), (0, 0), "{report}");
    assert!(report.verdict.clean(), "{report}");
    Ok(())
}
