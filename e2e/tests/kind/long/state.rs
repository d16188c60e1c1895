//! Hibernation, `spec.updates.windows` and `kubectl kv restart` on Kubernetes.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret, Service};
use kube::api::ListParams;
use kube::{Resource, ResourceExt};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Programs, Result, eventually, info_number, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};

const NAME: &str = "shop";

/// The UIDs of the objects of this kind whose names contain the cluster name.
async fn uids<K>(kind: &Kind) -> Result<BTreeMap<String, String>>
where
    K: Resource<DynamicType = (), Scope = k8s_openapi::NamespaceResourceScope>,
    K: Clone + serde::de::DeserializeOwned + std::fmt::Debug,
{
    let all = kind.api::<K>().list(&ListParams::default()).await?;
    let own = all.iter().filter(|object| {
        let name = object.name_any();
        name.contains(NAME) && !name.contains("client")
    });
    Ok(own.map(|object| (object.name_any(), object.uid().unwrap_or_default())).collect())
}

/// Waits until a condition has this reason for the current generation, and returns its message.
async fn reason(kind: &Kind, condition: &str, reason: &str) -> Result<String> {
    let holds = |view: &View| {
        view.status.observed_generation == view.metadata.generation
            && view.condition(condition).is_some_and(|one| one.reason == reason)
    };
    Ok(kind.wait(reason, SETTLE_WITHIN, holds).await?.condition(condition).unwrap().message.clone())
}

