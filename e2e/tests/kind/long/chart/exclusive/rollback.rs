//! Upgrades and rollbacks of the operator's release, under writes.

use std::path::Path;
use std::time::Instant;

use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::api::{ListParams, Patch, PatchParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Ledger, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};

use crate::long::chart::release::Release;
use crate::long::chart::typos::refusal;
use crate::long::chart::{CHART, changed_chart, earlier, warned};

const OLD: &str = "764e4932";
const NEW: &str = env!("CARGO_PKG_VERSION");
const SIZE: Size = Size { shards: 2, nodes: 3 };

/// A cluster that uses every feature of release 764e4932. Plaintext is allowed because the ledger does not support TLS.
fn everything() -> Value {
    let user =
        json!({"name": "app", "rules": "~app:* +@all", "passwordsFrom": [{"secretRef": {"name": "app"}}]});
    let fields = json!({
        "replication": {"acknowledge": {"mode": "Quorum", "timeout": "10s"}},
        "tls": {"plaintext": "Allow"},
        "auth": {"gracePeriod": "5m"},
        "users": [user],
        "proxy": {"replicas": 2, "reads": {"from": "Replicas"}},
        "networkPolicy": {},
        "service": {"external": {"type": "NodePort"}},
        "podTemplate": {"metadata": {"labels": {"team": "payments"}}},
        "resources": {"requests": {"cpu": "10m", "memory": "32Mi"}, "limits": {"memory": "256Mi"}},
    });
    patient_manifest("shop", SIZE.shards, SIZE.nodes - 1, &fields)
}

/// Creates the [`everything`] cluster and starts writing to it.
async fn start(purpose: &str) -> Result<(Kind, Ledger)> {
    let mut kind = Kind::new(purpose).await?;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "app"}, "stringData": {"password": "app"}});
    kind.api::<Secret>().patch("app", &PatchParams::apply("test"), &Patch::Apply(secret)).await?;
    kind.apply(&everything()).await?;
    scenario::settled(&kind, SIZE).await?;
    let mut ledger = kind.patient_ledger().await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    Ok((kind, ledger))
}

async fn spec(kind: &Kind) -> Result<Value> {
    Ok(kind.kvclusters().get("shop").await?.data["spec"].take())
}

/// Waits until all nodes and proxies run the image with this tag, and writes succeed.
async fn runs(kind: &Kind, ledger: &mut Ledger, tag: &str) -> Result<()> {
    let began = Instant::now();
    eventually(&format!("all pods run {tag}"), SETTLE_WITHIN * 3, async || {
        let pods = kind.api::<Pod>().list(&ListParams::default()).await?;
        let mut images = pods.iter().filter_map(|pod| pod.spec.as_ref()?.containers[0].image.as_deref());
        let are_replaced =
            images.all(|image| image.strip_prefix("kvcluster/node:").is_none_or(|has| has == tag));
        let view = kind.view().await?;
        let is_over = view.ready() && view.holds("UpToDate") && view.proxy(2).is_some();
        Ok(if are_replaced && is_over { Ok(()) } else { Err(view.summary()) })
    })
    .await?;
    ledger.acknowledged(SETTLE_WITHIN).await?;
    println!("{tag} after {:.0} s: {}", began.elapsed().as_secs_f64(), ledger.tally().await?);
    Ok(())
}

async fn stalled(kind: &Kind, reason: &str) -> Result<String> {
    let has_reason = |view: &View| view.condition("Stalled").is_some_and(|one| one.reason == reason);
    let view = kind.wait(reason, SETTLE_WITHIN, has_reason).await?;
    warned(kind, reason).await?;
    Ok(view.condition("Stalled").unwrap().message.clone())
}

