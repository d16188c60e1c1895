//! KvCluster health checks in GitOps tools. Flux and Helm 4 use kstatus, and Argo CD runs the chart's script.

use std::process::Command;

use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Result, patient_manifest};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{CHART, run};

fn in_lua(value: &Value) -> String {
    let table = |entries: Vec<String>| format!("{{{}}}", entries.join(", "));
    match value {
        Value::Null => "nil".to_owned(),
        Value::Array(items) => table(items.iter().map(in_lua).collect()),
        Value::Object(fields) => {
            table(fields.iter().map(|(name, field)| format!("[{name:?}] = {}", in_lua(field))).collect())
        }
        _ => value.to_string(),
    }
}

/// The health that Argo CD would show. Its Lua sandbox has no `string` library.
fn health(object: &Value) -> Result<String> {
    let script = format!(
        "obj = {}; string = nil; local health = dofile({:?}); io.write(health.status, ': ', health.message)",
        in_lua(object),
        format!("{CHART}/argocd-health.lua")
    );
    run(Command::new("lua5.1").args(["-e", &script]))
}

#[test]
fn argo_cd_shows_only_a_cluster_that_is_as_specified_as_healthy() -> Result<()> {
    let new = json!({"metadata": {"generation": 1}, "spec": {}});
    assert!(health(&new)?.starts_with("Progressing"));
    for (observed, state, hold, expected) in [
        (-1, "Running", &[][..], "Progressing: The operator"),
        (1, "Running", &["Ready"], "Progressing: The operator"),
        (2, "Running", &[], "Progressing: Ready"),
        (2, "Running", &["Ready"], "Healthy: Ready"),
        (2, "Running", &["Ready", "Progressing"], "Progressing: Progressing"),
        (2, "Running", &["Ready", "Progressing", "Degraded"], "Degraded: Degraded"),
        (2, "Hibernated", &["Ready", "Degraded", "Stalled"], "Degraded: Stalled"),
        (2, "Hibernated", &[], "Suspended"),
        (2, "Paused", &["Ready"], "Suspended"),
    ] {
        let conditions = ["Ready", "Progressing", "Degraded", "Stalled"].map(|type_| {
            json!({"type": type_, "status": if hold.contains(&type_) { "True" } else { "False" }, "message": type_})
        });
        let status = json!({"observedGeneration": observed, "conditions": conditions});
        let found =
            health(&json!({"metadata": {"generation": 2}, "spec": {"state": state}, "status": status}))?;
        assert!(found.starts_with(expected), "{observed} {state} {hold:?}: {found}");
    }
    Ok(())
}

/// Installs or upgrades a chart that contains only this KvCluster, using Helm's readiness wait. Returns the KvCluster
/// as of the end of the wait.
async fn release(kind: &Kind, fields: &Value, timeout: &str) -> Result<Value> {
    let chart = TempDir::new()?;
    std::fs::create_dir(chart.path().join("templates"))?;
    std::fs::write(chart.path().join("Chart.yaml"), "{apiVersion: v2, name: shop, version: 1.0.0}")?;
    let cluster = patient_manifest("shop", 1, 1, fields);
    std::fs::write(chart.path().join("templates/shop.yaml"), format!("{cluster:#}"))?;
    let mut helm = Command::new("helm");
    helm.args([
        "upgrade",
        "--install",
        "--wait",
        "--timeout",
        timeout,
        "--namespace",
        kind.namespace(),
        "shop",
    ]);
    run(helm.arg(chart.path()))?;
    Ok(json!(kind.kvclusters().get("shop").await?))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn helm_waits_for_a_new_cluster_and_for_each_change() -> Result<()> {
    if run(Command::new("helm").args(["version", "--short"]))?.starts_with("v3") {
        assert!(std::env::var_os("CI").is_none(), "Helm 4 is needed");
        println!("did not run: Helm 3 waits for no custom resource");
        return Ok(());
    }
    let kind = Kind::new("gitops").await?;
    for fields in [json!({}), json!({"config": {"tcp-backlog": 256}, "proxy": {"replicas": 1}})] {
        let object = release(&kind, &fields, "4m").await?;
        let view: View = serde_json::from_value(object.clone()).unwrap();
        assert!(view.settled(1, 2) && view.holds("UpToDate"), "{fields}: {}", view.summary());
        assert!(health(&object)?.starts_with("Healthy"), "{object}");
    }
    // The old proxy keeps running, so the cluster stays Ready.
    let proxy = json!({"replicas": 1, "image": "kvcluster/node:that-nobody-has"});
    let failed = release(&kind, &json!({"config": {"tcp-backlog": 256}, "proxy": proxy}), "15s").await;
    assert!(failed.is_err(), "{failed:?}");
    assert!(!health(&json!(kind.kvclusters().get("shop").await?))?.starts_with("Healthy"));
    Ok(())
}
