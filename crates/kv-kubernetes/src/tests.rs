//! Tests the requests that the provider sends to a fake API server.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Bytes;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::reflector;
use kube::runtime::reflector::store::Writer;
use kube::runtime::watcher::Event;
use kube::{Api, Resource};
use kv_api::testing;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::build::Kind;
use super::*;

mod admission;
mod backup;
mod certificates;
mod data;
mod deletion;
mod evictions;
mod fit;
mod hosts;
mod inheritance;
mod lifecycle;
mod outside;
mod preview;
mod proxies;
mod quotas;
mod refusals;
mod relabelling;
mod services;
mod settling;
mod spread;
mod stalls;
mod votes;

pub(crate) const UID: &str = "8c5c3ef0-0000-4000-8000-000000000001";

/// A request: method, path without the namespace, and body.
pub(crate) type Request = (Method, String, Value);

/// A fake API server that returns scripted responses and records all requests.
pub(crate) struct Server {
    pub(crate) client: Client,
    pub(crate) requests: Arc<Mutex<Vec<Request>>>,
}

impl Server {
    pub(crate) async fn start(
        answer: impl Fn(&Method, &str) -> Option<(u16, Value)> + Clone + Send + Sync + 'static,
    ) -> Self {
        Self::start_with(move |method, path, _| answer(method, path)).await
    }

    async fn start_with(
        answer: impl Fn(&Method, &str, &Value) -> Option<(u16, Value)> + Clone + Send + Sync + 'static,
    ) -> Self {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = Arc::clone(&requests);
        let router = Router::new().fallback(async move |method: Method, uri: Uri, body: Bytes| -> Response {
            let path = uri.path().split("/namespaces/market/").last().unwrap_or_default().to_owned();
            let body: Value = serde_json::from_slice(&body).unwrap_or_default();
            let said = answer(&method, &path, &body);
            lock(&log).push((method.clone(), path.clone(), body.clone()));
            let (code, answer) = said.unwrap_or_else(|| match method {
                Method::GET if path == "statefulsets" => {
                    (200, json!({ "kind": "StatefulSetList", "apiVersion": "apps/v1", "metadata": {}, "items": [] }))
                }
                Method::GET if path == "kvclusters/shop" => {
                    let metadata = json!({ "name": "shop", "namespace": "market", "uid": UID });
                    (200, json!({ "kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": metadata }))
                }
                Method::GET if path == "limitranges" => {
                    (200, json!({ "kind": "LimitRangeList", "apiVersion": "v1", "metadata": {}, "items": [] }))
                }
                Method::GET => refusal(404, "not found"),
                _ => (200, body),
            });
            (StatusCode::from_u16(code).unwrap(), axum::response::Html(answer.to_string())).into_response()
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move { axum::serve(listener, router).await });
        let mut config = kube::Config::new(format!("http://{address}").parse().unwrap());
        config.default_retry = false;
        Self { client: Client::try_from(config).unwrap(), requests }
    }

    pub(crate) fn count(&self, method: &Method, path: &str) -> usize {
        lock(&self.requests).iter().filter(|(had, at, _)| had == method && at == path).count()
    }

    pub(crate) fn body(&self, method: &Method, path: &str) -> Value {
        let requests = lock(&self.requests);
        requests.iter().find(|(had, at, _)| had == method && at == path).unwrap().2.clone()
    }
}

pub(crate) fn refusal(code: u16, message: &str) -> (u16, Value) {
    let status = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "message": message,
        "reason": if code == 404 { "NotFound" } else { "Forbidden" }, "code": code,
    });
    (code, status)
}

pub(crate) fn store<K>(objects: &[Value]) -> stores::Objects<K>
where
    K: Resource<DynamicType = ()> + Clone + std::fmt::Debug + DeserializeOwned + Serialize + 'static,
{
    store_by(names::CLUSTER, objects)
}

