//! Flux's apply, drift detection and health check.

use std::path::Path;
use std::process::{Command, Output};

use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Result, patient_manifest};
use serde_json::{Value, json};

use super::{file_of, get, install, kubectl};

fn reconcile(flux: &Path, namespace: &str, fields: &Value, timeout: &str) -> Result<Output> {
    let mut cluster = patient_manifest("shop", 1, 1, fields);
    cluster["metadata"]["namespace"] = json!(namespace);
    Ok(Command::new(flux).args(["-timeout", timeout]).stdin(file_of(&[cluster])?.into_file()).output()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flux_waits_for_each_change_and_sees_no_drift() -> Result<()> {
    let (flux, kind) = (install("flux")?.join("flux"), Kind::new("flux").await?);
    let namespace = kind.namespace();
    // Returns the KvCluster's annotations.
    let converge = |fields: &Value, action: &str| -> Result<Value> {
        let output = reconcile(&flux, namespace, fields, "4m")?;
        assert!(
            output.status.success() && output.stdout.trim_ascii().ends_with(action.as_bytes()),
            "{output:?}"
        );
        let mut object = get(namespace, "kvcluster/shop")?;
        let view: View = serde_json::from_value(object.clone()).unwrap();
        assert!(view.settled(1, 2) && view.holds("UpToDate"), "{fields}: {}", view.summary());
        Ok(object["metadata"]["annotations"].take())
    };
    let mut fields = json!({
        "resources": {"requests": {"cpu": "0.1"}, "limits": {"memory": "128Mi"}},
        "storage": {"volume": {"size": "1Gi", "maxSize": "2Gi"}},
        "config": {"maxmemory-policy": "allkeys-lru", "maxclients": 1000},
    });
    let annotations = converge(&fields, "created")?;
    assert!(annotations.is_object(), "the operator keeps its state in annotations");
    assert_eq!(converge(&fields, "unchanged")?, annotations);

    kubectl(&[
        "patch",
        "-n",
        namespace,
        "kvcluster/shop",
        "--type=merge",
        "-p",
        r#"{"spec":{"state":"Paused"}}"#,
    ])?;
    converge(&fields, "configured")?;
    assert_ne!(get(namespace, "kvcluster/shop")?["spec"]["state"], "Paused");

    fields["config"]["tcp-backlog"] = json!(256);
    converge(&fields, "configured")?;

    fields["image"] = json!("127.0.0.1:1/absent:1");
    let failed = reconcile(&flux, namespace, &fields, "20s")?;
    assert!(String::from_utf8_lossy(&failed.stderr).contains("timeout waiting for"), "{failed:?}");
    Ok(())
}
