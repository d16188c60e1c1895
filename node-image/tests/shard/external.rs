//! Tests that internal and external clients each get the addresses for their own network.

use std::process::Command;

use kv_protocol::shard::{ClusterMap, ExternalAddress, NodeAddress, ShardConfig};
use kv_testkit::pair::Pair;
use kv_testkit::shard::{Shard, address};
use kv_testkit::wire::{Wire, blocked};
use kv_testkit::{FREE, Process, eventually, until};
use kv_types::policy::Failover;

const PORTS: [&str; 6] =
    ["--sentinel-port", FREE, "--kv-external-port", FREE, "--kv-external-sentinel-port", FREE];

fn connect(node: &Process, flag: &str) -> Wire {
    Wire::to(node.arg(flag).parse().unwrap())
}

/// Sends a map in which node N has the Nth host, the name `nN.example.com`, and ports 3000N and 3100N.
/// Nothing connects to these addresses. Nodes without an entry in `hosts` have no external address.
fn expose(nodes: &[Process], configs: &[ShardConfig], hosts: &[&str]) {
    let addresses = (0..).zip(nodes).map(|(index, node): (u16, _)| {
        let external = hosts.get(usize::from(index)).map(|host| ExternalAddress {
            host: (*host).to_owned(),
            hostname: format!("n{index}.example.com"),
            port: 30_000 + index,
            sentinel_port: 31_000 + index,
        });
        let (hostname, external) = ("localhost".to_owned(), external.map(Box::new));
        (node.report().id, NodeAddress { hostname, external, ..address(node) })
    });
    let (uid, addresses) = (configs[0].uid.clone(), addresses.collect());
    let map = serde_json::to_string(&ClusterMap { uid, shards: configs.to_vec(), addresses, down: vec![] })
        .unwrap();
    nodes.iter().for_each(|node| drop(node.control(&["MAP", &map]).unwrap()));
}

const HOSTS: [&str; 3] = ["192.0.2.10", "192.0.2.11", "192.0.2.12"];

fn halves() -> Pair {
    let mut pair = Pair::with(&PORTS);
    pair.move_slots(&(8192..16384).collect());
    pair
}

fn exposed(adapt: impl FnOnce(&mut ShardConfig)) -> Shard {
    let shard = Shard::with(&PORTS, 2, adapt);
    expose(&shard.nodes, std::slice::from_ref(&shard.config), &HOSTS);
    shard
}

