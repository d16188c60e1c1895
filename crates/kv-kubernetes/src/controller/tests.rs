//! Tests of the controller against a fake API server.

use std::time::Duration;

use axum::http::Method;
use kube::runtime::controller::Action;
use kv_engine::{StatusReport, StatusSink};
use kv_plan::Overview;
use kv_protocol::shard::Role;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::charge::Charges;
use super::*;
use crate::tests::{Server, UID, labels, object, pod, provider, refusal, store};

mod services;

fn operator(server: &Server) -> Arc<Operator> {
    let stores = provider(server, &[], &[]).stores;
    let (client, wakers) = (server.client.clone(), Wakers::default());
    Arc::new(Operator::new(client, stores, wakers, Arc::default(), "kv:1".into(), "one".into(), None))
}

async fn run_once(operator: &Arc<Operator>, metadata: &Value) -> Action {
    let object: KvCluster = serde_json::from_value(object(metadata)).unwrap();
    reconcile(Arc::new(object), Arc::clone(operator)).await.unwrap()
}

#[tokio::test]
async fn the_engine_ends_with_its_cluster_and_no_finalizer_is_left() {
    let server = Server::start(|_, _| None).await;
    let operator = operator(&server);
    let finalizers = json!({ "finalizers": ["kvcluster.io/cleanup", "somebody/else"] });
    run_once(&operator, &finalizers).await;
    assert_eq!(operator.engines(), 1);
    let patch = server.body(&Method::PATCH, "kvclusters/shop");
    assert_eq!(patch["metadata"], json!({ "resourceVersion": "9", "finalizers": ["somebody/else"] }));

    // The object is being deleted, but another controller's finalizer still blocks that.
    run_once(&operator, &json!({ "deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": ["orphan"] }))
        .await;
    assert_eq!((operator.engines(), server.count(&Method::PATCH, "kvclusters/shop")), (0, 1));
    assert_eq!(server.count(&Method::DELETE, "statefulsets/shop-0"), 0, "Kubernetes does it, or is not to");

    // The object vanishes without an event, and is created again.
    run_once(&operator, &json!({})).await;
    operator.stop_gone(&store(&[object(&json!({}))]).store);
    assert_eq!(operator.engines(), 1);
    operator.stop_gone(&store(&[object(&json!({ "uid": "another" }))]).store);
    assert_eq!(operator.engines(), 0);
    run_once(&operator, &json!({})).await;
    operator.stop_gone(&store(&[]).store);
    assert_eq!(operator.engines(), 0);
}

/// Kubernetes eventually garbage-collects the previous cluster's Secret.
#[tokio::test]
async fn a_cluster_that_is_made_again_waits_for_a_secret_that_was_left() {
    let owner = json!({ "ownerReferences": [{ "apiVersion": "v1", "kind": "KvCluster", "name": "shop", "uid": "older" }] });
    let secret = json!({ "metadata": owner, "data": { "password": "YQ==" } });
    let server = Server::start(move |method, path| {
        (*method == Method::GET && path == "secrets/shop-auth").then(|| (200, secret.clone()))
    })
    .await;
    let operator = operator(&server);
    assert_ne!(run_once(&operator, &json!({})).await, Action::await_change());
    assert_eq!(operator.engines(), 0);
    assert_eq!(server.count(&Method::PATCH, "kvclusters/shop/status"), 0, "nobody is alarmed");
}

/// If the latest status has a Stalled condition, returns the `observedGeneration` of the status, of Stalled
/// and of Ready.
fn stalled(server: &Server) -> Option<[Value; 3]> {
    let requests = lock(&server.requests);
    let mut written = requests.iter().rev().filter(|(_, path, _)| path == "kvclusters/shop/status");
    let status = &written.next()?.2["status"];
    let of = |type_: &str| {
        let conditions = status["conditions"].as_array()?;
        Some(conditions.iter().find(|one| one["type"] == type_)?["observedGeneration"].clone())
    };
    Some([status["observedGeneration"].clone(), of("Stalled")?, of("Ready")?])
}

#[tokio::test]
async fn each_spec_that_is_not_valid_is_stalled_and_the_last_valid_one_stays() {
    let server = Server::start(|_, _| None).await;
    let operator = operator(&server);
    for (generation, directive) in [(3, "maxmemory"), (7, "maxmemroy"), (8, "maxmemroy")] {
        let object: KvCluster = serde_json::from_value(json!({
            "apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster",
            "metadata": { "name": "shop", "namespace": "market", "uid": UID, "generation": generation },
            "spec": { "shards": 1, "config": { directive: "1gb" } }, "status": { "observedGeneration": 3 },
        }))
        .unwrap();
        reconcile(Arc::new(object), Arc::clone(&operator)).await.unwrap();
        if generation == 3 {
            continue;
        }
        let reported = timeout(Duration::from_secs(60), async {
            while stalled(&server) != Some([json!(generation), json!(generation), json!(3)]) {
                sleep(Duration::from_millis(20)).await;
            }
        });
        assert!(reported.await.is_ok(), "generation {generation}: {:?}", stalled(&server));
    }
}

