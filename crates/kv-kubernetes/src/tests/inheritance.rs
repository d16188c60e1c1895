//! Tests for restoring deleted Secrets and inheriting objects from a previous KvCluster with the same name.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kv_engine::certificates::{Goal, Order, OwnCa, State};

use super::*;

const FORMER: &str = "former";

/// A fake API server's Secrets, keyed by name, and an optional path for which patches are forbidden.
#[derive(Clone, Default)]
struct Secrets(Arc<Mutex<BTreeMap<String, Value>>>, Option<&'static str>);

impl Secrets {
    async fn serve(&self) -> Server {
        let stored = self.clone();
        Server::start_with(move |method, path, body| {
            if stored.1.is_some_and(|refused| *method == Method::PATCH && path == refused) {
                return Some(refusal(403, "not allowed"));
            }
            let name = path.strip_prefix("secrets")?.trim_start_matches('/');
            if *method == Method::GET {
                return lock(&stored.0).get(name).map(|secret| (200, secret.clone()));
            }
            let mut secret = body.clone();
            let texts = secret.as_object_mut().unwrap().remove("stringData").unwrap_or_default();
            for (key, text) in texts.as_object().into_iter().flatten() {
                secret["data"][key] = json!(STANDARD.encode(text.as_str().unwrap()));
            }
            lock(&stored.0).insert(secret["metadata"]["name"].as_str().unwrap().to_owned(), secret.clone());
            Some((200, secret))
        })
        .await
    }

    fn get(&self, name: &str) -> Value {
        lock(&self.0).get(name).cloned().unwrap_or_default()
    }

    fn keep_only(&self, names: &[&str]) {
        lock(&self.0).retain(|name, _| names.contains(&name.as_str()));
    }

    fn data(&self) -> BTreeMap<String, Value> {
        lock(&self.0).iter().map(|(name, secret)| (name.clone(), secret["data"].clone())).collect()
    }
}

fn kv_cluster(spec: &str) -> KvCluster {
    let metadata = object(&json!({ "creationTimestamp": "2026-01-02T00:00:00Z" }))["metadata"].clone();
    KvCluster { metadata: serde_json::from_value(metadata).unwrap(), ..testing::with_spec(spec) }
}

/// Returns the objects of one kind that the operator would create for a cluster with this UID.
fn made(object: &KvCluster, uid: &str, kind: Kind) -> Vec<Value> {
    let has_tls = object.spec.tls.is_some();
    let cluster = DesiredCluster { uid: uid.into(), has_tls, ..DesiredCluster::of(object, "kv:1").unwrap() };
    let of_kind = cluster.objects(&WORKLOADS, |_| None).into_iter().filter(|built| built.kind == kind);
    of_kind.map(|built| differ::stamped(built.object)).collect()
}

fn orphaned(mut objects: Vec<Value>) -> Vec<Value> {
    objects.iter_mut().for_each(|object| object["metadata"]["ownerReferences"] = Value::Null);
    objects
}

/// The provider of an operator that has just started.
fn started(server: &Server, object: &KvCluster, sets: &[Value], pods: &[Value]) -> KubernetesProvider {
    let (stores, cluster) =
        (provider(server, sets, pods).stores, DesiredCluster::of(object, "kv:1").unwrap());
    KubernetesProvider::for_cluster(
        server.client.clone(),
        stores,
        Arc::default(),
        cluster,
        Passwords::default(),
    )
}

async fn run(provider: KubernetesProvider, object: &KvCluster) -> (KubernetesProvider, Identity) {
    let (provider, identity) = provider.prepared(object, None).await.unwrap().unwrap();
    let applied = provider.apply(&WORKLOADS).await;
    assert!(applied.failures.is_empty(), "{applied:?}");
    (provider, identity)
}

/// Reconciles a TLS cluster so that its Secrets are created.
async fn with_tls(server: &Server, object: &KvCluster, claims: &[Value]) -> State {
    use kv_engine::provider::TlsProvider;
    let mut provider = started(server, object, &[], &[]);
    provider.stores.claims = store(claims);
    let (provider, _) = run(provider, object).await;
    let order = Order { cluster: "shop".into(), lifetime: 3600, ..Order::default() };
    let own = OwnCa::renewed(None, order, 0).unwrap();
    let goal =
        Goal { mode: Some(kv_tls::Mode::Require), issued: own.issued.clone(), clients: None, grace: 0 };
    let mut state = State::first(goal, true);
    state.own = Some(own);
    assert!(provider.write_secret("shop-tls-state", &state.to_secret(), None).await.unwrap());
    provider.apply(&WORKLOADS).await;
    state
}

#[tokio::test]
async fn deleted_secrets_are_restored_by_the_operator_that_knew_them_or_by_the_next() {
    let (secrets, object) = (Secrets::default(), kv_cluster("{shards: 1, tls: {}, proxy: {}}"));
    let server = secrets.serve().await;
    with_tls(&server, &object, &[]).await;
    let (before, sets) = (secrets.data(), made(&object, UID, Kind::StatefulSet));
    assert_eq!(before.len(), 6, "{:?}", before.keys());

    secrets.keep_only(&["shop-recovery"]);
    let watch = store(&[secrets.get("shop-recovery")]);
    let next = started(&server, &object, &sets, &[pod(0, &labels("new"), "True")]);
    let (next, _) = next.prepared(&object, Some(watch)).await.unwrap().unwrap();
    next.apply(&WORKLOADS).await;
    assert_eq!(secrets.data(), before);
    let restored = async || {
        let advice = next.observe().await.unwrap().advice;
        advice.iter().filter(|one| one.reason == "SecretRestored").count()
    };
    assert_eq!(restored().await, 4);

    let reads = server.count(&Method::GET, "secrets/shop-control");
    next.apply(&WORKLOADS).await;
    assert_eq!(server.count(&Method::GET, "secrets/shop-control"), reads, "nothing has changed");
    secrets.keep_only(&[]);
    lock(&next.secrets).watch = Some(store(&[]));
    next.apply(&WORKLOADS).await;
    assert_eq!((secrets.data(), restored().await), (before, 6));
}

#[tokio::test]
async fn a_lost_password_is_replaced_only_if_nobody_can_have_it() {
    let (secrets, object) = (Secrets::default(), kv_cluster("{shards: 1}"));
    let (server, sets) = (secrets.serve().await, made(&object, UID, Kind::StatefulSet));
    let mut node = pod(0, &labels("new"), "True");
    let error =
        started(&server, &object, &sets, &[node.clone()]).prepared(&object, None).await.err().unwrap();
    assert!(error.to_string().starts_with("Secret shop-control is missing"), "{error}");
    assert!(secrets.data().is_empty());

    node["status"]["containerStatuses"][0]["state"] = json!({ "waiting": { "reason": "ContainerCreating" } });
    let (provider, _) =
        started(&server, &object, &sets, &[node]).prepared(&object, None).await.unwrap().unwrap();
    let failures = provider.apply(&WORKLOADS).await.failures;
    assert!(
        failures[0].to_string().starts_with("Secret shop-auth is missing"),
        "applications have it: {failures:?}"
    );
    assert_eq!(Vec::from_iter(secrets.data().into_keys()), ["shop-control", "shop-recovery"]);
}

#[tokio::test]
async fn a_cluster_gets_password_and_ca_of_a_former_one_only_with_its_volumes() {
    let claim = |more: Value| {
        let mut metadata =
            json!({ "name": "data-shop-0-0", "namespace": "market", "uid": "c", "labels": labels("") });
        names::merge(&mut metadata, more);
        json!({ "metadata": metadata })
    };
    let of_set = json!([{ "apiVersion": "apps/v1", "kind": "StatefulSet", "name": "shop-0", "uid": "s" }]);
    for (claims, inherits) in [
        (vec![claim(json!({}))], true),
        (vec![claim(json!({ "deletionTimestamp": "2026-01-01T00:00:00Z" }))], false),
        (vec![claim(json!({ "ownerReferences": of_set }))], false),
        (Vec::new(), false),
    ] {
        let (secrets, object) = (Secrets::default(), kv_cluster("{shards: 1, tls: {}}"));
        let server = secrets.serve().await;
        let state = with_tls(&server, &object, &claims).await;
        let (password, mut left) = (secrets.get("shop-auth")["data"].clone(), secrets.get("shop-recovery"));
        assert_eq!(left["metadata"]["ownerReferences"].as_array().unwrap().len(), 1 + usize::from(inherits));
        left["metadata"]["ownerReferences"][0]["uid"] = json!(FORMER);
        *lock(&secrets.0) = [("shop-recovery".to_owned(), left)].into();

        let mut again = started(&server, &object, &[], &[]);
        again.stores.claims = store(&claims);
        let (again, _) = run(again, &object).await;
        assert_eq!(secrets.get("shop-auth")["data"] == password, inherits);
        let tls = again.secret("shop-tls-state").await.unwrap();
        assert!(State::inherited_ca(tls.as_ref()) == state.own.filter(|_| inherits));
        assert!(
            State::of_secret(tls.as_ref()).unwrap().is_none(),
            "mode and certificate follow the new spec"
        );
        assert_eq!(secrets.get("shop-recovery")["metadata"]["ownerReferences"][0]["uid"], UID);
    }
}

#[tokio::test]
async fn secrets_of_others_keep_their_names() {
    let (secrets, object) = (Secrets::default(), kv_cluster("{shards: 1}"));
    let foreign =
        |name: &str| json!({ "metadata": { "name": name, "labels": labels("") }, "data": { "a": "YQ==" } });
    let names = ["shop-connection", "shop-recovery"];
    lock(&secrets.0).extend(names.map(|name| (name.to_owned(), foreign(name))));
    let server = secrets.serve().await;
    let (provider, _) = run(started(&server, &object, &[], &[]), &object).await;
    assert_eq!(names.map(|name| secrets.get(name)), names.map(foreign));
    let advice = provider.observe().await.unwrap().advice;
    assert_eq!(advice.iter().filter(|one| one.reason == "SecretNameTaken").count(), 2);
}

#[tokio::test]
async fn adopted_nodes_keep_their_uid_and_their_template() {
    let (secrets, object) = (Secrets::default(), kv_cluster("{shards: 1}"));
    let server = secrets.serve().await;
    run(started(&server, &object, &[], &[]), &object).await;
    lock(&secrets.0).values_mut().for_each(|secret| secret["metadata"]["ownerReferences"] = Value::Null);
    let before = secrets.data();
    let mut sets = orphaned(made(&object, FORMER, Kind::StatefulSet));
    let mut services = orphaned(made(&object, FORMER, Kind::Service));
    services[0]["metadata"]["name"] = json!("a-copy");
    services[1]["metadata"]["annotations"] = Value::Null;
    lock(&server.requests).clear();

    let mut first = started(&server, &object, &sets, &[]);
    first.stores.services = store(&services);
    assert!(first.prepared(&object, None).await.unwrap().is_none(), "the watches have to show the new owner");
    let patched = lock(&server.requests).clone().into_iter().filter(|(method, ..)| method == Method::PATCH);
    let patched: Vec<_> = patched.map(|(_, path, _)| path).collect();
    assert_eq!(patched, ["statefulsets/shop-0", "services/shop-nodes", "services/shop-readonly"]);

    let owners = server.body(&Method::PATCH, "statefulsets/shop-0")["metadata"]["ownerReferences"].clone();
    sets[0]["metadata"]["ownerReferences"] = owners;
    lock(&server.requests).clear();
    let (_, identity) = run(started(&server, &object, &sets, &[]), &object).await;
    assert_eq!(identity.uid.0, FORMER);
    let applied = server.body(&Method::PATCH, "statefulsets/shop-0");
    assert_eq!(applied["spec"], sets[0]["spec"]);
    assert_eq!(applied["metadata"]["ownerReferences"][0]["uid"], UID);
    assert_eq!(secrets.data(), before);
    assert!(lock(&secrets.0).values().all(|secret| secret["metadata"]["ownerReferences"][0]["uid"] == UID));
}

#[tokio::test]
async fn only_orphans_of_this_cluster_are_adopted() {
    let object = kv_cluster("{shards: 1}");
    let former = made(&object, FORMER, Kind::StatefulSet).remove(0);
    let with = |metadata: Value| {
        let mut set = former.clone();
        names::merge(&mut set["metadata"], metadata);
        set
    };
    let others = json!([{ "apiVersion": "v1", "kind": "Other", "name": "shop", "uid": "o" }]);
    let elsewhere = with(json!({ "ownerReferences": [] })).to_string().replace("market.svc", "elsewhere.svc");
    let (older, newer) = ("2026-01-01T00:00:00Z", "2026-01-03T00:00:00Z");
    for (case, set, adoptions) in [
        ("restored with its old owner", with(json!({ "creationTimestamp": newer })), 1),
        ("being collected", with(json!({ "creationTimestamp": older })), 0),
        ("somebody else's", with(json!({ "creationTimestamp": newer, "ownerReferences": others })), 0),
        ("copied from another namespace", serde_json::from_str(&elsewhere).unwrap(), 0),
    ] {
        let server = Secrets::default().serve().await;
        drop(started(&server, &object, &[set], &[]).prepared(&object, None).await);
        assert_eq!(server.count(&Method::PATCH, "statefulsets/shop-0"), adoptions, "{case}");
    }
}

#[tokio::test]
async fn pods_that_are_restored_before_their_stateful_set_keep_their_uid() {
    let object = kv_cluster("{shards: 1}");
    let mut node = pod(0, &labels("new"), "True");
    node["spec"] = made(&object, FORMER, Kind::StatefulSet)[0]["spec"]["template"]["spec"].clone();
    let mut leaving = node.clone();
    leaving["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    for (node, uid) in [(node, FORMER), (leaving, UID)] {
        let server = Secrets::default().serve().await;
        assert_eq!(run(started(&server, &object, &[], &[node]), &object).await.1.uid.0, uid);
    }
}

/// Kubernetes removes the owner reference before the operator sees the deletion.
#[tokio::test]
async fn a_cluster_that_is_being_deleted_adopts_nothing() {
    let deleted = object(&json!({ "deletionTimestamp": "2026-01-01T00:00:00Z" }));
    let server =
        Server::start(move |_, path| (path == "kvclusters/shop").then(|| (200, deleted.clone()))).await;
    let sets = orphaned(made(&kv_cluster("{shards: 1}"), UID, Kind::StatefulSet));
    provider(&server, &sets, &[]).apply(&WORKLOADS).await;
    assert!(lock(&server.requests).iter().all(|(method, ..)| method == Method::GET));
}

#[tokio::test]
async fn an_orphan_that_cannot_be_adopted_keeps_no_engine_from_starting() {
    let (secrets, object) =
        (Secrets(Arc::default(), Some("configmaps/shop-config")), kv_cluster("{shards: 1}"));
    let server = secrets.serve().await;
    let mut provider = started(&server, &object, &[], &[]);
    provider.stores.configs = store(&orphaned(made(&object, FORMER, Kind::ConfigMap)));
    provider.stores.services = store(&orphaned(made(&object, FORMER, Kind::Service)));
    let (provider, _) = provider.prepared(&object, None).await.unwrap().unwrap();
    assert_eq!(server.count(&Method::PATCH, "services/shop-nodes"), 1);
    let reported: Vec<_> =
        provider.apply(&WORKLOADS).await.failures.iter().map(ToString::to_string).collect();
    assert_eq!(reported, ["cannot adopt ConfigMap shop-config: not allowed"]);
}

#[tokio::test]
async fn the_ca_of_a_former_cluster_waits_until_tls_is_switched_on() {
    let claims = [json!({
        "metadata": { "name": "data-shop-0-0", "namespace": "market", "uid": "c", "labels": labels("") },
    })];
    let secrets = Secrets::default();
    let server = secrets.serve().await;
    let state = with_tls(&server, &kv_cluster("{shards: 1, tls: {}}"), &claims).await;
    secrets.keep_only(&["shop-recovery"]);
    lock(&secrets.0)
        .values_mut()
        .for_each(|left| left["metadata"]["ownerReferences"][0]["uid"] = json!(FORMER));

    let plain = kv_cluster("{shards: 1}");
    let mut again = started(&server, &plain, &[], &[]);
    again.stores.claims = store(&claims);
    let (again, _) = run(again, &plain).await;
    let tls = again.secret("shop-tls-state").await.unwrap();
    assert!(State::inherited_ca(tls.as_ref()) == state.own);
    assert!(again.secret("shop-connection").await.unwrap().unwrap()["uri"].starts_with(b"redis:"));
}

#[tokio::test]
async fn adopted_nodes_lose_no_service_before_their_slots_are_known() {
    let (former, mut object) = (kv_cluster("{shards: 1}"), kv_cluster("{shards: 2}"));
    let server = Secrets::default().serve().await;
    run(started(&server, &former, &[], &[]), &former).await;
    let adopted = |kind| {
        let mut objects = made(&former, FORMER, kind);
        for metadata in objects.iter_mut().map(|object| &mut object["metadata"]) {
            metadata["uid"] = json!("some");
            metadata["ownerReferences"][0]["uid"] = json!(UID);
        }
        objects
    };
    let mut provider = started(&server, &object, &adopted(Kind::StatefulSet), &[]);
    provider.stores.services = store(&adopted(Kind::Service));
    let (provider, _) = run(provider, &object).await;
    assert_eq!(server.count(&Method::DELETE, "services/shop-master"), 0);
    let connection = provider.secret("shop-connection").await.unwrap().unwrap();
    assert_eq!(connection["host"], b"shop-master.market.svc");

    let status = json!({ "shards": [{ "index": 0, "slots": ["0-8191"], "nodes": [] }] });
    object.status = serde_json::from_value(status).unwrap();
    provider.follow(&object, DesiredCluster::of(&object, "kv:1").unwrap());
    provider.apply(&WORKLOADS).await;
    assert_eq!(server.count(&Method::DELETE, "services/shop-master"), 1);
}
