//! Provokes each problem with pods and volumes, and follows the advice in the status until the cluster has healed.
//!
//! `volumes` does the same for deleted, lost and unused PVCs, `storage` for `VolumeSizeRefused`, `resize` for
//! `ResourcesExceedHosts`, `quotas` for the changes that are withheld, and `exclusive::advice` for hosts and zones.

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;
use kube::api::PostParams;
use kv_e2e::cluster::kind::Kind;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::{Value, json};

use super::quotas::{degraded, manifest, set_quota, set_range};
use super::storage::{EXPANDABLE, create_class};
use super::tiering;
use super::volumes::{obey, run};

const SIZE: Size = Size { shards: 1, nodes: 2 };

pub async fn healed(kind: &Kind) -> Result<()> {
    let is_healed = |view: &View| view.settled(SIZE.shards, SIZE.nodes) && view.holds("UpToDate");
    kind.wait("the cluster heals", SETTLE_WITHIN, is_healed).await.map(drop)
}

/// Creates a cluster with the `wrong` fields. The message must name `field`, which the second manifest then corrects.
async fn correct(mut kind: Kind, wrong: Value, reason: &str, field: &str) -> Result<()> {
    kind.apply(&manifest(1, &wrong)).await?;
    degraded(&kind, reason, field).await?;
    kind.apply(&manifest(1, &json!({}))).await?;
    healed(&kind).await
}

