//! A cluster whose `spec.image` pins the nodes to the first release.

use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::json;

use super::{earlier, warned};

const SIZE: Size = Size { shards: 1, nodes: 2 };

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_and_a_new_password_wait_for_a_newer_image() -> Result<()> {
    earlier("9ba4bab", &["node"])?;
    let image = "kvcluster/node:9ba4bab";
    let mut kind = Kind::new("old-image").await?;
    kind.apply(&patient_manifest("shop", 1, 1, &json!({"image": image}))).await?;
    scenario::settled(&kind, SIZE).await?;

    let password = Patch::Merge(json!({"stringData": {"password": "another"}}));
    kind.api::<Secret>().patch("shop-auth", &PatchParams::default(), &password).await?;
    kind.apply(&patient_manifest("shop", 1, 1, &json!({"image": image, "tls": {}}))).await?;
    let names_both = |view: &View| {
        let message = view.condition("Degraded").map(|one| one.message.as_str()).unwrap_or_default();
        message.contains("too old for TLS") && message.contains("the new password in Secret shop-auth")
    };
    let view = kind.wait("both are refused", SETTLE_WITHIN, names_both).await?;
    assert!(view.holds("UpToDate"), "no pod is replaced: {}", view.summary());

    kind.apply(&patient_manifest("shop", 1, 1, &json!({"tls": {}}))).await?;
    let is_secure = |view: &View| view.settled(SIZE.shards, SIZE.nodes) && view.holds("Secure");
    kind.wait("new nodes with TLS", SETTLE_WITHIN * 3, is_secure).await?;
    kind.apply(&patient_manifest("shop", 1, 1, &json!({}))).await?;
    warned(&kind, "TlsRemoved").await
}