fn store_by<K>(label: &'static str, objects: &[Value]) -> stores::Objects<K>
where
    K: Resource<DynamicType = ()> + Clone + std::fmt::Debug + DeserializeOwned + Serialize + 'static,
{
    let (reader, mut writer): (_, Writer<K>) = reflector::store();
    let known = stores::Objects::new(reader, label);
    for object in objects {
        let event = Event::Apply(serde_json::from_value(object.clone()).unwrap());
        known.note(&event);
        writer.apply_watcher_event(&event);
    }
    known
}

/// Builds the provider's [`DesiredCluster`] for a KvCluster in the namespace `market`.
pub(super) fn shop(cluster: kv_api::KvCluster) -> DesiredCluster {
    DesiredCluster {
        name: "shop".into(),
        namespace: "market".into(),
        uid: "u".into(),
        spec: cluster.spec,
        image: "kvcluster/node:1".into(),
        is_whole: Some(true),
        route: ClientRoute::Nodes,
        is_limited: false,
        pod_ids: pod_ids::PodIds::Fixed,
        has_tls: false,
    }
}

pub(crate) fn provider(server: &Server, sets: &[Value], pods: &[Value]) -> KubernetesProvider {
    let cluster = DesiredCluster { uid: UID.into(), ..shop(testing::cluster("replicasPerShard: 1")) };
    let stores = Stores {
        pods: store::<Pod>(pods),
        sets: store::<StatefulSet>(sets),
        proxies: store(&[]),
        deployments: store(&[]),
        services: store(&[]),
        configs: store(&[]),
        budgets: store(&[]),
        policies: store(&[]),
        claims: store(&[]),
        machines: machines::Machines::default(),
    };
    let passwords = Passwords { control: "c".into(), auth: Some("a".into()), proxy: None };
    KubernetesProvider::for_cluster(server.client.clone(), stores, Arc::default(), cluster, passwords)
}

pub(crate) const WORKLOADS: [Workload; 1] = [Workload { shard: 0, nodes: 2 }];

pub(crate) fn set() -> Value {
    json!({
        "metadata": { "name": "shop-0", "namespace": "market", "uid": "s", "generation": 2,
            "labels": { "kvcluster.io/cluster": "shop", "kvcluster.io/shard": "0" } },
        "spec": { "replicas": 2, "selector": {}, "template": {} },
        "status": { "replicas": 2, "observedGeneration": 2, "updateRevision": "new" },
    })
}

pub(crate) fn pod(ordinal: u16, labels: &Value, ready: &str) -> Value {
    json!({
        "metadata": { "name": format!("shop-0-{ordinal}"), "namespace": "market", "uid": format!("p{ordinal}"),
            "resourceVersion": "7", "labels": labels },
        "spec": { "containers": [{ "name": "node", "args": ["--kv-cluster-uid", UID] }] },
        "status": { "phase": "Running", "podIP": "10.0.0.7", "startTime": "2026-01-01T00:00:00Z",
            "conditions": [{ "type": "Ready", "status": ready, "lastTransitionTime": "2026-01-01T00:00:00Z" }],
            "containerStatuses": [{ "name": "node", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                "state": { "running": {} } }] },
    })
}

pub(crate) fn labels(revision: &str) -> Value {
    json!({
        "kvcluster.io/cluster": "shop", "kvcluster.io/shard": "0", "controller-revision-hash": revision,
    })
}

/// Builds a KvCluster as JSON, with `metadata` merged in.
pub(crate) fn object(metadata: &Value) -> Value {
    let mut object = json!({
        "apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster",
        "metadata": { "name": "shop", "namespace": "market", "uid": UID, "resourceVersion": "9" },
        "spec": { "shards": 1 },
    });
    names::merge(&mut object["metadata"], metadata.clone());
    object
}

#[tokio::test]
async fn an_object_that_is_refused_holds_up_no_other_and_is_left_alone_for_a_while() {
    let refuses = Arc::new(AtomicUsize::new(1));
    let broken = Arc::clone(&refuses);
    let server = Server::start(move |method, path| match (path, broken.load(Ordering::Relaxed)) {
        ("services/shop", 1) if *method == Method::PATCH => {
            Some(refusal(403, "services \"shop\" is forbidden: quota exceeded"))
        }
        ("kvclusters/shop", 0) => Some((200, json!({ "metadata": { "name": "shop", "uid": "another" } }))),
        _ => None,
    })
    .await;
    let provider = provider(&server, &[], &[]);
    let first = provider.apply(&WORKLOADS).await;
    let reported: Vec<_> = first.failures.iter().map(ToString::to_string).collect();
    assert_eq!(reported, ["cannot apply Service shop: services \"shop\" is forbidden: quota exceeded"]);
    assert_eq!(server.count(&Method::PATCH, "statefulsets/shop-0"), 1, "what comes later is made");
    assert_eq!(server.count(&Method::PATCH, "poddisruptionbudgets/shop-0"), 1);
    assert!(first.retry.is_some_and(|at| at > Instant::now()));

    let next = first.retry.unwrap();
    let again = provider.apply(&WORKLOADS).await;
    assert_eq!(again.failures.len(), 1, "it is still told");
    let tried = server.count(&Method::PATCH, "services/shop");
    // On a busy host, the backoff may already have expired.
    assert!(tried == 1 || Instant::now() >= next, "it is not tried again at once");

    // A changed spec is written immediately.
    refuses.store(0, Ordering::Relaxed);
    let mut fixed = (*provider.desired()).clone();
    fixed.uid = "another".into();
    provider.set_desired(fixed);
    let fixed = provider.apply(&WORKLOADS).await;
    assert!(fixed.failures.is_empty(), "{:?}", fixed.failures);
    assert_eq!(server.count(&Method::PATCH, "services/shop"), tried + 1);

    // The watch does not reflect the write yet, but it is not repeated immediately.
    let next = fixed.retry.unwrap();
    let again = provider.apply(&WORKLOADS).await;
    let written = server.count(&Method::PATCH, "services/shop");
    assert!(written == tried + 1 || Instant::now() >= next, "the same was written again");
    assert!(again.pending, "nobody takes it for done");
}

#[tokio::test]
async fn a_pod_without_its_labels_is_seen_and_gets_them_back() {
    let server = Server::start(|method, path| match path {
        "pods/shop-0-0" if *method == Method::GET => Some((200, pod(0, &json!({}), "True"))),
        _ => None,
    })
    .await;
    let cut = json!({ "kvcluster.io/cluster": "shop", "controller-revision-hash": "new" });
    let provider = provider(&server, &[set()], &[pod(1, &cut, "True")]);
    for _ in 0..3 {
        let inventory = provider.observe().await.unwrap();
        let names: Vec<_> = inventory.nodes.iter().map(|node| node.name.as_str()).collect();
        assert_eq!(names, ["shop-0-1", "shop-0-0"]);
    }
    assert_eq!(server.count(&Method::GET, "pods/shop-0-0"), 1);
    provider.apply(&WORKLOADS).await;
    for name in ["shop-0-0", "shop-0-1"] {
        let patch = server.body(&Method::PATCH, &format!("pods/{name}"));
        assert_eq!(
            patch["metadata"]["labels"],
            json!({ "kvcluster.io/cluster": "shop", "kvcluster.io/shard": "0" })
        );
        assert_eq!(patch["metadata"]["uid"], format!("p{}", &name[7..]));
    }
}

#[tokio::test]
async fn a_pod_that_the_watch_shows_during_its_lookup_is_one_node() {
    let (server, pod) = (Server::start(|_, _| None).await, pod(0, &labels("new"), "True"));
    let looked_up = [Arc::new(serde_json::from_value(pod.clone()).unwrap())];
    let provider = provider(&server, &[set()], &[pod]);
    assert_eq!(view::inventory(&provider.stores, "market", "shop", &looked_up).nodes.len(), 1);
}

#[tokio::test]
async fn a_shard_without_its_labels_is_fixed_and_not_deleted() {
    let server = Server::start(|_, _| None).await;
    let mut cut = set();
    cut["metadata"]["labels"] = json!({ "kvcluster.io/cluster": "shop" });
    cut["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster", "name": "shop", "uid": UID, "controller": true,
    }]);
    let provider = provider(&server, &[cut], &[]);
    assert_eq!(provider.observe().await.unwrap().workloads, WORKLOADS);
    provider.apply(&WORKLOADS).await;
    assert_eq!(server.count(&Method::PATCH, "statefulsets/shop-0"), 1);
    assert_eq!(server.count(&Method::DELETE, "statefulsets/shop-0"), 0);
    provider.apply(&[]).await;
    assert_eq!(
        server.count(&Method::DELETE, "statefulsets/shop-0"),
        0,
        "the spec has it, whatever an old plan says"
    );
}