fn sidecar(container: Value) -> Value {
    let mut all = json!({
        "name": "sidecar", "image": concat!("kvcluster/e2e:", env!("CARGO_PKG_VERSION")), "imagePullPolicy": "Never",
        "args": ["idle"], "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
    });
    all.as_object_mut().unwrap().extend(serde_json::from_value::<serde_json::Map<_, _>>(container).unwrap());
    json!({"podTemplate": {"spec": {"containers": [all]}}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn correcting_the_named_field_heals_pods_that_cannot_be_created_or_scheduled() -> Result<()> {
    let new = async || Kind::new("advice").await;
    let (counted, limited) = (new().await?, new().await?);
    set_quota(&counted, json!({"pods": "2"})).await?;
    set_range(&limited, json!([{"type": "PersistentVolumeClaim", "max": {"storage": "1Gi"}}])).await?;
    let scheduling = |fields: Value| json!({"scheduling": fields});
    let volume = |fields: Value| json!({"storage": {"volume": fields}});
    let cases = [
        (counted, json!({"replicasPerShard": 2}), "PodRefused", "spec.replicasPerShard"),
        (limited, volume(json!({"size": "2Gi"})), "PodRefused", "spec.storage.volume.size"),
        (
            new().await?,
            scheduling(json!({"priorityClassName": "absent"})),
            "PodRefused",
            "spec.scheduling.priorityClassName",
        ),
        (
            new().await?,
            scheduling(json!({"nodeSelector": {"pool": "absent"}})),
            "Unschedulable",
            "spec.scheduling.nodeSelector",
        ),
        (
            new().await?,
            json!({"resources": {"requests": {"cpu": "900"}}}),
            "Unschedulable",
            "spec.resources.requests",
        ),
    ];
    let all = cases.map(|(kind, wrong, reason, field)| correct(kind, wrong, reason, field));
    futures::future::try_join_all(all).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn correcting_the_named_field_heals_pods_that_do_not_start() -> Result<()> {
    let absent = json!({"name": "absent"});
    let mut unmounted = sidecar(json!({"volumeMounts": [{"name": "extra", "mountPath": "/extra"}]}));
    unmounted["podTemplate"]["spec"]["volumes"] = json!([{"name": "extra", "configMap": absent}]);
    let cases = [
        (json!({"image": "127.0.0.1:1/absent:1"}), "ImageNotPulled", "spec.image"),
        (unmounted, "MountFailed", "spec.podTemplate"),
        (sidecar(json!({"envFrom": [{"configMapRef": absent}]})), "PodNotStarting", "spec.podTemplate"),
        (sidecar(json!({"args": ["absent"]})), "CrashLoop", "spec.podTemplate"),
        (
            json!({"proxy": {"replicas": 1, "image": "127.0.0.1:1/absent:1"}}),
            "ProxyNotStarted",
            "spec.proxy.image",
        ),
    ];
    let all = cases
        .map(async |(wrong, reason, field)| correct(Kind::new("advice").await?, wrong, reason, field).await);
    futures::future::try_join_all(all).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_secret_or_storage_class_can_be_supplied() -> Result<()> {
    let secret = async {
        let mut kind = Kind::new("advice").await?;
        kind.apply(&manifest(1, &json!({"auth": {"secretRef": {"name": "login"}}}))).await?;
        degraded(&kind, "SecretMissing", "Secret login").await?;
        let secret = json!({"metadata": {"name": "login"}, "stringData": {"password": kind.namespace()}});
        kind.api::<Secret>().create(&PostParams::default(), &serde_json::from_value(secret).unwrap()).await?;
        healed(&kind).await
    };
    let class = async {
        let mut kind = Kind::new("advice").await?;
        let class = |name: &str| {
            manifest(1, &json!({"storage": {"volume": {"size": "1Gi", "storageClassName": name}}}))
        };
        kind.apply(&class("absent")).await?;
        degraded(&kind, "VolumeNotBound", "spec.storage.volume.storageClassName").await?;
        kind.apply(&class("standard")).await?;
        healed(&kind).await
    };
    futures::future::try_join(secret, class).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_that_ran_out_of_memory_returns_with_a_higher_limit() -> Result<()> {
    let mut kind = Kind::new("advice").await?;
    // A node stays within almost any limit, whereas Redis allocates all its databases at startup.
    let limit = |memory: &str| {
        let redis = json!({
            "env": [{"name": "LD_LIBRARY_PATH", "value": "/redis"}],
            "command": ["/redis/redis-server"], "args": ["--bind", "127.0.0.1", "--port", "7000", "--databases", "100000"],
            "resources": {"limits": {"memory": memory}},
        });
        manifest(1, &sidecar(redis))
    };
    kind.apply(&limit("16Mi")).await?;
    degraded(&kind, "OOMKilled", "raise its limit in spec.podTemplate").await?;
    kind.apply(&limit("256Mi")).await?;
    healed(&kind).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expansion_that_hangs_is_reported_and_can_be_reverted() -> Result<()> {
    let mut kind = Kind::new("advice").await?;
    create_class(&kind, EXPANDABLE, "rancher.io/local-path").await?;
    let size = |size: &str| {
        manifest(1, &json!({"storage": {"volume": {"size": size, "storageClassName": EXPANDABLE}}}))
    };
    kind.apply(&size("1Gi")).await?;
    healed(&kind).await?;
    kind.apply(&size("5Gi")).await?;
    let is_expanding = |view: &View| {
        view.status.observed_generation == view.metadata.generation
            && view.condition("UpToDate").is_some_and(|one| one.reason == "ExpandingVolumes")
    };
    kind.wait("the expansion", SETTLE_WITHIN, is_expanding).await?;
    // This saves waiting for the timeout.
    let since = "kvcluster.io/grows-since=2020-01-01T00:00:00Z";
    run(&["kubectl", "annotate", "pvc", "--all", "--overwrite", "-n", kind.namespace(), since]).await?;
    degraded(&kind, "VolumeTooSmall", "lower spec.storage.volume.size").await?;
    kind.apply(&size("1Gi")).await?;
    healed(&kind).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_advised_memory_limit_is_enough_for_the_data() -> Result<()> {
    let mut kind = Kind::new("advice").await?;
    let limit = |memory: &str| manifest(1, &json!({"resources": {"limits": {"memory": memory}}}));
    kind.apply(&limit("256Mi")).await?;
    tiering::fill(&kind, scenario::settled(&kind, SIZE).await?.master(0).unwrap(), 4000).await?;
    kind.apply(&limit("64Mi")).await?;
    let message = degraded(&kind, "MemoryLimitRefused", "set a limit of at least").await?;
    kind.apply(&limit(message.rsplit(' ').next().unwrap())).await?;
    healed(&kind).await?;
    assert_eq!(kind.query("shop-0-0", &["DBSIZE"]).await?.trim(), "4000");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_volume_grows_when_its_maximum_is_raised() -> Result<()> {
    let mut kind = Kind::new("advice").await?;
    let up_to = |max: &str| {
        let volume = json!({"size": "64Mi", "maxSize": max});
        manifest(1, &json!({"storage": {"volume": volume}, "resources": {"limits": {"memory": "256Mi"}}}))
    };
    kind.apply(&up_to("64Mi")).await?;
    tiering::fill(&kind, scenario::settled(&kind, SIZE).await?.master(0).unwrap(), 2000).await?;
    let is_full = |view: &View| {
        view.condition("Autoscaling").is_some_and(|one| {
            one.reason == "VolumeAtMaximum" && one.message.contains("raise spec.storage.volume.maxSize")
        })
    };
    kind.wait("VolumeAtMaximum", SETTLE_WITHIN, is_full).await?;
    kind.apply(&up_to("1Gi")).await?;
    let is_replacing =
        |view: &View| view.condition("UpToDate").is_some_and(|one| one.reason == "ReplacingVolumes");
    kind.wait("larger volumes", SETTLE_WITHIN, is_replacing).await?;
    healed(&kind).await?;
    assert!(!is_full(&kind.view().await?));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_update_that_an_unready_pod_blocks_continues_when_the_template_is_corrected() -> Result<()>
{
    let gate =
        json!({"podTemplate": {"spec": {"readinessGates": [{"conditionType": "example.com/absent"}]}}});
    let cases = [
        (
            sidecar(json!({"readinessProbe": {"tcpSocket": {"port": 1}}})),
            "PodNotStarting",
            "readiness probe in spec.podTemplate",
        ),
        (gate, "EvictionRefused", "readiness gate in spec.podTemplate"),
    ];
    let all = cases.map(async |(wrong, reason, text)| {
        let mut kind = Kind::new("advice").await?;
        kind.apply(&manifest(1, &json!({}))).await?;
        healed(&kind).await?;
        kind.apply(&manifest(1, &wrong)).await?;
        degraded(&kind, reason, text).await?;
        kind.query_master_service(&["SET", "key", "value"]).await?;
        kind.apply(&manifest(1, &json!({}))).await?;
        healed(&kind).await
    });
    futures::future::try_join_all(all).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_advised_rebuilds_separate_crowded_nodes_and_free_a_node_from_its_host() -> Result<()> {
    let mut kind = Kind::new("advice").await?;
    let on_hosts = |operator: &str, host: &str| {
        let term = json!({"matchFields": [{"key": "metadata.name", "operator": operator, "values": [host]}]});
        let affinity =
            json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}});
        manifest(1, &json!({"podTemplate": {"spec": {"affinity": {"nodeAffinity": affinity}}}}))
    };
    let (_, host) = kind.active_operator().await?;
    kind.apply(&on_hosts("In", &host)).await?;
    let view = scenario::settled(&kind, SIZE).await?;
    assert!(!view.condition("Spread").unwrap().message.contains('`'), "no other host is eligible");

    kind.apply(&manifest(1, &json!({}))).await?;
    healed(&kind).await?;
    let has_command = |view: &View| view.condition("Spread").is_some_and(|one| one.message.contains('`'));
    obey(&kind.wait("a command", SETTLE_WITHIN, has_command).await?.condition("Spread").unwrap().message)
        .await?;
    kind.wait("separate hosts", SETTLE_WITHIN, |view| view.settled(1, 2) && view.holds("Spread")).await?;

    kind.apply(&on_hosts("NotIn", &host)).await?;
    obey(&degraded(&kind, "Unschedulable", "kubectl kv rebuild").await?).await?;
    healed(&kind).await?;
    for pod in kind.pods().await? {
        assert_ne!(kind.worker_of(&pod.name_any()).await?, host);
    }
    Ok(())
}
