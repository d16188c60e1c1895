use serde_json::{Value, json};

use super::*;
use crate::testing::{client, refusal};

const LONG_AGO: &str = "2020-01-01T00:00:00.000000Z";
const FOR_GOOD: &str = "9000-01-01T00:00:00.000000Z";

fn lease(holder: &str, renewed: &str) -> (u16, Value) {
    let spec = json!({ "holderIdentity": holder, "leaseDurationSeconds": 10, "renewTime": renewed });
    (200, json!({ "metadata": { "name": "own" }, "spec": spec }))
}

/// A cluster whose status reports two nodes and a proxy as ready.
fn cluster(change: impl Fn(&mut Value)) -> KvCluster {
    let mut cluster = json!({
        "apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster", "spec": { "shards": 1 },
        "metadata": { "name": "shop", "namespace": "market", "generation": 2, "annotations": { names::OPERATOR: "system/own" } },
    });
    let ready = json!({ "type": "Ready", "status": "True", "reason": "R", "message": "m", "lastTransitionTime": LONG_AGO });
    let nodes =
        ["shop-0-0", "shop-0-1"].map(|name| json!({ "name": name, "state": "Ready", "lagBytes": 54 }));
    cluster["status"] = json!({
        "observedGeneration": 2, "state": "Ready", "ready": "2/2", "masters": "1/1", "conditions": [ready],
        "shards": [{ "index": 0, "nodes": nodes }], "proxy": { "instances": [{ "name": "shop-proxy-a", "ready": true }] },
    });
    change(&mut cluster);
    serde_json::from_value(cluster).unwrap()
}

const ALL: &[(&str, &str)] = &[("shop-0-0", "True"), ("shop-0-1", "True"), ("shop-proxy-a", "True")];

async fn caveats(cluster: &KvCluster, lease: (u16, Value), pods: &[(&str, &str)]) -> Vec<Caveat> {
    let pod = |(name, ready): &(&str, &str)| {
        let label = if name.contains("proxy") { names::PROXY_OF } else { names::CLUSTER };
        json!({ "metadata": { "name": name, "namespace": "market", "labels": { label: "shop" } },
            "status": { "conditions": [{ "type": "Ready", "status": ready }] } })
    };
    let items: Vec<_> = pods.iter().map(pod).collect();
    let client = client(move |path| match path {
        "pods" => {
            Some((200, json!({ "apiVersion": "v1", "kind": "PodList", "metadata": {}, "items": items })))
        }
        "/apis/coordination.k8s.io/v1/namespaces/system/leases/own" => Some(lease.clone()),
        _ => None,
    });
    Evidence::of(&client, Some("market"), std::slice::from_ref(cluster)).await.caveats(cluster)
}

fn reasons(caveats: &[Caveat]) -> Vec<Reason> {
    caveats.iter().map(|caveat| caveat.reason).collect()
}

#[tokio::test]
async fn the_lease_says_whether_an_operator_acts() {
    for (lease, expected) in [
        (lease("a", FOR_GOOD), None),
        (lease("a", LONG_AGO), Some(Reason::NoOperator)),
        (lease("", FOR_GOOD), Some(Reason::NoOperator)),
        (refusal(404, "not found"), Some(Reason::NoOperator)),
        (refusal(403, "forbidden"), Some(Reason::OperatorUnknown)),
    ] {
        assert_eq!(reasons(&caveats(&cluster(|_| ()), lease, ALL).await), Vec::from_iter(expected));
    }
    for named in ["", "own", "../../x/y", "a/b?c"] {
        let cluster = cluster(|cluster| cluster["metadata"]["annotations"][names::OPERATOR] = json!(named));
        assert_eq!(reasons(&caveats(&cluster, lease("a", FOR_GOOD), ALL).await), [Reason::OperatorUnknown]);
    }
}

#[tokio::test]
async fn a_user_who_may_not_read_the_lease_learns_when_the_last_operator_stopped() {
    let stopped = cluster(|cluster| cluster["status"]["conditions"][0]["reason"] = json!(NO_OPERATOR));
    let found = caveats(&stopped, refusal(403, "forbidden"), ALL).await;
    assert!(
        found[0].message.starts_with("no operator has been active since 2020-01-01 00:00:00 UTC ("),
        "{found:?}"
    );
}

#[tokio::test]
async fn pods_refute_an_old_status() {
    let (cluster, pods) = (cluster(|_| ()), [("shop-0-1", "False")]);
    assert_eq!(reasons(&caveats(&cluster, lease("a", FOR_GOOD), &pods).await), [Reason::PodsMissing]);
    let found = caveats(&cluster, lease("a", LONG_AGO), &pods).await;
    assert_eq!(reasons(&found), [Reason::NoOperator, Reason::PodsMissing, Reason::PodsNotReady]);
    assert_eq!(
        found[1].message,
        "pods shop-0-0, shop-proxy-a are missing, but the status reports them as ready"
    );
    let known = as_far_as_known(&cluster, &found).status.unwrap();
    assert_eq!((known.state, known.ready.as_str()), (None, "?/2"));
    assert!(
        known.shards[0].nodes.iter().all(|node| node.state == NodeHealth::Down && node.lag_bytes.is_none())
    );
}

#[tokio::test]
async fn the_status_itself_can_show_that_it_is_old() {
    for (field, value, expected) in [
        ("/metadata/generation", json!(3), Reason::OlderGeneration),
        ("/status/conditions/0/reason", json!(CANNOT_START), Reason::NodesUnknown),
        ("/status", json!({ "observedGeneration": -1 }), Reason::NoStatus),
        ("/status", Value::Null, Reason::NoStatus),
    ] {
        let cluster = cluster(|cluster| *cluster.pointer_mut(field).unwrap() = value.clone());
        assert_eq!(reasons(&caveats(&cluster, lease("a", FOR_GOOD), ALL).await), [expected]);
    }
}

#[tokio::test]
async fn a_hibernated_cluster_misses_no_pod() {
    let cluster = cluster(|cluster| {
        cluster["status"]["conditions"][0]["type"] = json!("Hibernated");
        cluster["status"]["shards"] = json!([{ "index": 0, "master": "shop-0-0" }]);
    });
    assert_eq!(caveats(&cluster, lease("a", FOR_GOOD), &[]).await, []);
}
