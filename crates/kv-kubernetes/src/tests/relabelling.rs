//! Tests for in-place updates of labels and annotations on pods and PVCs.

use kv_api::Metadata;

use super::*;

fn revision(name: &str, label: &str, image: &str) -> Value {
    let template = json!({ "metadata": { "labels": { "team": label } }, "spec": { "image": image } });
    json!({
        "apiVersion": "apps/v1", "kind": "ControllerRevision", "metadata": { "name": name },
        "data": { "spec": { "template": template } }, "revision": 1,
    })
}

#[tokio::test]
async fn a_pod_gets_new_labels_without_a_restart_but_not_a_new_image() {
    for (image, expected) in [("v1", Template::Current), ("v2", Template::Outdated)] {
        let server = Server::start(move |_, path| match path {
            "controllerrevisions/old" => Some((200, revision("old", "a", "v1"))),
            "controllerrevisions/new" => Some((200, revision("new", "b", image))),
            _ => None,
        })
        .await;
        let provider =
            provider(&server, &[set()], &[pod(0, &labels("old"), "True"), pod(1, &labels("new"), "True")]);
        for _ in 0..2 {
            let nodes = provider.observe().await.unwrap().nodes;
            assert_eq!(
                nodes.iter().map(|node| node.template).collect::<Vec<_>>(),
                [expected, Template::Current]
            );
            provider.apply(&WORKLOADS).await;
        }
        assert_eq!(server.count(&Method::GET, "controllerrevisions/old"), 1);
        let is_relabelled = expected == Template::Current;
        assert_eq!(server.count(&Method::PATCH, "pods/shop-0-0") > 0, is_relabelled);
        assert_eq!(server.count(&Method::PATCH, "pods/shop-0-1"), 0);
        if is_relabelled {
            let metadata = &server.body(&Method::PATCH, "pods/shop-0-0")["metadata"];
            assert_eq!(metadata["labels"], json!({ "team": "b", "controller-revision-hash": "new" }));
            assert_eq!((&metadata["uid"], &metadata["resourceVersion"]), (&json!("p0"), &json!("7")));
        }
    }
}

#[tokio::test]
async fn a_pod_whose_revision_cannot_be_read_is_outdated_and_is_not_restarted_yet() {
    let server =
        Server::start(|_, path| path.starts_with("controllerrevisions/").then(|| refusal(500, "busy"))).await;
    let provider = provider(&server, &[set()], &[pod(0, &labels("old"), "True")]);
    assert_eq!(provider.observe().await.unwrap().nodes[0].template, Template::Outdated);
    assert!(!provider.replace("shop-0-0", Template::Outdated).await.unwrap());
    assert_eq!(server.count(&Method::POST, "pods/shop-0-0/eviction"), 0);
}

#[tokio::test]
async fn volumes_have_the_labels_of_the_spec_and_lose_those_that_it_had() {
    let server = Server::start(|_, _| None).await;
    let mut provider = provider(&server, &[], &[]);
    let claim = |name: &str, metadata: &Value| {
        let mut claim = json!({ "metadata": { "name": name, "namespace": "market", "uid": name,
            "labels": { "kvcluster.io/cluster": "shop" } } });
        names::merge(&mut claim["metadata"]["labels"], metadata["labels"].clone());
        names::merge(&mut claim["metadata"], json!({ "annotations": metadata["annotations"] }));
        claim
    };
    let want = |provider: &KubernetesProvider, labels: &[(&str, &str)]| {
        let mut cluster = (*provider.desired()).clone();
        let text = "{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: shop}, \
                    spec: {shards: 1, storage: {volume: {size: 1Gi}}}}";
        cluster.spec.storage = kv_api::read(text).unwrap().spec.storage;
        let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let volume = cluster.spec.storage.as_mut().unwrap().volume.as_mut().unwrap();
        volume.metadata = Metadata { labels, ..Metadata::default() };
        provider.set_desired(cluster);
    };
    let (name, path) = ("data-shop-0-0", "persistentvolumeclaims/data-shop-0-0");
    provider.stores.claims = store(&[claim(name, &json!({})), claim("of-a-user", &json!({}))]);
    want(&provider, &[]);
    provider.apply(&WORKLOADS).await;
    assert_eq!(server.count(&Method::PATCH, path), 0);

    want(&provider, &[("team", "a")]);
    provider.apply(&WORKLOADS).await;
    let given = server.body(&Method::PATCH, path)["metadata"].clone();
    assert_eq!(given["labels"], json!({ "team": "a" }));
    assert_eq!(server.count(&Method::PATCH, "persistentvolumeclaims/of-a-user"), 0);

    provider.stores.claims = store(&[claim(name, &given)]);
    provider.apply(&WORKLOADS).await;
    assert_eq!(server.count(&Method::PATCH, path), 1, "it has them");

    want(&provider, &[]);
    provider.apply(&WORKLOADS).await;
    assert_eq!(server.count(&Method::PATCH, path), 2);
    let last = lock(&server.requests).iter().rfind(|(_, at, _)| at == path).unwrap().2.clone();
    assert_eq!((&last["metadata"]["labels"], &last["metadata"]["annotations"]), (&json!({}), &json!({})));
}
