//! Proxy behavior and cluster status while a shard, a Kubernetes node or the operator is down.

use std::collections::BTreeSet;
use std::time::Instant;

use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::kind::absent::NoOperator;
use kv_e2e::cluster::kind::faults::Fault;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Programs, Result, eventually, manifest, patient_manifest};
use kv_e2e::scenario::SETTLE_WITHIN;
use serde_json::{Value, json};
use tokio::process::Command;

/// Waits until the cluster has converged with two ready proxies.
async fn settled(kind: &Kind, shards: usize, nodes: usize) -> Result<View> {
    let is_settled = |view: &View| view.settled(shards, nodes) && view.proxy(2).is_some();
    kind.wait("nodes and proxies as specified", SETTLE_WITHIN, is_settled).await
}

async fn proxy_pods(kind: &Kind) -> Result<Vec<Pod>> {
    Ok(kind.api::<Pod>().list(&ListParams::default().labels("kvcluster.io/proxy-of=shop")).await?.items)
}

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

fn machine(pod: &Pod) -> String {
    pod.spec.as_ref().unwrap().node_name.clone().unwrap()
}

/// Sends a command over a new connection to the Service of the proxies. Returns the reply or the error.
async fn query_on_new_connection(kind: &Kind, command: &[&str]) -> Result<String> {
    // Connect by IP address, since DNS may be running on the failed Kubernetes node.
    let ip = kind.api::<Service>().get("shop-proxy").await?.spec.unwrap().cluster_ip.unwrap();
    let address = format!("{ip}:6379");
    let query = ["/kv-e2e", "ask", "--address", &address, "--password-file", "/auth/password", "--"];
    let output = kind.client_command(&[&query, command].concat()).await?.output().await?;
    Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned())
}

