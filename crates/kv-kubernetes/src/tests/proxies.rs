//! Tests for the `spec.proxy` objects and the observed state of proxy pods.

use super::*;

fn with_proxies(provider: &KubernetesProvider) {
    let mut cluster = (*provider.desired()).clone();
    cluster.spec.proxy = Some(Box::default());
    provider.set_desired(cluster);
}

fn proxy_pod(name: &str, ready: &str, state: &Value, last: &Value) -> Value {
    json!({
        "metadata": { "name": name, "namespace": "market", "uid": name, "labels": names::proxy_labels("shop") },
        "status": { "phase": "Running", "podIP": "10.0.0.8", "conditions": [{ "type": "Ready", "status": ready }],
            "containerStatuses": [{ "name": "proxy", "image": "kv:0", "imageID": "", "ready": false, "restartCount": 0,
                "state": state, "lastState": last }] },
    })
}

#[tokio::test]
async fn the_password_exists_before_the_pods_that_mount_it() {
    let server = Server::start(|_, _| None).await;
    let provider = provider(&server, &[], &[]);
    with_proxies(&provider);
    assert!(provider.apply(&WORKLOADS).await.failures.is_empty());
    let requests = lock(&server.requests);
    let written = |method: Method, name: &str| {
        requests.iter().position(|(had, _, body)| *had == method && body["metadata"]["name"] == name).unwrap()
    };
    let secret = written(Method::POST, "shop-proxy");
    assert!(secret < written(Method::PATCH, "shop-proxy"));
    let password = provider.proxy_password().unwrap();
    assert_eq!(requests[secret].2["stringData"]["password"], password);
    assert_ne!(Some(password), provider.control_password());
}

#[tokio::test]
async fn the_objects_go_with_the_field_unless_they_are_somebody_elses() {
    for (has_proxies, owner, deleted) in
        [(false, UID, [1; 4]), (false, "other", [0; 4]), (true, UID, [0, 0, 0, 1])]
    {
        let object = [json!({ "metadata": {
            "name": "shop-proxy", "namespace": "market", "uid": "p", "labels": { "kvcluster.io/cluster": "shop" },
            "ownerReferences": [{ "apiVersion": "v1", "kind": "KvCluster", "name": "x", "uid": owner }],
        } })];
        let server = Server::start(|_, _| None).await;
        let mut provider = provider(&server, &[], &[]);
        let stores = &mut provider.stores;
        (stores.services, stores.deployments) = (store(&object), store(&object));
        (stores.budgets, stores.policies) = (store(&object), store(&object));
        if has_proxies {
            with_proxies(&provider);
        }
        provider.apply(&WORKLOADS).await;
        let kinds = ["services", "deployments", "poddisruptionbudgets", "networkpolicies"];
        let counts = kinds.map(|kind| server.count(&Method::DELETE, &format!("{kind}/shop-proxy")));
        assert_eq!(counts, deleted, "{has_proxies} {owner}");
    }
}

#[tokio::test]
async fn pods_are_seen_as_proxies_and_an_old_image_is_named() {
    let running = proxy_pod("shop-proxy-a", "True", &json!({ "running": {} }), &json!({}));
    let message =
        "unable to start container process: exec: \"/kv-proxy\": stat /kv-proxy: no such file or directory";
    let ended = json!({ "terminated": { "exitCode": 128, "reason": "StartError", "message": message } });
    let old =
        proxy_pod("shop-proxy-b", "False", &json!({ "waiting": { "reason": "RunContainerError" } }), &ended);
    let server = Server::start(|_, _| None).await;
    let mut provider = provider(&server, &[], &[]);
    provider.stores.proxies = store_by(names::PROXY_OF, &[running, old.clone()]);
    assert_eq!(provider.observe().await.unwrap().proxies, None, "the spec has none");

    with_proxies(&provider);
    let inventory = provider.observe().await.unwrap();
    let proxies = inventory.proxies.unwrap();
    assert_eq!((inventory.nodes.len(), proxies.instances.len()), (0, 2));
    assert_eq!(proxies.instances[0].address, Some(("10.0.0.8".into(), 6379)));
    assert!(proxies.rollout.is_some() && proxies.outage.is_none());
    let expected = "proxy shop-proxy-b: its image kv:0 does not contain /kv-proxy; specify a newer release in spec.proxy.image or spec.image";
    assert_eq!(inventory.problems.iter().map(|problem| &problem.message).collect::<Vec<_>>(), [expected]);

    provider.stores.proxies = store_by(names::PROXY_OF, &[old]);
    assert!(provider.observe().await.unwrap().proxies.unwrap().outage.is_some());
}

