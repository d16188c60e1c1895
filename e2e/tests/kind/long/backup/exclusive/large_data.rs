//! The [`large_data`] scenario in namespaces whose LimitRange gives every container 256Mi.

use k8s_openapi::api::core::v1::{LimitRange, Pod, Secret};
use kube::ResourceExt;
use kube::api::{ListParams, PostParams};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Cluster, Result};
use kv_e2e::large_data::{self, Environment};
use kv_e2e::scenario::SETTLE_WITHIN;
use serde_json::{Value, from_value, json};
use tokio::process::Command;

use crate::long::backup::s3::S3;

const MEGABYTES: usize = 420;
const LIMIT: &str = "256Mi";

struct Namespaces {
    s3: S3,
    store: Value,
    pod_template: Value,
    password: String,
}

impl Environment for Namespaces {
    type Cluster = Kind;

    fn store(&self) -> Value {
        self.store.clone()
    }

    async fn create(&mut self, manifest: Value) -> Result<Kind> {
        let mut kind = Kind::new("large-data").await?;
        self.s3.introduce(&kind).await?;
        let limits = json!([{"type": "Container", "default": {"memory": LIMIT}, "max": {"memory": LIMIT}}]);
        let range = from_value(json!({"metadata": {"name": "memory"}, "spec": {"limits": limits}})).unwrap();
        kind.api::<LimitRange>().create(&PostParams::default(), &range).await?;
        for name in ["peer", "shop-auth"] {
            let secret = json!({"metadata": {"name": name}, "stringData": {"password": self.password}});
            kind.api::<Secret>().create(&PostParams::default(), &from_value(secret).unwrap()).await?;
        }
        self.apply(&mut kind, manifest).await?;
        Ok(kind)
    }

    async fn apply(&self, kind: &mut Kind, mut manifest: Value) -> Result<()> {
        // Tiering requires a limit in the spec. The proxy and kv-backup get theirs from the LimitRange.
        manifest["spec"]["resources"] = json!({"limits": {"memory": LIMIT}});
        manifest["spec"]["podTemplate"] = self.pod_template.clone();
        manifest["spec"]["auth"] = json!({"secretRef": {"name": "shop-auth"}});
        kind.apply(&manifest).await
    }

    fn address(&self, kind: &Kind) -> String {
        format!("shop.{}.svc.cluster.local:6379", kind.namespace())
    }

    async fn client(&self, kind: &Kind) -> Result<Command> {
        kind.wait("a ready proxy", SETTLE_WITHIN, |view| view.proxy(1).is_some()).await?;
        kind.client_command(&[
            "/kv-e2e",
            "large-data",
            "--address=shop-proxy:6379",
            "--password-file=/auth/password",
        ])
        .await
    }

    async fn check_memory(&self, kind: &Kind) -> Result<()> {
        for pod in kind.api::<Pod>().list(&ListParams::default()).await? {
            for container in pod.spec.iter().flat_map(|spec| &spec.containers) {
                let limit = container.resources.as_ref().and_then(|it| it.limits.as_ref()?.get("memory"));
                assert_eq!(limit.map(|it| it.0.as_str()), Some(LIMIT), "{}", pod.name_any());
            }
            let mut containers =
                pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
            assert!(containers.all(|it| it.restart_count == 0), "{}: {:?}", pod.name_any(), pod.status);
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_data_than_memory_is_read_resharded_copied_and_restored() -> Result<()> {
    let kind = Kind::new("large-data-store").await?;
    let s3 = S3::start(&kind).await?;
    let (store, pod_template) = s3.introduce(&kind).await?;
    let password = format!("{:032x}", fastrand::u128(..));
    large_data::run(&mut Namespaces { s3, store, pod_template, password }, MEGABYTES).await
}
