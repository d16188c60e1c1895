//! Tests that templates, pods and volumes which Kubernetes would refuse are withheld.

use super::quotas::{hard, namespace};
use super::*;

const RUNNING: &str =
    "replicasPerShard: 1, resources: {limits: {memory: 1Gi}}, storage: {volume: {size: 1Gi}}";

fn cluster(fields: &str) -> DesiredCluster {
    DesiredCluster { uid: UID.into(), ..shop(testing::cluster(fields)) }
}

/// A provider for the spec `fields`, with the objects of `shards` shards that were built from [`RUNNING`].
fn edited(server: &Server, shards: u16, fields: &str) -> KubernetesProvider {
    let workloads: Vec<_> = (0..shards).map(|shard| Workload { shard, nodes: 2 }).collect();
    let objects = cluster(RUNNING).objects(&workloads, |_| None);
    let of = |kind| objects.iter().filter(move |built| built.kind == kind).map(|built| built.object.clone());
    let observed = |mut object: Value| {
        (object["metadata"]["generation"], object["metadata"]["uid"]) = (json!(2), json!("s"));
        object["status"] = set()["status"].take();
        object
    };
    let nodes = || (0..shards).flat_map(|shard| [0, 1].map(|ordinal| format!("shop-{shard}-{ordinal}")));
    let pods = nodes().map(|name| {
        let mut pod = pod(0, &labels("old"), "True");
        pod["metadata"]["name"] = json!(name);
        pod["spec"]["containers"][0]["resources"] = json!({ "limits": { "memory": "1Gi" } });
        pod
    });
    let claims = nodes().map(|name| {
        json!({
            "metadata": { "name": format!("data-{name}"), "namespace": "market", "labels": labels("old") },
            "spec": { "resources": { "requests": { "storage": "1Gi" } } }, "status": { "capacity": { "storage": "1Gi" } },
        })
    });
    let mut provider =
        provider(server, &Vec::from_iter(of(Kind::StatefulSet).map(observed)), &Vec::from_iter(pods));
    provider.stores.configs = store(&Vec::from_iter(of(Kind::ConfigMap)));
    provider.stores.claims = store(&Vec::from_iter(claims));
    let mut wanted = testing::cluster(RUNNING);
    let mut spec = json!(wanted.spec);
    names::merge(&mut spec, serde_saphyr::from_str(&format!("{{{fields}}}")).unwrap());
    wanted.spec = serde_json::from_value(spec).unwrap();
    provider.set_desired(DesiredCluster { uid: UID.into(), ..shop(wanted) });
    provider
}

async fn admit(provider: &KubernetesProvider, nodes: &[u16]) -> crate::admission::Permitted {
    let wanted: Vec<_> = (0..).zip(nodes).map(|(shard, &nodes)| Workload { shard, nodes }).collect();
    provider.admission.admit(&provider.client, provider.desired(), &wanted, &provider.stores).await
}

/// An API server that answers the creation of a pod with an error if the pod contains `text`.
async fn rejecting(text: &'static str, code: u16, message: &'static str) -> Server {
    Server::start_with(move |method, path, body| {
        (*method == Method::POST && path == "pods" && body.to_string().contains(text))
            .then(|| refusal(code, message))
    })
    .await
}

