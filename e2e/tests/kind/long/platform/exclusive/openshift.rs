//! The operator on an API server that looks like OpenShift's.
//!
//! A CRD adds security context constraints to discovery. Nothing assigns IDs, so a test that needs a random user sets
//! the IDs that `restricted-v2` would add. Every test namespace enforces the *restricted* Pod Security level.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::ListParams;
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::kind::absent::NoOperator;
use kv_e2e::cluster::kind::faults::Process;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};

use crate::long::backup::s3::S3;
use crate::long::backup::{plugin, query};
use crate::long::chart::run;

const CRD: &str = "securitycontextconstraints.security.openshift.io";
const SIZE: Size = Size { shards: 1, nodes: 2 };

/// Keeps OpenShift's API group in discovery until dropped.
struct OpenShift;

impl OpenShift {
    async fn begin(kind: &Kind) -> Result<Self> {
        let definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": CRD},
            "spec": {
                "group": "security.openshift.io",
                "scope": "Cluster",
                "names": {"kind": "SecurityContextConstraints", "plural": "securitycontextconstraints"},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}}],
            },
        });
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, definition.to_string())?;
        run(Command::new("kubectl").args(["create", "-f"]).arg(file.path()))?;
        let guard = Self;
        eventually("discovery", SETTLE_WITHIN, async || {
            Ok(Ok(kind.client().list_api_group_resources("security.openshift.io/v1").await?))
        })
        .await?;
        Ok(guard)
    }
}

impl Drop for OpenShift {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("kubectl").args(["delete", "crd", CRD])) {
            eprintln!("{error}");
        }
    }
}

async fn all_pods(kind: &Kind) -> Result<Vec<Pod>> {
    Ok(kind.api::<Pod>().list(&ListParams::default()).await?.items)
}

/// The users that the pods of a namespace ask for.
async fn requested_users(kind: &Kind) -> Result<BTreeSet<Option<i64>>> {
    Ok(all_pods(kind).await?.into_iter().map(|pod| pod.spec?.security_context?.run_as_user).collect())
}

/// Restarts the operator, and checks that it then reconciles an edit without replacing a pod.
async fn keeps_its_pods(kind: &mut Kind, rest: &Value) -> Result<()> {
    let uids = |pods: Vec<Pod>| -> BTreeSet<_> { pods.iter().map(ResourceExt::uid).collect() };
    let before = uids(all_pods(kind).await?);
    NoOperator::begin(kind).await?.end().await?;
    let mut rest = rest.clone();
    rest["config"] = json!({"maxmemory-samples": 7});
    kind.apply(&patient_manifest("shop", 1, 1, &rest)).await?;
    kind.wait("the edit", SETTLE_WITHIN, |view| view.settled(1, 2) && view.holds("UpToDate")).await?;
    assert_eq!(uids(all_pods(kind).await?), before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_new_clusters_leave_their_ids_to_openshift() -> Result<()> {
    let (mut old, mut new) = (Kind::new("fixed-ids").await?, Kind::new("assigned-ids").await?);
    let rest = json!({"proxy": {"replicas": 1}});
    let is_up = |view: &View| view.settled(1, 2) && view.proxy(1).is_some();
    old.apply(&patient_manifest("shop", 1, 1, &rest)).await?;
    old.wait("nodes and a proxy", SETTLE_WITHIN, is_up).await?;

    let openshift = OpenShift::begin(&old).await?;
    keeps_its_pods(&mut old, &rest).await?;
    assert_eq!(requested_users(&old).await?, [Some(65532)].into());
    new.apply(&patient_manifest("shop", 1, 1, &rest)).await?;
    new.wait("nodes and a proxy", SETTLE_WITHIN, is_up).await?;
    assert_eq!(requested_users(&new).await?, [None].into());

    drop(openshift);
    keeps_its_pods(&mut new, &rest).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_failover_resharding_and_a_backup_work_with_a_random_uid() -> Result<()> {
    let mut kind = Kind::new("random-uid").await?;
    let _openshift = OpenShift::begin(&kind).await?;
    let s3 = S3::start(&kind).await?;
    let (backup, mut template) = s3.introduce(&kind).await?;
    let uid = fastrand::i64(1_000_000_000..2_000_000_000);
    template["spec"]["securityContext"] = json!({"runAsUser": uid, "fsGroup": uid});
    let rest = json!({"proxy": {"replicas": 1}, "backup": backup, "podTemplate": template});
    kind.apply(&patient_manifest("shop", 1, 1, &rest)).await?;
    scenario::settled(&kind, SIZE).await?;

    let mut ledger = kind.patient_ledger().await?;
    let kill = async |master: &str| kind.kill(master).await;
    let loss = scenario::lose_master(&kind, &mut ledger, SIZE, 0, kill, async |()| Ok(())).await?;
    kind.apply(&patient_manifest("shop", 2, 1, &rest)).await?;
    scenario::settled(&kind, Size { shards: 2, nodes: 2 }).await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let report = ledger.finish(Duration::from_secs(60)).await?;
    assert!(report.verdict.clean_but_missing(), "{report}");
    assert!(scenario::lost_beyond_tails(&[loss], &report).is_empty(), "{report}");

    let made: Value = serde_json::from_str(&plugin(&kind, "backup", &["--output=json"])?).unwrap();
    assert!(s3.objects()?.contains(made["name"].as_str().unwrap()), "{made}");
    assert_eq!(query(&kind, "SET last write")?, "OK");
    assert_eq!(kind.query_address("shop-proxy:6379", &["GET", "last"]).await?.trim(), "write");

    let mut pods = all_pods(&kind).await?;
    pods.retain(|pod| pod.name_any().starts_with("shop-"));
    assert_eq!(pods.len(), 6, "four nodes, a proxy and the backup pod");
    for pod in &pods {
        let owner = Process::of(pod).await?.inspect("grep ^Uid: status").await?;
        assert!(owner.contains(&uid.to_string()), "{}: {owner}", pod.name_any());
    }
    Ok(())
}
