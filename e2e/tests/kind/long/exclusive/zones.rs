//! Puts the workers of the kind cluster in zones.

use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use kv_e2e::cluster::Result;
use kv_e2e::cluster::kind::Kind;

use crate::long::volumes::run;

pub const ZONE: &str = "topology.kubernetes.io/zone";

/// A guard that removes the zone labels, which other tests do not expect.
pub struct Zones;

impl Zones {
    pub async fn assign(workers: &[String], zones: &[&str]) -> Result<Self> {
        assert_eq!(workers.len(), zones.len(), "{workers:?}");
        let guard = Self;
        for (worker, zone) in workers.iter().zip(zones) {
            run(&["kubectl", "label", "node", "--overwrite", worker, &format!("{ZONE}={zone}")]).await?;
        }
        Ok(guard)
    }
}

impl Drop for Zones {
    fn drop(&mut self) {
        let _tried = std::process::Command::new("kubectl")
            .args(["label", "nodes", "--all", &format!("{ZONE}-")])
            .output();
    }
}

/// The names of the Kubernetes nodes that match a label selector.
pub async fn hosts(kind: &Kind, selector: &str) -> Result<Vec<String>> {
    let nodes = Api::<Node>::all(kind.client()).list(&ListParams::default().labels(selector)).await?;
    Ok(nodes.iter().map(ResourceExt::name_any).collect())
}

pub async fn workers(kind: &Kind) -> Result<Vec<String>> {
    hosts(kind, "!node-role.kubernetes.io/control-plane").await
}