#[tokio::test]
async fn proxies_on_one_machine_or_on_a_lost_one_are_named() {
    let server = Server::start(|_, _| None).await;
    let mut provider = provider(&server, &[], &[]);
    with_proxies(&provider);
    let not_ready = json!({ "conditions": [{ "type": "Ready", "status": "Unknown" }] });
    provider.stores.machines =
        machines::Machines::made_up(&[json!({ "metadata": { "name": "lost" }, "status": not_ready })]);
    for (places, is_shared, problem) in [
        ([("m", "1"), ("m", "1")], true, None),
        ([("m", "1"), ("m", "2")], false, None),
        ([("m", "1"), ("lost", "1")], false, Some("proxy b: its Kubernetes node lost is not Ready")),
    ] {
        let pods = ["a", "b"].into_iter().zip(places).map(|(name, (machine, template))| {
            let mut pod = proxy_pod(name, "True", &json!({ "running": {} }), &json!({}));
            pod["spec"] = json!({ "nodeName": machine, "containers": [] });
            pod["metadata"]["labels"][names::TEMPLATE_HASH] = json!(template);
            pod
        });
        provider.stores.proxies = store_by(names::PROXY_OF, &pods.collect::<Vec<_>>());
        let inventory = provider.observe().await.unwrap();
        let names_machine = |it: &kv_plan::condition::Condition| {
            it.message.starts_with("all proxies are on Kubernetes node m:")
        };
        assert_eq!(inventory.conditions.iter().any(names_machine), is_shared, "{places:?}");
        assert_eq!(inventory.problems.first().map(|problem| problem.message.as_str()), problem);
    }
}

#[tokio::test]
async fn a_lost_machine_lets_no_update_of_the_proxies_out_of_its_window() {
    let server = Server::start(|_, _| None).await;
    let mut provider = provider(&server, &[], &[]);
    let spec = testing::cluster("proxy: {}, updates: {windows: [{start: '0 0 29 2 *', duration: 1m}]}").spec;
    provider.set_desired(DesiredCluster { spec, ..(*provider.desired()).clone() });
    let not_ready = json!({ "conditions": [{ "type": "Ready", "status": "Unknown" }] });
    provider.stores.machines =
        machines::Machines::made_up(&[json!({ "metadata": { "name": "lost" }, "status": not_ready })]);
    let pods = [("m", "True"), ("lost", "False")].map(|(machine, ready)| {
        let mut pod = proxy_pod(machine, ready, &json!({ "running": {} }), &json!({}));
        pod["metadata"]["creationTimestamp"] = json!("2026-01-01T00:00:00Z");
        pod["spec"] = json!({ "nodeName": machine, "containers": [] });
        pod
    });
    provider.stores.proxies = store_by(names::PROXY_OF, &pods);
    assert_eq!(provider.observe().await.unwrap().problems[0].reason, "ProxyDown");
    provider.apply(&WORKLOADS).await;
    assert_eq!(server.body(&Method::PATCH, "deployments/shop-proxy")["spec"]["paused"], true);
}

#[tokio::test]
async fn the_policies_name_the_namespace_of_the_operator_and_each_proxy_has_an_address_in_a_mesh() {
    let server = Server::start(|_, _| None).await;
    let provider = provider(&server, &[], &[]);
    let spec = testing::cluster("proxy: {}, networkPolicy: {}").spec;
    provider.set_desired(DesiredCluster { spec, ..(*provider.desired()).clone() });
    provider.apply(&WORKLOADS).await;
    let own = json!({ "matchLabels": { "kubernetes.io/metadata.name": server.client.default_namespace() } });
    for name in ["shop", "shop-proxy"] {
        let policy = server.body(&Method::PATCH, &format!("networkpolicies/{name}"));
        let peers = policy["spec"]["ingress"][0]["from"].as_array().unwrap();
        assert_eq!(peers.iter().filter_map(|peer| peer.get("namespaceSelector")).collect::<Vec<_>>(), [&own]);
    }
    let headless = &server.body(&Method::PATCH, "services/shop-proxies")["spec"];
    assert_eq!(
        (&headless["clusterIP"], &headless["publishNotReadyAddresses"]),
        (&json!("None"), &json!(true))
    );
}