#[tokio::test]
async fn a_surplus_shard_is_deleted() {
    let server = Server::start(|_, _| None).await;
    let mut surplus = set();
    surplus["metadata"]["name"] = json!("shop-1");
    surplus["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster", "name": "shop", "uid": UID, "controller": true,
    }]);
    let mut provider = provider(&server, &[set(), surplus.clone()], &[]);
    surplus.as_object_mut().unwrap().retain(|field, _| field == "metadata");
    provider.stores.budgets = store(&[surplus]);
    provider.observe().await.unwrap();
    provider.apply(&WORKLOADS).await;
    for kind in ["statefulsets", "poddisruptionbudgets"] {
        assert_eq!(server.count(&Method::DELETE, &format!("{kind}/shop-1")), 1, "{kind}");
        assert_eq!(server.count(&Method::DELETE, &format!("{kind}/shop-0")), 0, "{kind}");
    }
}

#[tokio::test]
async fn a_change_is_rolled_out_no_sooner_than_the_stateful_sets_know_of_it() {
    let server = Server::start(|_, _| None).await;
    let mut behind = set();
    behind["metadata"]["generation"] = json!(3);
    for (set, pending) in [(set(), false), (behind, true)] {
        let provider = provider(&server, &[set], &[]);
        assert_eq!(provider.is_pending(&provider.desired()), pending);
    }
}