#[tokio::test]
async fn lost_and_unknown_fields_stall_the_cluster_with_a_warning() {
    let server = Server::start(|_, _| None).await;
    let operator = operator(&server);
    let run_once = async |annotations: &Value, spec: Value| {
        let mut object = object(&json!({ "generation": 3, "annotations": annotations }));
        object["spec"] = spec;
        let object = unknown::read(serde_json::from_value(object).unwrap()).unwrap();
        reconcile(Arc::new(object), Arc::clone(&operator)).await.unwrap();
    };
    run_once(&json!({}), json!({ "shards": 1, "networkPolicy": {} })).await;
    let annotations = server.body(&Method::PATCH, "kvclusters/shop")["metadata"]["annotations"].clone();
    run_once(&annotations, json!({ "shards": 1, "later": true })).await;
    let is_in_force = |running: &Running| running.provider.desired().spec.network_policy.is_some();
    assert!(lock(&operator.engines).values().any(is_in_force));
    let warns = |reason: &str| {
        lock(&server.requests)
            .iter()
            .any(|(_, _, body)| body["type"] == "Warning" && body["reason"] == reason)
    };
    let reported = timeout(Duration::from_secs(60), async {
        while !(warns("FieldsLost") && warns("UnknownFields") && stalled(&server).is_some()) {
            sleep(Duration::from_millis(20)).await;
        }
    });
    assert!(reported.await.is_ok(), "{:?}", lock(&server.requests));
}

#[test]
fn an_invalid_spec_does_not_count_as_observed() {
    for (observed, expected) in [(None, 6), (Some(3), 3), (Some(7), 6)] {
        let object = json!({
            "apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster",
            "metadata": { "name": "shop", "generation": 7 }, "spec": { "shards": 1 },
            "status": { "observedGeneration": observed },
        });
        assert_eq!(valid_generation(&serde_json::from_value(object).unwrap()), expected);
    }
}

/// Services select pods by the role label, so it must follow a new master even if the status cannot be
/// written.
#[tokio::test]
async fn pods_are_labelled_though_the_status_must_wait_or_is_refused() {
    let server =
        Server::start(|_, path| path.ends_with("/status").then(|| refusal(422, "the status is too large")))
            .await;
    let roles = |role: &str| {
        let mut labels = labels("new");
        labels["kvcluster.io/role"] = json!(role);
        labels
    };
    let pods = [pod(0, &roles("master"), "True"), pod(1, &roles("replica"), "True")];
    let provider = Arc::new(provider(&server, &[], &pods));
    let text = "{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: shop, namespace: market}, \
                spec: {shards: 1, replicasPerShard: 1}}";
    let object = move || Arc::new(kv_api::read(text).unwrap());
    let publisher =
        KubernetesPublisher::for_object(server.client.clone(), provider, object, "one".into(), None);
    let node = |name: &str, role: Role| json!({ "name": name, "role": role, "state": "Ready" });
    let shard =
        json!({ "index": 0, "nodes": [node("shop-0-0", Role::Replica), node("shop-0-1", Role::Master)] });
    let overview = Overview {
        ready_nodes: 2,
        total_nodes: 2,
        masters: "1/1".into(),
        shards: vec![serde_json::from_value(shard).unwrap()],
        ..Overview::default()
    };
    let update = StatusReport { generation: 1, overview, shards: 1, ..StatusReport::default() };
    let requested = || lock(&server.requests).drain(..).map(|(_, path, _)| path).collect::<Vec<_>>();
    // These votes are not polled again, so the backlog lasts until they are dropped.
    let vote = |_| crate::priority::VOTES.run(std::future::pending::<()>());
    let mut votes = Box::pin(futures::future::join_all((0..4).map(vote)));
    timeout(Duration::ZERO, &mut votes).await.unwrap_err();
    tokio::time::pause();
    publisher.status(&update).await.unwrap();
    tokio::time::resume();
    assert!(requested().is_empty() && publisher.due().is_some(), "votes go first");

    let other_clusters = publish::STATUS_WRITERS.acquire_many(4).await;
    publisher.status(&update).await.unwrap();
    assert_eq!(requested(), ["pods/shop-0-1", "pods/shop-0-0"], "no second wait, and the new master first");
    assert!(publisher.due().is_some(), "the status is still to be written");
    drop((votes, other_clusters));
    publisher.status(&update).await.unwrap_err();
    assert_eq!(requested(), ["pods/shop-0-1", "pods/shop-0-0", "kvclusters/shop/status"]);
}

/// Tries to claim a KvCluster annotated with another operator's Lease. `lease` is the API response for that
/// Lease. Returns the managing operator's Lease and the number of writes to the KvCluster.
async fn charge(named: Option<&str>, lease: (u16, Value)) -> (Option<String>, usize) {
    let server = Server::start(move |method, path| {
        let of_lease = path.ends_with("/namespaces/b/leases/other") && *method == Method::GET;
        of_lease.then(|| lease.clone())
    })
    .await;
    let text = "{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: shop, namespace: market}, spec: {shards: 1}}";
    let mut object = kv_api::read(text).unwrap();
    if let Some(named) = named {
        object.annotations_mut().insert(names::OPERATOR.into(), named.into());
    }
    let charges = Charges::new(server.client.clone(), Some("a/kvcluster".into()), "one".into());
    let other = charges.take(&object).await.unwrap();
    (other, server.count(&Method::PATCH, "kvclusters/shop"))
}

#[tokio::test]
async fn a_cluster_is_taken_care_of_by_one_installation() {
    let held = |holder: &str| {
        let metadata = json!({ "name": "other", "namespace": "b", "resourceVersion": "5" });
        let lease = json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata,
            "spec": { "holderIdentity": holder } });
        (200, lease)
    };
    assert_eq!(charge(Some("a/kvcluster"), held("x")).await, (None, 0), "it is ours");
    assert_eq!(charge(None, held("x")).await, (None, 1), "it is nobody's");
    assert_eq!(charge(Some("b/other"), held("x")).await, (Some("b/other".into()), 0));
    assert_eq!(charge(Some("b/other"), refusal(403, "forbidden")).await, (None, 1), "it was uninstalled");
    assert_eq!(charge(Some("b/other"), held("")).await, (None, 1), "the other one has ended");
    assert_eq!(charge(Some("b/other"), refusal(404, "gone")).await, (None, 1));
}
