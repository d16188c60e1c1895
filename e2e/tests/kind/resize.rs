//! Changes to the CPU and memory of a running cluster, and the warnings about risky specs.

use std::time::Instant;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::{Cluster, Result, eventually, info_number, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::long::tiering;
use crate::long::volumes::told;
use crate::plain::Clients;

const NAME: &str = "shop";
const SIZE: Size = Size { shards: 1, nodes: 2 };

fn with_memory(mebibytes: u64) -> Value {
    let resources = json!({"requests": {"cpu": "10m"}, "limits": {"memory": format!("{mebibytes}Mi")}});
    patient_manifest(NAME, 1, 1, &json!({"resources": resources}))
}

/// The UID and restart count of each pod.
async fn containers(kind: &Kind) -> Result<Vec<Value>> {
    let pods = kind.pods().await?;
    Ok(pods
        .iter()
        .map(|pod| json!([pod.uid(), json!(pod.status)["containerStatuses"][0]["restartCount"]]))
        .collect())
}

/// Waits until the kubelet has applied this limit to every pod, and each node has the matching `maxmemory`.
async fn has_memory(kind: &Kind, mebibytes: u64) -> Result<()> {
    let began = Instant::now();
    eventually(&format!("a limit of {mebibytes}Mi"), SETTLE_WITHIN, async || {
        for pod in kind.pods().await? {
            let limit = json!(pod.status)["containerStatuses"][0]["resources"]["limits"]["memory"].take();
            let maxmemory =
                info_number(&kind.query(&pod.name_any(), &["INFO", "memory"]).await?, "maxmemory");
            let percent = maxmemory.unwrap_or(0) * 100 / (mebibytes << 20);
            if limit != format!("{mebibytes}Mi") || !(79..=80).contains(&percent) {
                return Ok(Err(format!("{}: {limit} and {maxmemory:?}", pod.name_any())));
            }
        }
        let view = kind.view().await?;
        Ok(if view.settled(SIZE.shards, SIZE.nodes) && view.holds("UpToDate") {
            Ok(())
        } else {
            Err(view.summary())
        })
    })
    .await?;
    println!("a limit of {mebibytes}Mi after {:.1} s", began.elapsed().as_secs_f64());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_doubles_and_halves_without_a_restart() -> Result<()> {
    let mut kind = Kind::new("resize").await?;
    kind.apply(&with_memory(96)).await?;
    let view = scenario::settled(&kind, SIZE).await?;
    let (master, before) = (view.master(0).unwrap(), containers(&kind).await?);
    let mut clients = Clients::start(&kind, "shop-master").await?;
    clients.go_on("96Mi").await?;

    kind.apply(&with_memory(192)).await?;
    has_memory(&kind, 192).await?;
    // This needs the higher limit, and leaves more page cache behind than the lower one allows.
    tiering::fill(&kind, master, 6000).await?;
    // On a slow host, a single script could run long enough for the clients to get BUSY.
    let delete = "for key = ARGV[1], ARGV[1] + 999 do redis.call('DEL', 'cold:' .. key) end return 1";
    for first in ["1000", "2000", "3000", "4000", "5000"] {
        kind.query(master, &["EVAL", delete, "0", first]).await?;
    }
    clients.go_on("192Mi").await?;

    kind.apply(&with_memory(96)).await?;
    has_memory(&kind, 96).await?;
    clients.go_on("96Mi again").await?;
    assert_eq!(clients.finish_without_errors().await?.closed, 0);
    assert_eq!(containers(&kind).await?, before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kubectl_warns_of_risky_specs() -> Result<()> {
    let (kind, directory) = (Kind::new("risks").await?, tempfile::tempdir()?);
    let quorum = json!({"acknowledge": {"mode": "Quorum"}});
    let max_lag = json!({"acknowledge": {"maxLag": "1s"}});
    let limit = json!({"limits": {"memory": "1Gi"}});
    let without_volumes =
        |policy| json!({"resources": limit, "storage": {}, "config": {"maxmemory-policy": policy}});
    let active_cache = |replicas: u8| {
        let mut fields = without_volumes("allkeys-lru");
        fields["sites"] = json!({"mode": "ActiveActive", "self": "eu", "primary": "eu", "peers": []});
        fields["replicasPerShard"] = replicas.into();
        fields
    };
    let cases = [
        (active_cache(0), Some("starts empty after every restart")),
        (active_cache(1), None),
        (json!({}), Some("no memory limit")),
        (json!({"config": {"maxmemory": 0}}), Some("no memory limit")),
        (json!({"config": {"maxmemory": "1gb"}}), None),
        (json!({"autoscaling": {"memory": {"min": "1Gi", "max": "2Gi"}}}), None),
        (json!({"resources": limit, "replication": max_lag}), Some("maxLag needs a replica")),
        (json!({"resources": limit, "replication": max_lag, "replicasPerShard": 2}), None),
        (json!({"resources": limit, "replication": quorum}), Some("Quorum needs all")),
        (json!({"resources": limit, "replication": quorum, "replicasPerShard": 2}), None),
        (
            json!({"resources": limit, "source": {"host": "127.0.0.1"}, "storage": {}}),
            Some("without volumes"),
        ),
        (json!({"resources": limit, "source": {"host": "127.0.0.1"}}), None),
        (json!({"resources": limit, "storage": {}}), Some("no volumes")),
        (without_volumes("volatile-lru"), Some("no volumes")),
        (without_volumes("allkeys-lru"), None),
    ];
    for (fields, expected) in cases {
        let file = directory.path().join("cluster.json");
        std::fs::write(&file, patient_manifest(NAME, 1, 1, &fields).to_string())?;
        let arguments = ["apply", "--dry-run=server", "--namespace", kind.namespace(), "--filename"];
        let output = Command::new("kubectl").args(arguments).arg(file).output().await?;
        let warnings = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{fields}: {warnings}");
        assert_eq!(warnings.lines().count(), expected.iter().count(), "{fields}: {warnings}");
        assert!(warnings.contains(expected.unwrap_or_default()), "{fields}: {warnings}");
    }
    Ok(())
}

mod long {
    use kv_e2e::cluster::view::View;

    use super::*;
    use crate::long::quotas::set_quota;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_new_qos_class_needs_a_rolling_update_during_which_plain_clients_get_no_error() -> Result<()> {
        let mut kind = Kind::new("qos").await?;
        let mut manifest = with_memory(96);
        kind.apply(&manifest).await?;
        scenario::settled(&kind, SIZE).await?;
        let before = containers(&kind).await?;
        let mut clients = Clients::start(&kind, "shop-master").await?;
        clients.go_on("Burstable").await?;

        manifest["spec"]["resources"] = json!({"limits": {"cpu": "300m", "memory": "96Mi"}});
        kind.apply(&manifest).await?;
        kind.wait("the reason for the restart", SETTLE_WITHIN, |view| {
            view.condition("UpToDate")
                .is_some_and(|one| one.reason == "ResizeNeedsRestart" && one.message.contains("QOS"))
        })
        .await?;
        kind.wait("the rolling update", SETTLE_WITHIN, |view| view.settled(1, 2) && view.holds("UpToDate"))
            .await?;
        assert!(containers(&kind).await?.iter().all(|container| !before.contains(container)));
        clients.go_on("Guaranteed").await?;
        clients.finish_without_errors().await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_size_that_fits_no_host_stops_no_shard() -> Result<()> {
        let size = Size { shards: 3, nodes: 1 };
        let manifest = |memory: &str| {
            let resources = json!({"requests": {"cpu": "10m"}, "limits": {"memory": memory}});
            patient_manifest(NAME, 3, 0, &json!({"resources": resources}))
        };
        let mut kind = Kind::new("oversize").await?;
        kind.apply(&manifest("96Mi")).await?;
        scenario::settled(&kind, size).await?;

        let before = containers(&kind).await?;
        kind.apply(&manifest("500Gi")).await?;
        let message = told(&kind, "Degraded", "ResourcesExceedHosts").await?;
        assert!(message.contains("500.00Gi"), "{message}");
        assert_eq!(containers(&kind).await?, before);

        // A pod that is deleted in the meantime returns with the old size.
        let deleted = kind.pod("shop-0-0").await?.uid();
        kind.delete_pod("shop-0-0", None).await?;
        eventually("the new pod runs", SETTLE_WITHIN, async || {
            let is_new = |pod: &Pod| {
                pod.name_any() == "shop-0-0"
                    && pod.uid() != deleted
                    && json!(pod.status)["phase"] == "Running"
            };
            Ok(if kind.pods().await?.iter().any(is_new) { Ok(()) } else { Err("not yet".to_owned()) })
        })
        .await?;

        kind.apply(&manifest("96Mi")).await?;
        kind.wait("the revert", SETTLE_WITHIN, |view| {
            view.settled(size.shards, size.nodes) && view.holds("UpToDate") && !view.holds("Degraded")
        })
        .await?;
        let after = containers(&kind).await?;
        assert_eq!(
            before.iter().filter(|container| after.contains(container)).count(),
            2,
            "{before:?} {after:?}"
        );
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_autoscaler_resizes_pods_and_a_new_pod_gets_the_same_size() -> Result<()> {
        let mut kind = Kind::new("autoscaling").await?;
        let mut manifest = with_memory(64);
        manifest["spec"]["autoscaling"] = json!({"memory": {"min": "64Mi", "max": "96Mi"}});
        kind.apply(&manifest).await?;
        let view = scenario::settled(&kind, SIZE).await?;
        let before = containers(&kind).await?;
        tiering::fill(&kind, view.master(0).unwrap(), 2500).await?;
        has_memory(&kind, 96).await?;
        assert_eq!(containers(&kind).await?, before);

        // GitOps applies the manifest again, this time without the bounds.
        kind.apply(&with_memory(64)).await?;
        told(&kind, "Autoscaling", "SizeKept").await?;
        kind.delete_pod("shop-0-1", None).await?;
        kind.wait("the restart", SETTLE_WITHIN, |view| !view.ready()).await?;
        scenario::settled(&kind, SIZE).await?;
        has_memory(&kind, 96).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_quota_bounds_the_autoscaler_and_edits_so_that_deleted_pods_return() -> Result<()> {
        let replace_pod = async |kind: &Kind| {
            kind.delete_pod("shop-0-1", None).await?;
            kind.wait("the restart", SETTLE_WITHIN, |view| !view.ready()).await?;
            kind.wait("the pod's return", SETTLE_WITHIN, |view| view.ready()).await
        };
        let mut kind = Kind::new("quota").await?;
        let mut manifest = with_memory(64);
        manifest["spec"]["autoscaling"] = json!({"memory": {"min": "64Mi", "max": "1Gi"}});
        kind.apply(&manifest).await?;
        let view = scenario::settled(&kind, SIZE).await?;
        // The client pod has no memory limit, so it must exist before the quota.
        kind.query(view.master(0).unwrap(), &["PING"]).await?;
        set_quota(&kind, json!({"limits.memory": "160Mi"})).await?;
        tiering::fill(&kind, view.master(0).unwrap(), 2500).await?;
        has_memory(&kind, 80).await?;
        tiering::fill(&kind, view.master(0).unwrap(), 3200).await?;
        let is_limited =
            |view: &View| view.condition("Autoscaling").is_some_and(|one| one.reason == "NamespaceLimit");
        let view = kind.wait("the limit is reported", SETTLE_WITHIN, is_limited).await?;
        let message = &view.condition("Autoscaling").unwrap().message;
        assert!(message.contains("ResourceQuota team limits limits.memory to 160Mi"), "{message}");
        replace_pod(&kind).await?;

        kind.apply(&with_memory(128)).await?;
        println!("{}", told(&kind, "Degraded", "ResourcesExceedQuota").await?);
        replace_pod(&kind).await?;
        set_quota(&kind, json!({"limits.memory": "256Mi"})).await?;
        has_memory(&kind, 128).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_closed_update_window_does_not_delay_more_memory() -> Result<()> {
        let reason = async |kind: &Kind, reason: &str| {
            kind.wait(reason, SETTLE_WITHIN, |view| {
                view.condition("UpToDate").is_some_and(|one| one.reason == reason)
            })
            .await
        };
        let mut kind = Kind::new("window").await?;
        let mut manifest = with_memory(64);
        manifest["spec"]["autoscaling"] = json!({"memory": {"min": "64Mi", "max": "96Mi"}});
        manifest["spec"]["updates"] = json!({"windows": [{"start": "0 3 29 2 *", "duration": "1h"}]});
        kind.apply(&manifest).await?;
        let view = scenario::settled(&kind, SIZE).await?;
        let before = containers(&kind).await?;

        // A change of the QoS class that is reverted leaves nothing to do.
        let mut guaranteed = manifest.clone();
        guaranteed["spec"]["resources"] = json!({"limits": {"cpu": "300m", "memory": "64Mi"}});
        kind.apply(&guaranteed).await?;
        reason(&kind, "WaitingForWindow").await?;
        kind.apply(&manifest).await?;
        reason(&kind, "AsSpecified").await?;

        manifest["spec"]["config"] = json!({"tcp-backlog": 256});
        kind.apply(&manifest).await?;
        reason(&kind, "WaitingForWindow").await?;
        let master = view.master(0).unwrap();
        tiering::fill(&kind, master, 4000).await?;
        assert_eq!(kind.query(master, &["DBSIZE"]).await?.trim(), "4000");
        assert_eq!(containers(&kind).await?, before);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_cluster_that_is_recreated_on_its_volumes_gets_its_chosen_size_back() -> Result<()> {
        let size = Size { shards: 2, nodes: 1 };
        let manifest = |least: u8| {
            let fields = json!({
                "resources": {"limits": {"memory": "64Mi"}}, "storage": {"volume": {"size": "1Gi"}},
                "autoscaling": {"shards": {"min": least, "max": 4}},
            });
            patient_manifest(NAME, 1, 0, &fields)
        };
        let mut kind = Kind::new("recreate").await?;
        kind.apply(&manifest(2)).await?;
        scenario::settled(&kind, size).await?;
        let stock = kind.stock(true).await?;
        kind.delete(SETTLE_WITHIN).await?;
        kind.apply(&manifest(1)).await?;
        scenario::settled(&kind, size).await?;
        assert_eq!(kind.stock(false).await?, stock);
        Ok(())
    }
}
