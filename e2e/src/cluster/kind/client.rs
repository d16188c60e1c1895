//! The pod in which test clients run. Clients are started through docker, so API server outages do not affect
//! them.

use std::process::Stdio;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use serde_json::json;

use super::faults::{Container, Process};
use super::{Kind, decode, eventually};
use crate::cluster::local::output;
use crate::cluster::{Error, Result, ledger_pace};
use crate::ledger::wire::Remote;

const NAME: &str = "kv-e2e-client";
const IMAGE: &str = concat!("kvcluster/e2e:", env!("CARGO_PKG_VERSION"));
const PASSWORD_FILE: &str = "/auth/password";
const START_WITHIN: Duration = Duration::from_secs(60);

/// Starts the ledger (the workload that verifies acknowledged writes) in the client pod.
pub async fn ledger(kind: &Kind, cluster: &str, patient: bool) -> Result<Remote> {
    let client = ensure(kind, cluster).await?;
    let seed = format!("{cluster}:6379");
    let mut command =
        client.command(&["/kv-e2e", "ledger", "--seed", &seed, "--password-file", PASSWORD_FILE]);
    command.args(["--pace-us", &ledger_pace()?.as_micros().to_string()]);
    command.args(patient.then_some("--patient"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
    let mut process = command.spawn()?;
    let pipes = process.stdin.take().zip(process.stdout.take());
    let (input, output) = pipes.ok_or_else(|| Error::Unexpected("docker exec gave no pipes".into()))?;
    Ok(Remote::start(input, output, process).await?)
}

/// Builds a command that runs in the client pod, with standard input and output forwarded.
pub async fn command(kind: &Kind, cluster: &str, line: &[&str]) -> Result<tokio::process::Command> {
    Ok(ensure(kind, cluster).await?.command(line))
}

/// The client pod's process.
pub async fn process(kind: &Kind, cluster: &str) -> Result<Process> {
    ensure(kind, cluster).await?;
    Process::of(&kind.pod(NAME).await?).await
}

/// Sends one command to one node and returns the reply's text.
pub async fn query(kind: &Kind, cluster: &str, address: &str, command: &[&str]) -> Result<String> {
    let client = ensure(kind, cluster).await?;
    let mut line = vec!["/kv-e2e", "ask", "--address", address, "--password-file", PASSWORD_FILE, "--"];
    line.extend(command);
    output(client.command(&line)).await
}

/// Verifies the sample keys of every type and returns their digest. Writes them first if `fill` is set.
pub async fn stock(kind: &Kind, cluster: &str, fill: bool) -> Result<String> {
    let seed = format!("{cluster}:6379");
    let mut line = vec!["/kv-e2e", "stock", "--seed", &seed, "--password-file", PASSWORD_FILE];
    line.extend(fill.then_some("--fill"));
    output(ensure(kind, cluster).await?.command(&line)).await
}

/// Creates the pod if needed. It runs on the active operator's Kubernetes node, which tests never partition.
async fn ensure(kind: &Kind, cluster: &str) -> Result<Container> {
    ensure_on(kind, cluster, None).await
}

/// Like [`ensure`], on the Kubernetes node `host` if one is given.
pub async fn ensure_on(kind: &Kind, cluster: &str, host: Option<&str>) -> Result<Container> {
    let pods = kind.api::<Pod>();
    if pods.get_opt(NAME).await?.is_none() {
        let node = match host {
            Some(host) => host.to_owned(),
            None => kind.active_operator().await?.1,
        };
        let pod: Pod = decode(json!({
            "metadata": {"name": NAME},
            "spec": {
                "nodeName": node,
                "terminationGracePeriodSeconds": 1,
                "automountServiceAccountToken": false,
                "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
                "containers": [{
                    "name": "client",
                    "image": IMAGE,
                    "imagePullPolicy": "IfNotPresent",
                    "args": ["idle"],
                    "securityContext": {
                        "allowPrivilegeEscalation": false,
                        "readOnlyRootFilesystem": true,
                        "capabilities": {"drop": ["ALL"]},
                    },
                    "volumeMounts": [{"name": "auth", "mountPath": "/auth", "readOnly": true}],
                }],
                "volumes": [{"name": "auth", "secret": {"secretName": format!("{cluster}-auth")}}],
            },
        }))?;
        pods.create(&PostParams::default(), &pod).await?;
    }
    let pod = eventually("the client pod runs", START_WITHIN, async || {
        let pod = pods.get(NAME).await?;
        let status = pod.status.clone().unwrap_or_default();
        // The pod's Ready condition is false while its kubelet is stopped, but the container still works.
        let ready = status.container_statuses.iter().flatten().any(|container| container.ready);
        Ok(if ready { Ok(pod) } else { Err(format!("{:?} {:?}", status.phase, status.container_statuses)) })
    })
    .await?;
    Container::of(&pod)
}