async fn run(program: impl AsRef<std::ffi::OsStr>, kind: &Kind, args: &[&str]) -> String {
    let output = tokio::process::Command::new(program)
        .args(&args[..1])
        .args(["-n", kind.namespace()])
        .args(&args[1..])
        .output()
        .await
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// What `kv-operator plan` prints for a manifest.
async fn plan(kind: &Kind, manifest: &Value) -> Result<String> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, manifest.to_string())?;
    Ok(run(Programs::find()?.path("kv-operator"), kind, &["plan", "-f", file.path().to_str().unwrap()]).await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hibernated_cluster_wakes_with_its_data_password_and_ca_and_without_a_full_copy() -> Result<()> {
    const SIZE: Size = Size { shards: 3, nodes: 2 };
    let in_state = |state: &str| {
        // The ledger does not support TLS, but the nodes and `kubectl kv cli` use it.
        let tls = json!({"plaintext": "Allow"});
        let rest =
            json!({"state": state, "tls": tls, "proxy": {"replicas": 1}, "config": {"appendfsync": "no"}});
        patient_manifest(NAME, SIZE.shards, SIZE.nodes - 1, &rest)
    };
    let mut kind = Kind::new("hibernation").await?;
    let mut in_memory = in_state("Hibernated");
    in_memory["spec"].as_object_mut().unwrap().remove("storage");
    assert!(kind.apply(&in_memory).await.unwrap_err().to_string().contains("requires spec.storage.volume"));
    kind.apply(&in_state("Hibernated")).await?;
    reason(&kind, "Hibernated", "NodesStopped").await?;
    kind.apply(&in_state("Running")).await?;
    scenario::settled(&kind, SIZE).await?;
    let kept = async |kind: &Kind| -> Result<Value> {
        let secrets = kind.api::<Secret>();
        let (password, ca) = (secrets.get("shop-auth").await?.data, secrets.get("shop-ca").await?.data);
        Ok(json!([password, ca, uids::<PersistentVolumeClaim>(kind).await?, uids::<Service>(kind).await?]))
    };
    let before = kept(&kind).await?;
    let mut ledger = kind.patient_ledger().await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let plugin = Programs::find()?.path("kubectl-kv");
    assert_eq!(run(&plugin, &kind, &["cli", NAME, "--", "SET", "over", "TLS"]).await, "OK\n");

    kind.apply(&in_state("Hibernated")).await?;
    reason(&kind, "Hibernated", "NodesStopped").await?;
    let pods = uids::<Pod>(&kind).await?;
    assert!(pods.keys().all(|name| name.starts_with("shop-proxy-")), "{pods:?}");
    eventually("the proxy has drained and exited", SETTLE_WITHIN, async || {
        let pods = uids::<Pod>(&kind).await?;
        Ok(if pods.is_empty() { Ok(()) } else { Err(format!("{pods:?}")) })
    })
    .await?;
    let view = kind.view().await?;
    assert!(!["Ready", "Progressing", "Degraded"].iter().any(|one| view.holds(one)), "{}", view.summary());
    let table = run("kubectl", &kind, &["get", "kvc"]).await;
    assert!(table.contains(" Hibernated "), "{table}");
    let status = run(&plugin, &kind, &["status", NAME]).await;
    assert!(status.contains(" 0/0 ") && !status.contains("missing"), "{status}");
    ledger.stop().await?;

    kind.apply(&in_state("Running")).await?;
    let view = scenario::settled(&kind, SIZE).await?;
    for node in view.nodes() {
        assert_eq!(info_number(&kind.info(&node.name).await?, "sync_full"), Some(0), "{}", node.name);
    }
    assert!(kept(&kind).await? == before, "password, CA, volumes or Services have changed");
    assert_eq!(run(&plugin, &kind, &["cli", NAME, "--", "GET", "over"]).await, "TLS\n");
    let table = run("kubectl", &kind, &["get", "kvc"]).await;
    assert!(table.contains(" Ready "), "{table}");
    let report = ledger.finish(Duration::from_secs(60)).await?;
    println!("{report}");
    assert!(report.verdict.clean(), "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_wait_for_a_window_that_the_operator_wakes_for_and_a_restart_does_not() -> Result<()> {
    const SIZE: Size = Size { shards: 1, nodes: 2 };
    const LEAP_DAY: &str = "0 0 29 2 *";
    // Nodes are resized in place, so a directive that needs a restart changes along with the CPU request.
    let with = |millicores: u32, start: &str| {
        let resources = json!({"requests": {"cpu": format!("{millicores}m")}});
        let updates = json!({"windows": [{"start": start, "duration": "30m"}]});
        let rest = json!({
            "config": {"tcp-backlog": 256 + millicores},
            "resources": resources,
            "proxy": {"replicas": 1, "resources": resources},
            "updates": updates,
        });
        patient_manifest(NAME, SIZE.shards, SIZE.nodes - 1, &rest)
    };
    let mut kind = Kind::new("windows").await?;
    kind.apply(&with(10, LEAP_DAY)).await?;
    scenario::settled(&kind, SIZE).await?;
    let first = uids::<Pod>(&kind).await?;
    let mut ledger = kind.patient_ledger().await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    let waits = |view: &View| {
        let message = view.condition("UpToDate").map(|one| one.message.as_str()).unwrap_or_default();
        view.ready()
            && !view.holds("Progressing")
            && message.contains("shop-0-0, shop-0-1, the proxies is waiting")
    };
    kind.apply(&with(11, LEAP_DAY)).await?;
    kind.wait("nodes and proxies wait", SETTLE_WITHIN, waits).await?;
    assert_eq!(uids::<Pod>(&kind).await?, first);
    let planned = plan(&kind, &with(11, LEAP_DAY)).await?;
    assert!(planned.contains("shop-0-0, shop-0-1, the proxies is waiting"), "{planned}");

    let said = run(Programs::find()?.path("kubectl-kv"), &kind, &["restart", NAME]).await;
    println!("{said}");
    let second = uids::<Pod>(&kind).await?;
    assert!(said.contains("(3 of 3)") && second.values().all(|uid| first.values().all(|old| old != uid)));

    let minute = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs().saturating_add(10) / 60 + 1;
    kind.apply(&with(12, &format!("{} * * * *", minute % 60))).await?;
    eventually("every pod is replaced", SETTLE_WITHIN + Duration::from_secs(70), async || {
        let (now, view) = (uids::<Pod>(&kind).await?, kind.view().await?);
        let are_new = now.len() == 3 && now.values().all(|uid| second.values().all(|old| old != uid));
        Ok(if are_new && view.ready() && view.holds("UpToDate") { Ok(()) } else { Err(view.summary()) })
    })
    .await?;
    for pod in kind.pods().await? {
        assert!(
            pod.creation_timestamp().unwrap().0.as_second().unsigned_abs() >= minute * 60,
            "{}",
            pod.name_any()
        );
    }
    let report = ledger.finish(Duration::from_secs(60)).await?;
    assert!(report.verdict.clean(), "{report}");
    Ok(())
}
