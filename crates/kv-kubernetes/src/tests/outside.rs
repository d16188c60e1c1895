//! Tests for access from outside the pod network.

use kv_plan::condition::Condition;

use super::*;

pub(super) fn service(name: &str, kind: &str, ingress: Value) -> Value {
    json!({
        "metadata": {
            "name": name, "namespace": "market", "uid": name, "labels": { "kvcluster.io/cluster": "shop" },
            "ownerReferences": [{ "apiVersion": "v1", "kind": "KvCluster", "name": "shop", "uid": UID }],
        },
        "spec": { "type": kind, "ports": [{ "port": 6379, "nodePort": 30001 }, { "port": 26379, "nodePort": 30002 }] },
        "status": { "loadBalancer": { "ingress": ingress } },
    })
}

/// A cluster whose only pod, `shop-0-0`, runs on Kubernetes node `m`.
pub(super) fn exposed(server: &Server, external: Value, services: &[Value]) -> KubernetesProvider {
    let mut pod = pod(0, &names::selector("shop", Some(0)), "True");
    let port = |name: &str, port: u16| json!({ "name": name, "containerPort": 1, "hostPort": port });
    pod["spec"] = json!({ "nodeName": "m", "containers": [
        { "name": "node", "ports": [port("external", 7000), port("ext-sentinel", 7001)] },
    ] });
    names::merge(&mut pod["status"], json!({ "podIP": "10.1.0.1", "hostIP": "10.0.0.1" }));
    let mut provider = provider(server, &[], &[pod]);
    provider.stores.services = store(services);
    let mut cluster = (*provider.desired()).clone();
    cluster.spec.service = serde_json::from_value(json!({ "external": external })).unwrap();
    provider.set_desired(cluster);
    provider
}

/// Returns the node's external address as a string, and the Exposed condition.
pub(super) async fn seen(provider: &KubernetesProvider) -> (Option<String>, Condition) {
    let mut inventory = provider.observe().await.unwrap();
    let external = inventory.nodes.remove(0).address.unwrap().external;
    let words = external.map(|at| format!("{} {} {} {}", at.host, at.port, at.sentinel_port, at.hostname));
    (words.map(|words| words.trim().to_owned()), inventory.conditions.remove(0))
}

#[tokio::test]
async fn a_load_balancer_is_awaited_and_may_have_a_name() {
    let server = Server::start(|_, _| None).await;
    let with = |of_node: Value| {
        let bootstrap = service("shop-external", "LoadBalancer", json!([{ "ip": "2001:db8::1" }]));
        exposed(
            &server,
            json!({ "type": "LoadBalancer", "hostTemplate": "{node}.example.com" }),
            &[bootstrap, of_node],
        )
    };
    let (address, condition) = seen(&with(service("shop-0-0-external", "LoadBalancer", json!([])))).await;
    assert_eq!(
        (address, condition.status, condition.reason.as_str()),
        (None, false, "WaitingForLoadBalancer")
    );
    assert!(
        condition.message.contains("to [2001:db8::1]:6379; Service shop-0-0-external is waiting"),
        "{condition:?}"
    );

    let mut named = service("shop-0-0-external", "LoadBalancer", json!([{ "hostname": "lb.example.net" }]));
    let provider = with(named.clone());
    let (address, condition) = seen(&provider).await;
    assert_eq!(
        (address.as_deref(), condition.status),
        (Some("lb.example.net 6379 26379 shop-0-0.example.com"), true)
    );
    let hosts = ["2001:db8::1", "lb.example.net", "shop-0-0.example.com", "shop-0-1.example.com"];
    assert_eq!(Vec::from_iter(provider.external_hosts()), hosts);

    named["metadata"]["ownerReferences"] = json!([]);
    assert_eq!(seen(&with(named.clone())).await.0, None, "clients are not sent to somebody else's Service");
    named["metadata"]["annotations"] = json!({ names::APPLIED: "1" });
    assert!(seen(&with(named)).await.0.is_some(), "they keep their address while an orphan is adopted");
}