async fn until_written(kind: &Kind, key: &str) -> Result<()> {
    eventually("a write succeeds", SETTLE_WITHIN, async || {
        let reply = query_on_new_connection(kind, &["SET", key, "1"]).await?;
        Ok(if reply == "OK" { Ok(()) } else { Err(reply) })
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxies_are_on_two_machines_after_each_update() -> Result<()> {
    let mut kind = Kind::new("proxy-spread").await?;
    kind.apply(&patient_manifest("shop", 1, 0, &json!({"proxy": {}, "storage": {}}))).await?;
    let mut earlier = BTreeSet::new();
    for round in 0..4 {
        let pods = eventually("two new proxies are ready", SETTLE_WITHIN, async || {
            let mut pods = proxy_pods(&kind).await?;
            pods.retain(|pod| is_ready(pod) && !earlier.contains(&pod.name_any()));
            Ok(if pods.len() == 2 { Ok(pods) } else { Err(format!("{} are", pods.len())) })
        })
        .await?;
        assert_ne!(machine(&pods[0]), machine(&pods[1]), "after {round} updates");
        earlier.extend(pods.iter().map(ResourceExt::name_any));
        kind.api::<Deployment>().restart("shop-proxy").await?;
    }
    kind.wait("Spread", SETTLE_WITHIN, |view| view.holds("Spread")).await?;

    let only = json!({"nodeSelector": {"kubernetes.io/hostname": kind.worker_of("shop-0-0").await?}});
    kind.apply(&patient_manifest("shop", 1, 0, &json!({"proxy": {}, "storage": {}, "scheduling": only})))
        .await?;
    let names_proxies = |view: &View| {
        view.condition("Spread").is_some_and(|it| it.status == "False" && it.message.contains("proxies"))
    };
    kind.wait("Spread names the proxies", SETTLE_WITHIN, names_proxies).await.map(drop)
}

/// What `kubectl kv` prints to stdout and to stderr for this user.
async fn as_user(kind: &Kind, user: &str, arguments: &[&str]) -> Result<(String, String)> {
    let config = Command::new("kubectl").args(["config", "view", "--raw", "-o", "json"]).output().await?;
    let mut config: Value = serde_json::from_slice(&config.stdout).unwrap();
    config["users"][0]["user"]["as"] = json!(user);
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, config.to_string())?;
    let mut plugin = Command::new(Programs::find()?.path("kubectl-kv"));
    let output =
        plugin.env("KUBECONFIG", file.path()).args(arguments).args(["-n", kind.namespace()]).output();
    let output = output.await?;
    Ok((String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_that_is_wanted_back_while_it_is_removed_raises_no_alarm() -> Result<()> {
    let retained = json!({"storage": {"volume": {"size": "1Gi"}}});
    let mut kind = Kind::new("shard-back").await?;
    kind.apply(&patient_manifest("shop", 2, 2, &retained)).await?;
    kind.wait("two shards", SETTLE_WITHIN, |view| view.settled(2, 3)).await?;
    kind.apply(&patient_manifest("shop", 1, 2, &retained)).await?;
    eventually("the StatefulSet is deleted", SETTLE_WITHIN, async || {
        let set = kind.api::<StatefulSet>().get_opt("shop-1").await?;
        let stays = set.is_some_and(|set| set.metadata.deletion_timestamp.is_none());
        Ok(if stays { Err("it is there".into()) } else { Ok(()) })
    })
    .await?;
    kind.apply(&patient_manifest("shop", 2, 2, &retained)).await?;
    let is_back = |view: &View| {
        let is_calm = view.status.conditions.iter().all(|condition| condition.reason != "NoQuorum");
        assert!(is_calm && !view.holds("Degraded"), "{}", view.summary());
        view.settled(2, 3)
    };
    kind.wait("two shards again", SETTLE_WITHIN, is_back).await.map(drop)
}

mod exclusive {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn alone_the_other_proxy_serves_new_clients_when_a_machine_freezes() -> Result<()> {
        /// Enough consecutive connections that they are unlikely to all avoid the frozen proxy by chance.
        const IN_A_ROW: usize = 12;
        let mut kind = Kind::new("frozen-machine").await?;
        kind.apply(&manifest("shop", 1, 2, &json!({"proxy": {}, "storage": {}}))).await?;
        settled(&kind, 1, 3).await?;
        until_written(&kind, "a").await?;
        let spared = kind.worker_of("kv-e2e-client").await?;
        let proxy = proxy_pods(&kind).await?.into_iter().find(|pod| machine(pod) != spared).unwrap();

        let (fault, began) = (Fault::frozen_machine(&machine(&proxy)).await?, Instant::now());
        let view = kind.wait("Degraded", SETTLE_WITHIN, |view| view.holds("Degraded")).await?;
        println!("after {:?}: {}", began.elapsed(), view.summary());
        let stays_degraded = async || -> Result<View> {
            let view = kind.view().await?;
            assert!(
                view.holds("Degraded") && !view.ready(),
                "after {:?}: {}",
                began.elapsed(),
                view.summary()
            );
            Ok(view)
        };
        until_written(&kind, "a").await?;
        println!("a new client was served after {:.1?}", began.elapsed());
        eventually("Kubernetes finds the machine not Ready", SETTLE_WITHIN, async || {
            stays_degraded().await?;
            let status = Api::<Node>::all(kind.client()).get(&machine(&proxy)).await?.status.unwrap();
            let is_ready =
                status.conditions.iter().flatten().any(|it| it.type_ == "Ready" && it.status == "True");
            Ok(if is_ready { Err("it is Ready".into()) } else { Ok(()) })
        })
        .await?;
        let marked = began.elapsed();
        eventually("Kubernetes takes the proxy out of its Service", SETTLE_WITHIN, async || {
            stays_degraded().await?;
            Ok(if is_ready(&kind.pod(&proxy.name_any()).await?) { Err("it is ready".into()) } else { Ok(()) })
        })
        .await?;
        let left = began.elapsed();
        let served = eventually("all new clients are served", SETTLE_WITHIN, async || {
            let since = began.elapsed();
            for _ in 0..IN_A_ROW {
                stays_degraded().await?;
                let reply = query_on_new_connection(&kind, &["SET", "a", "1"]).await?;
                if reply != "OK" {
                    return Ok(Err(reply));
                }
            }
            Ok(Ok(since))
        })
        .await?;
        println!("the machine was not Ready after {marked:.1?}, and its proxy after {left:.1?}");
        println!("all new clients were served from {served:.1?} on");
        let view = stays_degraded().await?;
        assert!(
            view.condition("Degraded").unwrap().message.contains(&proxy.name_any()),
            "{}",
            view.summary()
        );
        drop(fault);
        settled(&kind, 1, 3).await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn alone_an_old_status_is_not_shown_as_the_present_one() -> Result<()> {
        let mut kind = Kind::new("old-status").await?;
        kind.apply(&patient_manifest("shop", 1, 0, &json!({"storage": {}}))).await?;
        // Both users may only view the namespace. Service accounts may read the operator's Lease, too.
        let (person, viewer) = ("person", format!("system:serviceaccount:{}:default", kind.namespace()));
        let bind = ["create", "rolebinding", "viewers", "--clusterrole=view", "-n", kind.namespace()];
        let users = ["--user", person, "--user", &viewer];
        assert!(Command::new("kubectl").args(bind).args(users).output().await?.status.success());
        kind.wait("as specified", SETTLE_WITHIN, |view| view.settled(1, 1)).await?;
        let (shown, _) = as_user(&kind, &viewer, &["status"]).await?;
        assert!(shown.starts_with("NAME"), "{shown}");
        let (shown, _) = as_user(&kind, person, &["status"]).await?;
        assert!(
            shown.starts_with("Warning: the status may be stale") && shown.contains("leaseReaders"),
            "{shown}"
        );

        let absent = NoOperator::begin(&kind).await?;
        let scale = ["scale", "statefulset", "shop-0", "--replicas=0", "-n", kind.namespace()];
        assert!(Command::new("kubectl").args(scale).output().await?.status.success());
        eventually("the pod is gone", SETTLE_WITHIN, async || {
            Ok(if kind.pods().await?.is_empty() { Ok(()) } else { Err("it is there".into()) })
        })
        .await?;
        let (shown, _) = as_user(&kind, &viewer, &["status"]).await?;
        println!("{shown}\n{}", kind.view().await?.summary());
        assert!(shown.starts_with("Warning: no operator has been active since "), "{shown}");
        assert_eq!(kind.view().await?.condition("Ready").unwrap().status, "Unknown");
        let (json, _) = as_user(&kind, &viewer, &["status", "shop", "-o", "json"]).await?;
        let caveats = serde_json::from_str::<Value>(&json).unwrap()["caveats"].take();
        assert_eq!([&caveats[0]["reason"], &caveats[1]["reason"]], ["NoOperator", "PodsMissing"], "{json}");
        for command in [&["slots", "shop"][..], &["receipts", "shop"], &["plan", "shop", "--shards", "2"]] {
            let (_, warnings) = as_user(&kind, &viewer, command).await?;
            assert!(warnings.starts_with("Warning: no operator"), "{command:?}: {warnings}");
        }
        absent.end().await?;
        kind.wait("as specified again", SETTLE_WITHIN, |view| view.settled(1, 1)).await.map(drop)
    }
}
