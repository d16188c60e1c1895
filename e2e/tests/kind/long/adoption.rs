//! A KvCluster on Kubernetes that takes over from a running redis-server under load.

use std::process::Stdio;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::api::PostParams;
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, eventually, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};

const NAME: &str = "shop";
const SIZE: Size = Size { shards: 1, nodes: 2 };
const PASSWORD: &str = "closed";
const KEYS: usize = 100_000;

fn spec(source: Option<&str>) -> Value {
    let source = source.map(|host| json!({"source": {"host": host, "secretRef": {"name": "old"}}}));
    patient_manifest(NAME, SIZE.shards, SIZE.nodes - 1, &source.unwrap_or(json!({})))
}

/// Starts a redis-server as a pod, and returns its address.
async fn redis(kind: &Kind) -> Result<String> {
    let pod: Pod = serde_json::from_value(json!({
        "metadata": {"name": "old"},
        "spec": {
            "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": false,
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [{
                "name": "redis",
                "image": concat!("kvcluster/e2e:", env!("CARGO_PKG_VERSION")),
                "imagePullPolicy": "IfNotPresent",
                "command": ["/redis/redis-server"],
                "args": [
                    "--requirepass", PASSWORD, "--save", "", "--dir", "/tmp", "--repl-diskless-sync-delay", "0",
                ],
                "env": [{"name": "LD_LIBRARY_PATH", "value": "/redis"}],
                "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
            }],
        },
    }))
    .unwrap();
    kind.api::<Pod>().create(&PostParams::default(), &pod).await?;
    eventually("redis-server runs", SETTLE_WITHIN, async || {
        let status = kind.pod("old").await?.status.unwrap_or_default();
        let runs = status.phase.as_deref() == Some("Running");
        Ok(status.pod_ip.clone().filter(|_| runs).ok_or_else(|| format!("{status:?}")))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redis_server_is_taken_over_from_under_load_and_nothing_is_lost() -> Result<()> {
    let mut kind = Kind::new("adoption").await?;
    let secret: Secret =
        serde_json::from_value(json!({"metadata": {"name": "old"}, "stringData": {"password": PASSWORD}}))
            .unwrap();
    kind.api::<Secret>().create(&PostParams::default(), &secret).await?;
    let source = redis(&kind).await?;
    kind.apply(&spec(Some(&source))).await?;
    let follows = |view: &View| {
        let reason = view.condition("Adopting").map(|it| it.reason.as_str());
        let link = view.status.shards.first().and_then(|shard| shard.source.as_ref());
        let lag = link.and_then(|source| source.lag_bytes);
        reason == Some("FollowingSource") && lag.is_some_and(|bytes| bytes < 1 << 20)
    };
    kind.wait("it follows", SETTLE_WITHIN, follows).await?;

    // Start a client that writes to the old server, and switches over when that server pauses writes.
    let (from, keys) = (format!("{source}:6379"), KEYS.to_string());
    let nodes = [0, 1].map(|node| format!("{NAME}-0-{node}.{NAME}-nodes:6379"));
    let mut command = kind
        .client_command(&[
            "/kv-e2e",
            "turnover",
            "--source",
            &from,
            "--source-password",
            PASSWORD,
            "--keys",
            &keys,
            "--node",
            &nodes[0],
            "--node",
            &nodes[1],
            "--password-file",
            "/auth/password",
        ])
        .await?;
    let mut client = command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
    let mut said = BufReader::new(client.stdout.take().expect("its output")).lines();
    let filled = tokio::time::timeout(SETTLE_WITHIN, said.next_line()).await.expect("in time")?;
    assert_eq!(filled.as_deref(), Some("filled"), "{}", errors(client).await);
    kind.wait("it follows with all keys", SETTLE_WITHIN, follows).await?;
    kind.apply(&spec(None)).await?;

    let judged = tokio::time::timeout(Duration::from_secs(300), said.next_line()).await.expect("in time")?;
    let errors = errors(client).await;
    let judged = judged.unwrap_or_else(|| panic!("the client failed: {errors}"));
    println!("{judged}");
    assert!(judged.contains(" 0 missing"), "{judged}; {errors}");
    let view = scenario::settled(&kind, SIZE).await?;
    assert!(view.condition("Adopting").is_none(), "{}", view.summary());
    Ok(())
}

/// Reads the client's standard error until it exits.
async fn errors(mut client: tokio::process::Child) -> String {
    let mut text = String::new();
    if let Some(mut stderr) = client.stderr.take() {
        let _read = stderr.read_to_string(&mut text).await;
    }
    text
}