#[tokio::test]
async fn a_pod_that_is_gone_or_somebody_elses_is_looked_for_once() {
    let server = Server::start(|method, path| match path {
        "pods/shop-0-0" if *method == Method::GET => {
            let mut foreign = pod(0, &json!({}), "True");
            foreign["spec"]["containers"][0]["args"][1] = json!("other");
            Some((200, foreign))
        }
        _ => None,
    })
    .await;
    let provider = provider(&server, &[set()], &[]);
    for _ in 0..3 {
        assert!(provider.observe().await.unwrap().nodes.is_empty());
    }
    for name in ["shop-0-0", "shop-0-1"] {
        assert_eq!(server.count(&Method::GET, &format!("pods/{name}")), 1);
    }
    provider.apply(&WORKLOADS).await;
    assert_eq!(server.count(&Method::PATCH, "pods/shop-0-0"), 0);
}

#[tokio::test]
async fn volumes_of_releases_before_are_out_of_reach_of_argo_cd() {
    let server = Server::start(|_, _| None).await;
    let claim = |name: &str| {
        let labels = json!({ "kvcluster.io/cluster": "shop", "app.kubernetes.io/instance": "shop" });
        json!({ "metadata": { "name": name, "namespace": "market", "uid": name, "labels": labels } })
    };
    let mut provider = provider(&server, &[], &[]);
    provider.stores.claims = store(&[claim("data-shop-0-1"), claim("data-shop-7-0"), claim("of-a-user")]);
    provider.apply(&WORKLOADS).await;
    for name in ["data-shop-0-1", "data-shop-7-0"] {
        let patch = server.body(&Method::PATCH, &format!("persistentvolumeclaims/{name}"));
        assert_eq!(patch["metadata"]["labels"], json!({ "app.kubernetes.io/instance": null }));
    }
    assert_eq!(server.count(&Method::PATCH, "persistentvolumeclaims/of-a-user"), 0);
}

#[tokio::test]
async fn a_key_without_a_value_in_the_applied_manifest_gets_advice() {
    let server = Server::start(|_, _| None).await;
    let (provider, mut object) = (provider(&server, &[], &[]), testing::cluster("replicasPerShard: 1"));
    for (tls, is_reported) in [(Value::Null, true), (json!({}), false)] {
        let manifest =
            json!({ "apiVersion": "kvcluster.io/v1alpha1", "kind": "KvCluster", "spec": { "tls": tls } });
        let annotation =
            ("kubectl.kubernetes.io/last-applied-configuration".to_owned(), manifest.to_string());
        object.metadata.annotations = Some([annotation].into());
        provider.set_manifest(&object);
        let advice = provider.observe().await.unwrap().advice;
        assert_eq!(advice.iter().any(|one| one.message.starts_with("spec.tls has no value")), is_reported);
    }
}
