//! Tests that sizes which the namespace does not admit are refused up front. The cluster has two pods of 1Gi.

use super::fit::running;
use super::*;

pub(super) async fn namespace(quota: &Value, range: &Value) -> Server {
    let quota = json!({
        "metadata": { "name": "team" }, "spec": quota,
        "status": { "used": { "limits.memory": "3Gi", "memory": "3Gi", "pods": "3" } },
    });
    let range = json!({ "metadata": { "name": "sizes" }, "spec": { "limits": [range] } });
    Server::start(move |_, path| {
        let item =
            [("resourcequotas", &quota), ("limitranges", &range)].into_iter().find(|(at, _)| *at == path)?.1;
        Some((200, json!({ "metadata": {}, "items": [item] })))
    })
    .await
}

pub(super) fn hard(name: &str, value: &str) -> Value {
    json!({ "hard": { name: value } })
}

fn range(kind: &str, bound: &str, name: &str, value: &str) -> Value {
    json!({ "type": kind, bound: { name: value } })
}

#[tokio::test]
async fn resources_that_the_namespace_would_reject_never_reach_a_template() {
    let (no_quota, no_range) = (json!({}), json!({ "type": "Container" }));
    let scoped = json!({ "hard": { "limits.memory": "1Gi" }, "scopes": ["Terminating"] });
    for (quota, range, memory, expected) in [
        (&hard("limits.memory", "5Gi"), &no_range, "2Gi", None),
        (
            &hard("limits.memory", "4Gi"),
            &no_range,
            "2Gi",
            Some("ResourceQuota team limits limits.memory to 4Gi"),
        ),
        (&hard("memory", "4Gi"), &no_range, "2Gi", Some("limits memory to 4Gi")),
        (&hard("limits.memory", "1Gi"), &no_range, "900Mi", None),
        (&hard("pods", "1"), &no_range, "2Gi", None),
        (&scoped, &no_range, "2Gi", None),
        (&no_quota, &range("Container", "max", "memory", "2Gi"), "2Gi", None),
        (
            &no_quota,
            &range("Pod", "max", "memory", "1500Mi"),
            "2Gi",
            Some("maximum memory of a Pod to 1500Mi"),
        ),
        (&no_quota, &range("Container", "min", "memory", "1Gi"), "900Mi", Some("minimum memory")),
    ] {
        let server = namespace(quota, range).await;
        let provider = running(
            &server,
            &[],
            &format!("replicasPerShard: 1, resources: {{limits: {{memory: {memory}}}}}"),
        );
        provider.apply(&WORKLOADS).await;
        let set = server.body(&Method::PATCH, "statefulsets/shop-0");
        let limit = &set["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"]["memory"];
        assert_eq!(limit, if expected.is_some() { "1Gi" } else { memory }, "{quota} {range}");
        provider.admission.advance(Duration::from_secs(10));
        let problems = provider.observe().await.unwrap().problems;
        let problem = problems.iter().find(|problem| problem.reason == "ResourcesExceedQuota");
        assert_eq!(problem.is_some(), expected.is_some());
        assert!(
            problem.zip(expected).is_none_or(|(problem, text)| problem.message.contains(text)),
            "{problem:?}"
        );
    }
}

#[tokio::test]
async fn each_limit_bounds_only_the_dimensions_that_it_affects() {
    const GI: u64 = 1 << 30;
    let size = Size { shards: 1, replicas_per_shard: 1, memory: GI, volume: GI };
    let steps =
        [Size { memory: 2 * GI, ..size }, Size { shards: 2, ..size }, Size { volume: 4 * GI, ..size }];
    let (no_quota, no_range) = (json!({}), json!({ "type": "Container" }));
    for (quota, range, admitted) in [
        (&hard("limits.memory", "5Gi"), &no_range, [true, true, true]),
        (&hard("limits.memory", "1Gi"), &no_range, [false, false, true]),
        (&hard("pods", "4"), &no_range, [true, false, true]),
        (&hard("count/persistentvolumeclaims", "3"), &no_range, [true, false, true]),
        (&hard("requests.storage", "4Gi"), &no_range, [true, true, false]),
        (&no_quota, &range("Container", "max", "memory", "1Gi"), [false, true, true]),
        (&no_quota, &range("PersistentVolumeClaim", "max", "storage", "2Gi"), [true, true, false]),
    ] {
        let server = namespace(quota, range).await;
        let provider = running(&server, &[], "replicasPerShard: 1");
        let fields = "replicasPerShard: 1, resources: {limits: {memory: 1Gi}}, storage: {volume: {size: 1Gi, maxSize: 9Gi}}";
        provider.set_desired(DesiredCluster { uid: UID.into(), ..shop(testing::cluster(fields).sized()) });
        provider.apply(&WORKLOADS).await;
        assert_eq!(steps.map(|step| provider.check_size(&step).is_ok()), admitted, "{quota} {range}");
    }
}

#[tokio::test]
async fn new_resources_wait_until_the_limits_can_be_read() {
    let server =
        Server::start(|_, path| (path == "resourcequotas").then(|| refusal(500, "overloaded"))).await;
    let provider = running(&server, &[], "replicasPerShard: 1, resources: {limits: {memory: 2Gi}}");
    let applied = provider.apply(&WORKLOADS).await;
    assert!(applied.pending && applied.failures.iter().any(|error| error.to_string().contains("overloaded")));
    let set = server.body(&Method::PATCH, "statefulsets/shop-0");
    assert_eq!(set["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"]["memory"], "1Gi");
}
