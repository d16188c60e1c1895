//! Temporary outages of the operators or the API server. Each guard also restores its component on drop,
//! because the next test needs it.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use super::faults::docker;
use super::{Kind, OPERATOR_NAMESPACE, POLL, eventually};
use crate::cluster::{Error, Result};

const OPERATORS: &str = "app.kubernetes.io/component=operator";
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// Timeout for a component to stop or come back.
const WITHIN: Duration = Duration::from_secs(120);

/// A guard that keeps the operator Deployment scaled to zero.
pub struct NoOperator {
    deployments: Api<Deployment>,
    name: String,
    /// The original replica count, or `None` once restored.
    replicas: Option<i32>,
}

impl NoOperator {
    /// Scales the operator to zero and waits for its pods to disappear.
    ///
    /// # Errors
    /// If the Deployment does not exist or its pods do not terminate.
    pub async fn begin(kind: &Kind) -> Result<Self> {
        let deployments: Api<Deployment> = Api::namespaced(kind.client(), OPERATOR_NAMESPACE);
        let operators = ListParams::default().labels(OPERATORS);
        let found = deployments.list(&operators).await?.items.into_iter().next();
        let found =
            found.ok_or_else(|| Error::Unexpected(format!("{OPERATOR_NAMESPACE} has no operator")))?;
        let replicas = found.spec.as_ref().and_then(|spec| spec.replicas);
        let absent = Self { deployments, name: found.name_any(), replicas };
        absent.scale(0).await?;
        let pods: Api<Pod> = Api::namespaced(kind.client(), OPERATOR_NAMESPACE);
        eventually("every operator is gone", WITHIN, async || {
            let left = pods.list(&operators).await?.items;
            let names: Vec<_> = left.iter().map(ResourceExt::name_any).collect();
            Ok(if names.is_empty() { Ok(()) } else { Err(format!("{names:?}")) })
        })
        .await?;
        Ok(absent)
    }

    /// Restores the original number of operator replicas.
    ///
    /// # Errors
    /// If the API request fails.
    pub async fn end(mut self) -> Result<()> {
        if let Some(replicas) = self.replicas {
            self.scale(replicas).await?;
        }
        self.replicas = None;
        Ok(())
    }

    async fn scale(&self, replicas: i32) -> Result<()> {
        let scale = Patch::Merge(json!({"spec": {"replicas": replicas}}));
        self.deployments.patch_scale(&self.name, &PatchParams::default(), &scale).await?;
        Ok(())
    }
}

impl Drop for NoOperator {
    fn drop(&mut self) {
        if let Some(replicas) = self.replicas {
            let scale = ["scale", "deployment", &self.name, "--namespace", OPERATOR_NAMESPACE];
            // Best-effort cleanup after a failed test.
            let _tried = Command::new("kubectl").args(scale).arg(format!("--replicas={replicas}")).status();
        }
    }
}

/// The name of the only control plane.
async fn control_plane(kind: &Kind) -> Result<String> {
    let nodes: Api<Node> = Api::all(kind.client());
    let nodes = nodes.list(&ListParams::default().labels(CONTROL_PLANE)).await?.items;
    let [node] = nodes.as_slice() else {
        return Err(Error::Unexpected(format!("expected one control plane, found {}", nodes.len())));
    };
    Ok(node.name_any())
}

/// Freezes the API server for `length`. A script on the control plane resumes it, even if the caller has
/// exited.
///
/// # Errors
/// If there is more than one control plane, or docker fails.
pub async fn stall_api_server(kind: &Kind, length: Duration) -> Result<()> {
    let seconds = length.as_secs();
    let script = format!("pid=$(pidof kube-apiserver); kill -STOP $pid; sleep {seconds}; kill -CONT $pid");
    docker(&["exec", &control_plane(kind).await?, "sh", "-ec", &script]).await.map(drop)
}

/// A guard that keeps the API server stopped.
pub struct NoApiServer {
    /// The control plane; `None` once the API server is back.
    node: Option<String>,
}

/// The shell command that removes or restores the API server's static pod manifest.
fn manifest(there: bool) -> &'static str {
    match there {
        false => "mv /etc/kubernetes/manifests/kube-apiserver.yaml /etc/kubernetes/",
        true => "mv /etc/kubernetes/kube-apiserver.yaml /etc/kubernetes/manifests/",
    }
}

impl NoApiServer {
    /// Stops the API server and waits for it to exit.
    ///
    /// # Errors
    /// If there is more than one control plane, docker fails, or the API server keeps running.
    pub async fn begin(kind: &Kind) -> Result<Self> {
        let node = control_plane(kind).await?;
        docker(&["exec", &node, "sh", "-ec", manifest(false)]).await?;
        let absent = Self { node: Some(node.clone()) };
        eventually("the API server is gone", WITHIN, async || {
            let left = docker(&["exec", &node, "sh", "-c", "pidof kube-apiserver || [ $? = 1 ]"]).await?;
            Ok(if left.trim().is_empty() { Ok(()) } else { Err(left) })
        })
        .await?;
        Ok(absent)
    }

    /// Restarts the API server and waits until it responds.
    ///
    /// # Errors
    /// If docker fails or the API server does not come back.
    pub async fn end(mut self, kind: &Kind) -> Result<()> {
        if let Some(node) = &self.node {
            docker(&["exec", node, "sh", "-ec", manifest(true)]).await?;
        }
        self.node = None;
        eventually("the API server answers", WITHIN, async || {
            kind.kvclusters().list(&ListParams::default()).await?;
            Ok(Ok(()))
        })
        .await
    }
}

impl Drop for NoApiServer {
    fn drop(&mut self) {
        let Some(node) = self.node.take() else { return };
        // Best-effort cleanup after a failed test.
        let _tried = Command::new("docker").args(["exec", &node, "sh", "-ec", manifest(true)]).status();
        // Wait for the API server, which later destructors need for their cleanup.
        let began = Instant::now();
        let answers = || {
            let mut kubectl = Command::new("kubectl");
            kubectl.args(["get", "--raw=/readyz", "--request-timeout=2s"]);
            let status = kubectl.stdout(Stdio::null()).stderr(Stdio::null()).status();
            status.is_ok_and(|status| status.success())
        };
        while !answers() && began.elapsed() < WITHIN {
            std::thread::sleep(POLL);
        }
    }
}
