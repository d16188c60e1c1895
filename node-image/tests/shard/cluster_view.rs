//! Tests the topology reported to clients: shards, masters and addresses.

use kv_protocol::shard::{ClusterMap, NodeAddress};
use kv_testkit::Run;
use kv_testkit::pair::Pair;
use kv_testkit::shard::address;
use kv_testkit::wire::Wire;
use kv_types::slot::SlotSet;

/// Sends the first node a cluster map with slot owners, hostnames and down nodes.
fn tell(pair: &Pair, down: &[usize]) {
    let ids = pair.nodes.each_ref().map(|node| node.report().id);
    let at = |index: usize| {
        let hostname = format!("node-{index}.shop");
        (ids[index], NodeAddress { hostname, ..address(&pair.nodes[index]) })
    };
    let map = ClusterMap {
        uid: pair.configs[0].uid.clone(),
        shards: pair.configs.to_vec(),
        addresses: [at(0), at(1)].into(),
        down: down.iter().map(|index| ids[*index]).collect(),
    };
    pair.nodes[0].control(&["MAP", &serde_json::to_string(&map).unwrap()]).unwrap();
}

/// Two shards with half of the slots each.
fn halves(args: &[&str]) -> Pair {
    let mut pair = Pair::with(args);
    let half: SlotSet = (8192..16384).collect();
    pair.move_slots(&half);
    pair
}

#[test]
fn a_shard_whose_master_is_down_keeps_its_slots_and_its_place() {
    let pair = halves(&[]);
    tell(&pair, &[1]);
    let mut client = Wire::connect(&pair.nodes[0]);
    let slots = client.run("CLUSTER SLOTS");
    let (port, id) = (pair.nodes[1].port, pair.nodes[1].report().id);
    assert!(slots.contains(&format!(":8192 :16383 *[\"127.0.0.1\" :{port} \"{id}\" *[]]")), "{slots}");
    let info = client.run("CLUSTER INFO");
    assert!(info.starts_with("\"cluster_state:ok") && info.contains("cluster_slots_fail:8192"), "{info}");
    assert_eq!(client.run("SET b 1"), "+OK", "slot 3300 is served");
    assert_eq!(client.run("SET a 1"), format!("-MOVED 15495 127.0.0.1:{port}"));
    assert!(client.run("CLUSTER NODES").contains("master,fail"));
}

#[test]
fn endpoints_are_what_the_directive_says() {
    let pair = halves(&[]);
    tell(&pair, &[]);
    let port = pair.nodes[1].port;
    let mut client = Wire::connect(&pair.nodes[0]);
    // Some clients treat the hostname as the node's address, and then reject redirects to an IP address.
    for question in ["CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES"] {
        assert!(!client.run(question).contains("node-1.shop"), "{question}");
    }
    assert_eq!(client.run("SET a 1"), format!("-MOVED 15495 127.0.0.1:{port}"));

    let set = |value: &str| {
        let config = format!("{{\"cluster-preferred-endpoint-type\":\"{value}\"}}");
        pair.nodes[0].control(&["CONFIG", &config]).unwrap();
    };
    set("hostname");
    assert_eq!(client.run("SET a 1"), format!("-MOVED 15495 node-1.shop:{port}"));
    let slots = client.run("CLUSTER SLOTS");
    assert!(slots.contains(&format!("*[\"node-1.shop\" :{port}")), "{slots}");
    assert!(slots.contains("*[\"ip\" \"127.0.0.1\"]"), "{slots}");
    assert!(
        client.run("CLUSTER SHARDS").contains("\"endpoint\" \"node-1.shop\" \"hostname\" \"node-1.shop\"")
    );
    assert!(client.run("CLUSTER NODES").contains(",node-1.shop "));
    client.run("HELLO 3");
    assert!(client.run("CLUSTER SLOTS").contains("%[\"ip\" \"127.0.0.1\"]"), "a map, as in Redis");
    client.run("HELLO 2");

    set("unknown-endpoint");
    assert_eq!(client.run("SET a 1"), format!("-MOVED 15495 :{port}"));
    assert!(client.run("CLUSTER SLOTS").contains(&format!("*[$-1 :{port}")));
}

#[test]
fn a_member_that_nobody_sees_keeps_its_last_address() {
    let pair = halves(&[]);
    tell(&pair, &[]);
    let map = ClusterMap {
        uid: pair.configs[0].uid.clone(),
        shards: pair.configs.to_vec(),
        addresses: [(pair.nodes[0].report().id, address(&pair.nodes[0]))].into(),
        down: vec![pair.nodes[1].report().id],
    };
    pair.nodes[0].control(&["MAP", &serde_json::to_string(&map).unwrap()]).unwrap();
    let moved = pair.nodes[0].connect().run::<()>(&["SET", "a", "1"]).unwrap_err();
    assert!(moved.to_string().contains(&pair.nodes[1].port_text()), "{moved}");
}