#[tokio::test]
async fn a_template_whose_pods_would_be_rejected_is_withheld_but_more_memory_is_not() {
    let fields = "scheduling: {priorityClassName: absent}, resources: {limits: {memory: 2Gi}}";
    for (text, code, message, expected) in [
        (
            "absent",
            403,
            "no PriorityClass with name absent",
            (false, "2Gi", Some("correct spec.scheduling, or")),
        ),
        ("2Gi", 400, "webhook denied the request", (false, "1Gi", Some("spec.resources or spec.scheduling"))),
        ("absent", 500, "failed calling webhook", (false, "1Gi", None)),
        ("absent", 403, "exceeded quota: team", (true, "2Gi", None)),
        ("absent", 409, "already exists", (true, "2Gi", None)),
        ("shop", 403, "a policy that rejects the present pods too", (true, "2Gi", None)),
    ] {
        let server = rejecting(text, code, message).await;
        let provider = edited(&server, 1, fields);
        let applied = provider.apply(&WORKLOADS).await;
        assert_eq!(applied.failures.is_empty(), code != 500, "{:?}", applied.failures);
        let pod = server.body(&Method::PATCH, "statefulsets/shop-0")["spec"]["template"]["spec"].take();
        assert_eq!(pod["priorityClassName"] == "absent", expected.0, "{message}");
        assert_eq!(pod["containers"][0]["resources"]["limits"]["memory"], expected.1, "{message}");
        let problem = provider.observe().await.unwrap().refusals.pop().map(|refusal| refusal.problem);
        assert_eq!(problem.is_some(), expected.2.is_some(), "{problem:?}");
        assert!(
            problem.iter().zip(expected.2).all(|(problem, text)| problem.message.contains(text)),
            "{problem:?}"
        );
    }
}

#[tokio::test]
async fn a_refusal_of_other_settings_does_not_bound_the_memory() {
    let server = rejecting("absent", 403, "no PriorityClass with name absent").await;
    let admitted = admit(&edited(&server, 1, "scheduling: {priorityClassName: absent}"), &[2]).await;
    assert_eq!(admitted.refusals[0].kept, []);
}

#[tokio::test]
async fn proxies_that_exceed_a_limit_range_are_not_added() {
    let server = namespace(&json!({}), &json!({ "type": "Container", "max": { "memory": "1Gi" } })).await;
    let admitted = admit(&edited(&server, 1, "proxy: {resources: {limits: {memory: 2Gi}}}"), &[2]).await;
    assert!(admitted.provisional[0].problem.message.ends_with("spec.proxy"), "{admitted:?}");
}

/// The quota counts three pods and 3Gi of memory, whatever the cluster has.
#[tokio::test]
async fn pods_are_added_only_if_the_quota_admits_all_of_them() {
    let sidecar =
        "podTemplate: {spec: {containers: [{name: log, image: a, resources: {limits: {memory: 1Gi}}}]}}";
    for (quota, fields, wanted, granted, expected) in [
        (hard("pods", "5"), "shards: 2", &[2, 2][..], &[2, 2][..], None),
        (hard("pods", "4"), "shards: 2", &[2, 2], &[2], Some("lower spec.shards")),
        (hard("pods", "6"), "shards: 3", &[2, 2, 2], &[2], Some("lower spec.shards")),
        (hard("pods", "3"), "replicasPerShard: 2", &[3], &[2], Some("lower spec.replicasPerShard")),
        (hard("pods", "4"), "proxy: {replicas: 2}", &[2], &[2], Some("lower spec.proxy")),
        (hard("pods", "3"), "", &[3], &[2], Some("needs a temporary node")),
        (hard("persistentvolumeclaims", "3"), "shards: 2", &[2, 2], &[2], Some("lower spec.shards")),
        (
            hard("requests.storage", "3Gi"),
            "storage: {volume: {size: 2Gi}}",
            &[2],
            &[2],
            Some("spec.storage.volume"),
        ),
        (hard("limits.memory", "4Gi"), sidecar, &[2], &[2], Some("correct spec.podTemplate")),
    ] {
        let server = namespace(&quota, &json!({ "type": "Container" })).await;
        let admitted = admit(&edited(&server, 1, fields), wanted).await;
        assert_eq!(Vec::from_iter(admitted.workloads.iter().map(|one| one.nodes)), granted, "{fields}");
        assert_eq!(admitted.cluster.proxy(), None);
        assert_eq!(admitted.cluster.volume().unwrap().size, "1Gi");
        let refusal = admitted.refusals.first().or(admitted.provisional.first());
        assert_eq!(refusal.is_some(), expected.is_some(), "{fields}: {refusal:?}");
        assert!(
            refusal.zip(expected).is_none_or(|(one, text)| one.problem.message.contains(text)),
            "{refusal:?}"
        );
    }
}