fn prefer_names(node: &Process) {
    node.control(&["CONFIG", r#"{"cluster-preferred-endpoint-type":"hostname"}"#]).unwrap();
}

/// Checks that each reply contains the expected text and no internal address.
fn answers(client: &mut Wire, cases: &[(&str, &str)]) {
    for (question, part) in cases {
        let answer = client.run(question);
        let is_external = !answer.contains("127.0.0.1") && !answer.contains("localhost");
        assert!(answer.contains(part) && is_external, "{question}: {answer}");
    }
}

#[test]
fn cluster_clients_are_told_the_addresses_or_names_of_their_side() {
    let pair = halves();
    expose(&pair.nodes, &pair.configs, &HOSTS);
    let (mut internal, mut external) =
        (Wire::connect(&pair.nodes[0]), connect(&pair.nodes[0], "--kv-external-port"));
    answers(
        &mut external,
        &[
            ("SET b 1", "+OK"),
            ("SET a 1", "-MOVED 15495 192.0.2.11:30001"),
            ("CLUSTER SLOTS", r#":8192 :16383 *["192.0.2.11" :30001"#),
            ("CLUSTER SHARDS", r#""port" :30001 "ip" "192.0.2.11" "endpoint" "192.0.2.11" "role""#),
            ("CLUSTER NODES", " 192.0.2.11:30001@"),
            ("RESET", "+RESET"),
            ("SSUBSCRIBE a", "-MOVED 15495 192.0.2.11:30001"),
        ],
    );
    prefer_names(&pair.nodes[0]);
    answers(
        &mut external,
        &[
            ("SET a 1", "-MOVED 15495 n1.example.com:30001"),
            ("CLUSTER SLOTS", r#"*["n1.example.com" :30001"#),
            ("CLUSTER SHARDS", r#""endpoint" "n1.example.com" "hostname" "n1.example.com""#),
            ("CLUSTER NODES", ",n1.example.com "),
        ],
    );
    for question in ["SET a 1", "CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES"] {
        let answer = internal.run(question);
        assert!(answer.contains("localhost") && answer.contains(&pair.nodes[1].port_text()), "{answer}");
        assert!(!answer.contains("192.0.2.") && !answer.contains("example.com"), "{answer}");
    }
}

#[test]
fn an_address_may_come_late_and_be_a_name() {
    let pair = halves();
    expose(&pair.nodes, &pair.configs, &HOSTS[..1]);
    let mut client = connect(&pair.nodes[0], "--kv-external-port");
    answers(
        &mut client,
        &[
            ("SET a 1", "-CLUSTERDOWN The master of this slot has no external address yet"),
            ("CLUSTER NODES", " :0@0 master,noaddr "),
            ("CLUSTER SHARDS", r#""health" "fail""#),
            ("CLUSTER SLOTS", ":0 :8191"),
        ],
    );
    expose(&pair.nodes, &pair.configs, &[HOSTS[0], "lb.example.net"]);
    answers(
        &mut client,
        &[("SET a 1", "-MOVED 15495 lb.example.net:30001"), ("CLUSTER NODES", " lb.example.net:30001@")],
    );
}

#[test]
fn a_blocked_client_is_redirected_within_its_side() {
    let shard = exposed(|_| {});
    let mut client = connect(shard.master(), "--kv-external-port");
    answers(&mut client, &[(&format!("CLUSTER REPLICAS {}", shard.config.master), " 192.0.2.12:30002@")]);
    client.send(&["BLPOP", "a", "0"]);
    until("the client waits", || blocked(shard.master()) == 1);
    until("a switchover begins", || Wire::connect(&shard.nodes[1]).run("CLUSTER FAILOVER") == "+OK");
    assert_eq!(client.read(), "-MOVED 15495 192.0.2.11:30001");
}

#[test]
fn sentinel_clients_are_told_the_addresses_or_names_of_their_side() {
    const WHERE: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME s";
    let shard = exposed(|_| {});
    let (node, port) = (&shard.nodes[1], shard.master().port);
    let (mut internal, mut external) =
        (connect(node, "--sentinel-port"), connect(node, "--kv-external-sentinel-port"));
    answers(
        &mut external,
        &[
            (WHERE, r#"*["192.0.2.10" "30000"]"#),
            ("SENTINEL MASTERS", r#""ip" "192.0.2.10" "port" "30000""#),
            ("SENTINEL MASTER s", r#""ip" "192.0.2.10" "port" "30000""#),
            ("SENTINEL REPLICAS s", r#""ip" "192.0.2.12" "port" "30002""#),
            ("SENTINEL SENTINELS s", r#""ip" "192.0.2.12" "port" "31002""#),
            ("INFO sentinel", "address=192.0.2.10:30000"),
        ],
    );
    assert_eq!(internal.run(WHERE), format!(r#"*["127.0.0.1" "{port}"]"#));
    prefer_names(node);
    assert_eq!(external.run(WHERE), r#"*["n0.example.com" "30000"]"#);
    assert_eq!(internal.run(WHERE), format!(r#"*["localhost" "{port}"]"#));
}

/// Reads events until one contains `wanted`, asserting that none contains `foreign`.
fn await_event(subscriber: &mut Wire, wanted: &str, foreign: &str) {
    until(wanted, || {
        let event = subscriber.read();
        assert!(!event.contains(foreign), "{event}");
        event.contains(wanted)
    });
}

#[test]
fn events_name_the_addresses_of_the_subscribers_side() {
    let mut shard = exposed(|config| {
        config.failover = Failover { down_after_ms: 1500, lease_ms: 1200, ..config.failover }
    });
    let [mut internal, mut external] = ["--sentinel-port", "--kv-external-sentinel-port"].map(|flag| {
        let mut subscriber = connect(&shard.nodes[1], flag);
        subscriber.run("PSUBSCRIBE *");
        subscriber
    });
    assert_eq!(connect(&shard.nodes[1], "--sentinel-port").run("SENTINEL RESET s"), ":1");
    await_event(&mut external, r#""+reset-master" "master s 192.0.2.10 30000""#, "127.0.0.1");

    // To external clients, a new load balancer address looks like a new master.
    expose(&shard.nodes, std::slice::from_ref(&shard.config), &["192.0.2.20", HOSTS[1], HOSTS[2]]);
    await_event(&mut external, r#""+switch-master" "s 192.0.2.10 30000 192.0.2.20 30000""#, "127.0.0.1");

    shard.nodes[0].kill();
    let next = eventually("a replica leads", || shard.leader(&[1, 2]));
    let switch = format!(r#""+switch-master" "s 192.0.2.20 30000 192.0.2.1{next} 3000{next}""#);
    await_event(&mut external, &switch, "127.0.0.1");
    await_event(&mut external, r#""+sdown" "slave 192.0.2.20:30000 "#, "127.0.0.1");
    let switch = format!("s 127.0.0.1 {} 127.0.0.1 {}", shard.nodes[0].port, shard.nodes[next].port);
    await_event(&mut internal, &switch, "192.0.2.");
}

#[test]
fn a_node_without_an_operator_refuses_external_ports() {
    for name in ["kv-external-port", "kv-external-sentinel-port"] {
        let output =
            Command::new(env!("CARGO_BIN_EXE_kv-node")).args([&format!("--{name}"), "1"]).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(&format!("{name} requires kv-cluster-uid")));
    }
}