#[tokio::test]
async fn ports_of_machines_come_with_the_address_that_the_spec_prefers() {
    let server = Server::start(|_, _| None).await;
    let services = ["shop-external", "shop-0-0-external"].map(|name| service(name, "NodePort", json!([])));
    let machines = (1..=40).map(|n| {
        let name = if n == 1 { "m".to_owned() } else { format!("other-{n}") };
        json!({ "metadata": { "name": name }, "status": { "addresses": [
            { "type": "InternalIP", "address": format!("10.0.0.{n}") },
            { "type": "ExternalIP", "address": format!("192.0.2.{n}") },
        ] } })
    });
    let many: Vec<_> = machines.collect();
    let machines = many[..2].to_vec();
    for (external, machines, expected, hosts) in [
        (json!({ "type": "NodePort" }), &machines[..], "192.0.2.1 30001 30002", 4),
        (json!({ "type": "NodePort", "machineAddress": "InternalIP" }), &machines, "10.0.0.1 30001 30002", 4),
        (json!({ "type": "NodePort" }), &[], "10.0.0.1 30001 30002", 1),
        (json!({ "type": "NodePort" }), &many, "192.0.2.1 30001 30002", 1),
        // A pod keeps its ports until it is recreated.
        (json!({ "type": "HostPort", "firstPort": 8000 }), &machines, "192.0.2.1 7000 7001", 4),
    ] {
        let mut provider = exposed(&server, external, &services);
        provider.stores.machines = machines::Machines::made_up(machines);
        assert_eq!(seen(&provider).await.0.as_deref(), Some(expected));
        assert_eq!(provider.external_hosts().len(), hosts);
    }
}

#[tokio::test]
async fn the_service_of_a_removed_node_goes_after_its_pod() {
    let names = ["shop-external", "shop-0-0-external", "shop-0-1-external"];
    let services = names.map(|name| service(name, "NodePort", json!([])));
    for (external, workloads, deleted) in [
        (json!({ "type": "NodePort" }), &WORKLOADS[..], [0, 0, 0]),
        (json!({ "type": "NodePort" }), &[], [0, 0, 1]),
        (json!({ "type": "HostPort", "firstPort": 7000 }), &WORKLOADS, [0, 1, 1]),
        (Value::Null, &WORKLOADS, [1, 1, 1]),
    ] {
        let server = Server::start(|_, _| None).await;
        exposed(&server, external, &services).apply(workloads).await;
        assert_eq!(names.map(|name| server.count(&Method::DELETE, &format!("services/{name}"))), deleted);
    }
}

#[tokio::test]
async fn a_node_port_is_announced_in_an_ip_family_of_its_service() {
    let server = Server::start(|_, _| None).await;
    let machine = |addresses: &[(&str, &str)]| {
        let addresses = addresses.iter().map(|(kind, address)| json!({ "type": kind, "address": address }));
        json!({ "metadata": { "name": "m" }, "status": { "addresses": Vec::from_iter(addresses) } })
    };
    let (private, public) = (("InternalIP", "10.0.0.1"), ("ExternalIP", "2001:db8::1"));
    for (families, addresses, expected) in [
        (&["IPv4"][..], &[private, public][..], Some("10.0.0.1")),
        (&["IPv4"], &[private, public, ("ExternalIP", "192.0.2.1")], Some("192.0.2.1")),
        (&["IPv6"], &[private, ("ExternalIP", "192.0.2.1"), ("InternalIP", "fd00::1")], Some("fd00::1")),
        (&["IPv4", "IPv6"], &[private, public], Some("2001:db8::1")),
        (&["IPv6"], &[private], None),
    ] {
        let mut services =
            ["shop-external", "shop-0-0-external"].map(|name| service(name, "NodePort", json!([])));
        services.iter_mut().for_each(|service| service["spec"]["ipFamilies"] = json!(families));
        let mut provider = exposed(&server, json!({ "type": "NodePort" }), &services);
        provider.stores.machines = machines::Machines::made_up(&[machine(addresses)]);
        let (address, condition) = seen(&provider).await;
        assert_eq!(address, expected.map(|host| format!("{host} 30001 30002")));
        let start = ExternalAccess::of(&provider.desired(), &provider.stores).unwrap().status();
        assert_eq!(start.map(|start| start.host).as_deref(), expected);
        match expected {
            Some(host) => assert!(provider.external_hosts().contains(host)),
            None => assert!(condition.message.contains("ipFamilies"), "{condition:?}"),
        }
    }
}