#[tokio::test]
async fn the_quota_that_a_terminating_pod_has_released_is_kept_for_its_successor() {
    let server = namespace(&hard("pods", "4"), &json!({ "type": "Container" })).await;
    for (is_terminating, granted) in [(false, 3), (true, 2)] {
        let mut provider = edited(&server, 1, "replicasPerShard: 2");
        let mut pods = [0, 1].map(|ordinal| pod(ordinal, &labels("old"), "True"));
        pods[1]["metadata"]["deletionTimestamp"] = json!(is_terminating.then_some("2026-01-01T00:00:00Z"));
        provider.stores.pods = store(&pods);
        assert_eq!(admit(&provider, &[3]).await.workloads[0].nodes, granted);
    }
}

#[tokio::test]
async fn a_quota_that_may_count_a_removed_pod_is_not_blamed_until_the_pods_have_settled() {
    let server = namespace(&hard("limits.memory", "4Gi"), &json!({ "type": "Container" })).await;
    let mut provider = edited(&server, 1, "resources: {limits: {memory: 2Gi}}");
    let ago = |seconds| Timestamp::from_second(Timestamp::now().as_second() - seconds).unwrap().to_string();
    let terminating =
        |seconds| json!({ "deletionTimestamp": ago(seconds), "deletionGracePeriodSeconds": 30 });
    for (metadata, is_reported) in [
        (terminating(-30), false),
        (terminating(20), false),
        // The pod's host is unresponsive.
        (terminating(60), false),
        (terminating(60), true),
        // A refusal that has been reported stays in the status.
        (terminating(-30), true),
    ] {
        let mut pods = [0, 1].map(|ordinal| pod(ordinal, &labels("old"), "True"));
        names::merge(&mut pods[1]["metadata"], metadata.clone());
        provider.stores.pods = store(&pods);
        provider.admission.advance(Duration::from_secs(9));
        admit(&provider, &[2]).await;
        let inventory = provider.observe().await.unwrap();
        assert_eq!(inventory.refusals.len(), usize::from(is_reported), "{metadata}");
        assert!(inventory.update.is_some(), "the cluster is not up to date");
    }
}

#[tokio::test]
async fn shards_take_turns_with_a_temporary_node_and_reuse_retained_volumes() {
    let server = namespace(&hard("persistentvolumeclaims", "7"), &json!({ "type": "Container" })).await;
    let admitted = admit(&edited(&server, 3, "shards: 3"), &[3, 3, 3]).await;
    assert_eq!(Vec::from_iter(admitted.workloads.iter().map(|one| one.nodes)), [3, 2, 2]);
    assert_eq!(admitted.provisional, []);

    let mut provider = edited(&server, 2, "shards: 3");
    provider.stores.claims = edited(&server, 3, "").stores.claims;
    assert_eq!(admit(&provider, &[2, 2, 2]).await.workloads.len(), 3);
}

#[tokio::test]
async fn a_pod_that_could_not_be_created_again_is_not_evicted() {
    for (code, message, expected) in [
        (403, "no PriorityClass with name gold", "spec.scheduling.priorityClassName"),
        (500, "failed calling webhook", "failed calling webhook"),
    ] {
        let server = rejecting("shop", code, message).await;
        let provider = edited(&server, 1, "");
        assert!(!provider.replace("shop-0-1", Template::Outdated).await.unwrap());
        let inventory = provider.observe().await.unwrap();
        assert!(
            inventory.nodes.iter().all(|node| node.template == Template::Current),
            "the planner would try again"
        );
        assert!(inventory.update.unwrap().message.contains(expected));
        assert_eq!(inventory.problems.is_empty(), code == 500, "an error may be brief");
        assert_eq!(server.count(&Method::POST, "pods/shop-0-1/eviction"), 0);
    }
}

#[tokio::test]
async fn refused_host_ports_are_not_awaited() {
    let server = rejecting("hostPort", 403, "violates PodSecurity").await;
    let provider = edited(&server, 1, "service: {external: {type: HostPort, firstPort: 7000}}");
    provider.apply(&WORKLOADS).await;
    let inventory = provider.observe().await.unwrap();
    assert!(inventory.refusals[0].problem.message.contains("spec.service.external"), "{inventory:?}");
    assert_eq!(inventory.conditions, []);
}
