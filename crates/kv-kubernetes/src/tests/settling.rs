//! Tests for load balancers that get an address before they route traffic.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::SignedDuration;

use super::outside::{exposed, seen, service};
use super::*;
use crate::settling::{NewPods, keep_address_time};

fn ago(minutes: i64) -> String {
    (Timestamp::now() - SignedDuration::from_mins(minutes)).to_string()
}

/// A cached Service that was created a day ago and got its address `minutes` ago.
fn balanced(name: &str, minutes: i64) -> Value {
    let mut object = service(name, "LoadBalancer", json!([{ "hostname": "lb.example.net" }]));
    let managers = json!([
        { "manager": "cloud", "time": ago(minutes), "fieldsV1": { "f:status": { "f:loadBalancer": { "f:ingress": {} } } } },
        { "manager": "kubectl", "time": ago(0), "fieldsV1": { "f:metadata": {} } },
    ]);
    names::merge(
        &mut object["metadata"],
        json!({ "creationTimestamp": ago(24 * 60), "managedFields": managers }),
    );
    let mut object: Service = serde_json::from_value(object).unwrap();
    keep_address_time(&mut object);
    json!(object)
}

fn with_settle_time(provider: &KubernetesProvider, time: &str) {
    let fields = format!("service: {{external: {{type: LoadBalancer, settleTime: {time}}}}}");
    provider.set_desired(DesiredCluster {
        spec: testing::cluster(&fields).spec,
        ..(*provider.desired()).clone()
    });
}

#[tokio::test]
async fn a_node_settles_after_its_address_and_its_start_whichever_operator_looks() {
    let server = Server::start(|_, _| None).await;
    for (bootstrap, address, start, node_settles, awaited) in [
        (90, 90, 90, false, None),
        (90, 10, 90, true, Some("shop-0-0")),
        (90, 90, 10, true, Some("shop-0-0")),
        (10, 90, 90, false, Some("Service shop-external")),
    ] {
        let services = [balanced("shop-external", bootstrap), balanced("shop-0-0-external", address)];
        let mut provider = exposed(&server, json!({ "type": "LoadBalancer" }), &services);
        let mut pod = json!(*provider.stores.pods.get("market", "shop-0-0").unwrap());
        pod["status"]["containerStatuses"][0]["state"]["running"]["startedAt"] = json!(ago(start));
        provider.stores.pods = store(&[pod]);
        assert!(seen(&provider).await.1.status && provider.settling_nodes().is_empty(), "3 minutes are over");

        with_settle_time(&provider, "1h");
        let (address, condition) = seen(&provider).await;
        assert!(address.is_some(), "after a failover, clients are sent there all the same");
        assert_eq!(provider.settling_nodes().contains("shop-0-0"), node_settles);
        assert_eq!(condition.status, awaited.is_none());
        if let Some(awaited) = awaited {
            assert_eq!(condition.reason, "Settling");
            assert!(
                condition.message.contains(&format!("may not be able to reach {awaited} before 20")),
                "{condition:?}"
            );
        }
    }
}

const GROWN: [Workload; 2] = [Workload { shard: 0, nodes: 1 }, Workload { shard: 1, nodes: 1 }];

#[tokio::test]
async fn a_new_shard_gets_its_pods_after_its_address() {
    let mut pending = service("shop-1-0-external", "LoadBalancer", json!([]));
    // Use a future timestamp so that the wait cannot expire on a slow host.
    pending["metadata"]["creationTimestamp"] = json!(ago(-60));
    for (new, writes) in [(pending, 0), (balanced("shop-1-0-external", 90), 1)] {
        let server = Server::start(|_, _| None).await;
        let services = [balanced("shop-external", 90), balanced("shop-0-0-external", 90), new];
        let provider = exposed(&server, json!({ "type": "LoadBalancer" }), &services);
        assert!(provider.apply(&GROWN).await.pending);
        let written =
            ["shop-0", "shop-1"].map(|set| server.count(&Method::PATCH, &format!("statefulsets/{set}")));
        assert_eq!(written, [1, writes]);
        let condition = seen(&provider).await.1;
        assert_eq!(condition.message.contains("Service shop-1-0-external is waiting"), writes == 0);
        assert_eq!(condition.status, writes == 1);
    }
}

#[tokio::test]
async fn no_pod_waits_for_ever_for_an_address() {
    let server = Server::start(|_, _| None).await;
    let with = |services: &[Value]| exposed(&server, json!({ "type": "LoadBalancer" }), services);
    let start = Timestamp::now();
    let held = |pods: &NewPods, provider: &KubernetesProvider, seconds| {
        let now = start + SignedDuration::from_secs(seconds);
        Vec::from_iter(pods.held(&provider.desired(), &GROWN, &provider.stores, now))
    };
    assert_eq!(held(&NewPods::default(), &with(&[]), 0), [""; 0], "a new cluster");

    let first = balanced("shop-0-0-external", 90);
    let (pods, refused) = (NewPods::default(), with(std::slice::from_ref(&first)));
    assert_eq!([0, 59, 60, 61].map(|seconds| held(&pods, &refused, seconds).len()), [1, 1, 0, 0]);

    let mut pending = service("shop-1-0-external", "LoadBalancer", json!([]));
    pending["metadata"]["creationTimestamp"] = json!(start.to_string());
    let mut provider = with(&[first, pending]);
    assert_eq!(held(&NewPods::default(), &provider, 59), ["shop-1"]);
    assert_eq!(held(&NewPods::default(), &provider, 60), [""; 0], "also for an operator that has restarted");
    provider.stores.claims =
        store(&[json!({ "metadata": { "name": "data-shop-1-0", "namespace": "market" } })]);
    assert_eq!(held(&NewPods::default(), &provider, 0), [""; 0], "the node may have data");
}