async fn nothing_is_lost(ledger: Ledger) -> Result<()> {
    let report = ledger.finish(SETTLE_WITHIN).await?;
    println!("{report}");
    assert!(report.verdict.clean(), "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_release_0_1_and_back_and_forth_no_write_and_no_field_is_lost() -> Result<()> {
    let old_chart = earlier(OLD, &["operator", "node"])?;
    let _release = Release::new()?;
    let old = Release::upgrade(&old_chart, "--reset-values", OLD)?;
    let (mut kind, mut ledger) = start("rollback").await?;
    let mut cluster = everything();
    let known = spec(&kind).await?;

    Release::upgrade(Path::new(CHART), "--reuse-values", NEW)?;
    cluster["spec"]["failover"]["busyAfter"] = json!("20s");
    cluster["spec"]["proxy"]["transactionsAcrossShards"] = json!("Split");
    kind.apply(&cluster).await?;
    runs(&kind, &mut ledger, NEW).await?;
    scenario::settled(&kind, SIZE).await?;
    let whole = spec(&kind).await?;

    Release::roll_back(&old)?;
    runs(&kind, &mut ledger, OLD).await?;
    assert_eq!(spec(&kind).await?, known);

    Release::upgrade(Path::new(CHART), "--reuse-values", NEW)?;
    runs(&kind, &mut ledger, NEW).await?;
    let message = stalled(&kind, "FieldsLost").await?;
    assert!(
        message.starts_with("spec.failover.busyAfter, spec.proxy.transactionsAcrossShards:"),
        "{message}"
    );
    kind.apply(&cluster).await?;
    scenario::settled(&kind, SIZE).await?;
    assert_eq!(spec(&kind).await?, whole);
    assert!(kind.query("shop-0-0", &["ACL", "DRYRUN", "app", "GET", "app:a"]).await?.contains("OK"));
    assert!(kind.info("shop-0-0").await?.contains("# TLS"));
    nothing_is_lost(ledger).await
}

/// The chart's CRD with the field `later` in the spec, and in `spec.failover`.
fn with_later_fields(template: &str) -> String {
    let yaml: Vec<_> = template.lines().filter(|line| !line.starts_with("{{")).collect();
    let mut definition: Value = serde_saphyr::from_str(&yaml.join("\n")).unwrap();
    let spec = &mut definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
    spec["properties"]["later"] = json!({"type": "object", "properties": {"size": {"type": "integer"}}});
    spec["properties"]["failover"]["properties"]["later"] = json!({"type": "string"});
    format!("{definition:#}")
}

/// Waits until the API server accepts or rejects the `later` fields, according to `knows`.
async fn knows_later_fields(kind: &Kind, knows: bool) -> Result<()> {
    eventually("the policy of the chart", SETTLE_WITHIN, async || {
        let refusal = refusal(kind, &json!({"later": {}})).await;
        let is_due = if knows { refusal.is_empty() } else { refusal.contains("unknown field") };
        Ok(if is_due { Ok(()) } else { Err(refusal) })
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_a_later_chart_and_back_and_forth_no_write_and_no_field_is_lost() -> Result<()> {
    let later_chart = changed_chart("templates/crd.yaml", |text| with_later_fields(&text))?;
    let release = Release::new()?;
    let (mut kind, mut ledger) = start("later").await?;
    let mut cluster = everything();

    Release::upgrade(later_chart.path(), "--reuse-values", NEW)?;
    knows_later_fields(&kind, true).await?;
    cluster["spec"]["later"] = json!({"size": 3});
    cluster["spec"]["failover"]["later"] = json!("yes");
    kind.apply(&cluster).await?;
    let mut whole = spec(&kind).await?;

    Release::roll_back(&release.first)?;
    knows_later_fields(&kind, false).await?;
    // If the CRD pruned the `later` fields, this update would remove them from the stored object.
    whole["config"] = json!({"timeout": 77});
    let change = Patch::Merge(json!({"spec": {"config": whole["config"]}}));
    kind.kvclusters().patch("shop", &PatchParams::default(), &change).await?;
    assert!(stalled(&kind, "UnknownFields").await?.contains("spec.failover.later"));
    eventually("the known fields are applied", SETTLE_WITHIN, async || {
        let timeout = kind.query("shop-0-0", &["CONFIG", "GET", "timeout"]).await?;
        Ok(if timeout.contains("77") { Ok(()) } else { Err(timeout) })
    })
    .await?;

    Release::upgrade(later_chart.path(), "--reuse-values", NEW)?;
    knows_later_fields(&kind, true).await?;
    assert_eq!((&whole["later"], &whole["failover"]["later"]), (&json!({"size": 3}), &json!("yes")));
    assert_eq!(spec(&kind).await?, whole);
    ledger.acknowledged(SETTLE_WITHIN).await?;
    nothing_is_lost(ledger).await
}
