//! Tests of the controller's restrictions and defaults for a cluster's Services.

use kv_engine::provider::Workloads;
use kv_plan::Workload;

use super::*;

fn with_fields(fields: &str) -> KvCluster {
    let object: KvCluster = serde_json::from_value(object(&json!({ "generation": 2 }))).unwrap();
    KvCluster { spec: kv_api::testing::cluster(fields).spec, ..object }
}

#[tokio::test]
async fn external_ips_are_refused_in_every_service_unless_the_operator_allows_them() {
    let server = Server::start(|_, _| None).await;
    let closed = operator(&server);
    let open = Arc::into_inner(operator(&server)).unwrap().allowing_external_ips(true);
    for (fields, path) in [
        ("service: {cluster: IPS}", "service.cluster"),
        ("service: {master: IPS}", "service.master"),
        ("service: {readonly: IPS}", "service.readonly"),
        ("service: {external: {type: NodePort, bootstrap: IPS}}", "service.external.bootstrap"),
        ("proxy: {service: IPS}", "proxy.service"),
    ] {
        let with =
            |ips: &str| with_fields(&fields.replace("IPS", &format!("{{spec: {{externalIPs: [{ips}]}}}}")));
        let reported = kv_api::describe(&closed.check(&with("192.0.2.1")).unwrap_err());
        assert!(reported.starts_with(&format!("spec.{path}.spec.externalIPs: ")), "{reported}");
        assert!(open.check(&with("192.0.2.1")).is_ok() && closed.check(&with("")).is_ok());
    }
}

#[tokio::test]
async fn a_cluster_that_has_external_ips_from_before_is_still_taken_care_of_and_a_new_one_is_not_made() {
    let object = with_fields("service: {master: {spec: {externalIPs: [192.0.2.1]}}}");
    let config = json!({ "metadata": {
        "annotations": { names::VALID_SPEC: json!(object.spec).to_string() },
        "ownerReferences": [{ "apiVersion": "v1", "kind": "KvCluster", "name": "shop", "uid": UID }],
    } });
    for has_run in [true, false] {
        let config = config.clone();
        let server = Server::start(move |method, path| match path {
            "configmaps/shop-config" if has_run && *method == Method::GET => Some((200, config.clone())),
            "kvclusters/shop/status" => Some((200, super::object(&json!({})))),
            _ => None,
        })
        .await;
        let operator = operator(&server);
        reconcile(Arc::new(object.clone()), Arc::clone(&operator)).await.unwrap();
        assert_eq!(operator.engines(), usize::from(has_run));
        let reported = timeout(Duration::from_secs(60), async {
            while stalled(&server).is_none() {
                sleep(Duration::from_millis(20)).await;
            }
        });
        reported.await.unwrap();
        let status = server.body(&Method::PATCH, "kvclusters/shop/status").to_string();
        assert!(status.contains("allowExternalIPs=true"), "{status}");
    }
}

#[tokio::test]
async fn idle_clients_behind_a_load_balancer_get_keep_alives_in_time() {
    let stores = provider(&Server::start(|_, _| None).await, &[], &[]).stores;
    for (fields, expected) in [
        ("", None),
        ("service: {external: {type: NodePort}}", Some("60")),
        ("service: {master: {spec: {type: LoadBalancer}}}", Some("60")),
        ("service: {external: {type: LoadBalancer}}, config: {tcp-keepalive: 0}", Some("0")),
    ] {
        let object = with_fields(fields);
        let config = wanted(&object, object.validate().unwrap(), &stores).spec.config;
        assert_eq!(config.get("tcp-keepalive").map(String::as_str), expected, "{fields}");
    }
}

#[tokio::test]
async fn only_new_clusters_advertise_hostnames_by_default() {
    /// Applies a cluster that has these objects. Returns its endpoint type, and its new ConfigMap and StatefulSet.
    async fn apply(fields: &str, configs: &[Value], sets: &[Value]) -> (String, Value, Value) {
        let (server, object) = (Server::start(|_, _| None).await, with_fields(fields));
        let mut provider = provider(&server, sets, &[]);
        provider.stores.configs = store(configs);
        let mut config = wanted(&object, object.validate().unwrap(), &provider.stores).spec.config;
        provider.apply(&[Workload { shard: 0, nodes: 2 }]).await;
        let written = |path: &str, before: &[Value]| match server.count(&Method::PATCH, path) {
            0 => before[0].clone(),
            _ => server.body(&Method::PATCH, path),
        };
        let kind = config.remove(crate::endpoints::DIRECTIVE).unwrap_or_default();
        (kind, written("configmaps/shop-config", configs), written("statefulsets/shop-0", sets))
    }
    let (kind, config, set) = apply("", &[], &[]).await;
    assert_eq!(kind, "hostname");
    let of_earlier_release = |mut object: Value| {
        object["metadata"]["annotations"] = json!({});
        object
    };
    let new = ([config.clone()], [set.clone()]);
    let old = ([of_earlier_release(config)], [of_earlier_release(set.clone())]);
    for ((configs, sets), expected) in [(&new, "hostname"), (&old, "")] {
        // The cluster keeps its default, even if one of the objects is deleted and created again.
        for (configs, sets) in [(&configs[..], &sets[..]), (&[], &sets[..]), (&configs[..], &[])] {
            let (kind, config, applied) = apply("", configs, sets).await;
            assert_eq!((&*kind, &applied["spec"]["template"]), (expected, &set["spec"]["template"]));
            assert_eq!(apply("", &[config], &[]).await.0, expected);
            assert_eq!(apply("", &[], &[applied]).await.0, expected);
        }
    }
    assert_eq!(apply("tls: {}", &old.0, &old.1).await.0, "hostname");
    assert_eq!(apply("config: {cluster-preferred-endpoint-type: ip}", &new.0, &new.1).await.0, "ip");
}
