//! The chart's CRD preserves unknown fields, and its admission policy rejects them.

use kube::api::{Patch, PatchParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Result, manifest};
use serde_json::{Value, json};

/// Returns the API server's error for a cluster with these fields. Empty if the cluster is
/// accepted.
pub async fn refusal(kind: &Kind, fields: &Value) -> String {
    let (parameters, cluster) = (PatchParams::apply("test").dry_run(), manifest("typo", 1, 1, fields));
    let applied = kind.kvclusters().patch("typo", &parameters, &Patch::Apply(cluster)).await;
    applied.err().map(|error| error.to_string().replace('\\', "")).unwrap_or_default()
}

#[tokio::test]
async fn a_misspelt_field_is_refused_by_its_path() -> Result<()> {
    let kind = Kind::new("typos").await?;
    let user = json!({"name": "a", "passwordsFrom": [{"secretRef": {"name": "a", "kye": "b"}}]});
    for (fields, path) in [
        (json!({"tsl": {}}), "spec.tsl"),
        (json!({"tls": {"plainText": "Allow"}}), "spec.tls.plainText"),
        (json!({"users": [user]}), "spec.users[].passwordsFrom[].secretRef.kye"),
        (json!({"podTemplate": {"labels": {}}, "proxy": null}), "spec.podTemplate.labels"),
    ] {
        let refusal = refusal(&kind, &fields).await;
        assert!(refusal.contains(&format!("unknown field \"{path}\"")), "{path}: {refusal}");
    }
    let pod = json!({"spec": {"hostAliases": [], "containers": [{"name": "node", "env": []}]}});
    assert_eq!(refusal(&kind, &json!({"podTemplate": pod, "config": {"timeout": 1}})).await, "");
    Ok(())
}
