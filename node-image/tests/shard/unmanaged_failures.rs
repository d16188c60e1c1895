//! Tests how an unmanaged cluster handles the loss of a node.

use kv_testkit::wire::Wire;
use kv_testkit::{Process, eventually, until};

use super::unmanaged::{id, owners, pair, start};

const QUICK: [&str; 4] = ["--cluster-node-timeout", "1000", "--repl-diskless-sync-delay", "0"];

/// Three masters and a replica of the first. The keys `b`, `c` and `a` are in the slots of the masters, in this order.
fn cluster(args: &[&str]) -> Vec<Process> {
    let nodes: Vec<Process> = (0..4).map(|_| start(&[&QUICK, args].concat())).collect();
    for (node, range) in nodes.iter().zip([["0", "5000"], ["5001", "10000"], ["10001", "16383"]]) {
        let () = node.run(&["CLUSTER", "ADDSLOTSRANGE", range[0], range[1]]).unwrap();
    }
    for (index, node) in nodes.iter().enumerate() {
        for other in &nodes[..index] {
            let () = node.run(&["CLUSTER", "MEET", "127.0.0.1", &other.port_text()]).unwrap();
        }
    }
    eventually("it replicates", || nodes[3].run::<()>(&["CLUSTER", "REPLICATE", &id(&nodes[0])]).ok());
    until("all know all", || nodes.iter().all(|node| says(node, "state:ok") && says(node, "known_nodes:4")));
    until("it has a copy", || nodes[3].info("master_link_status") == "up");
    nodes
}

fn says(node: &Process, line: &str) -> bool {
    node.run::<String>(&["CLUSTER", "INFO"]).unwrap().contains(&format!("cluster_{line}\r\n"))
}

#[test]
fn a_node_that_was_reset_keeps_the_epoch_and_is_seen_to_have_left() {
    let nodes = [start(&QUICK), start(&QUICK)];
    let () = nodes[0].run(&["CLUSTER", "SET-CONFIG-EPOCH", "7"]).unwrap();
    let () = nodes[1].run(&["CLUSTER", "MEET", "127.0.0.1", &nodes[0].port_text()]).unwrap();
    eventually("it replicates", || nodes[1].run::<()>(&["CLUSTER", "REPLICATE", &id(&nodes[0])]).ok());
    let replicas = || nodes[0].run::<Vec<String>>(&["CLUSTER", "REPLICAS", &id(&nodes[0])]).unwrap().len();
    until("the master knows", || replicas() == 1);
    let () = nodes[1].run(&["CLUSTER", "RESET"]).unwrap();
    until("the master knows that, too", || replicas() == 0);
    assert!(says(&nodes[1], "current_epoch:7") && says(&nodes[1], "known_nodes:1"));
    let () = nodes[1].run(&["CLUSTER", "ADDSLOTS", "0"]).unwrap();
    let letter = format!(r#"{{"from":"{}","digest":""}}"#, id(&nodes[0]));
    let refused = nodes[1].run::<String>(&["CLUSTER", "KV-EXCHANGE", "KNOWN", &letter]).unwrap_err();
    assert!(refused.to_string().contains("Unknown node"), "its new claims must not reach the old cluster");
}

mod exclusive {
    use super::*;

    #[test]
    fn force_replaces_a_lost_master_only_if_most_masters_are_there() {
        let mut nodes = cluster(&[]);
        let () = nodes[0].run(&["SET", "b", "v"]).unwrap();
        until("others learn the offset", || {
            let offset =
                format!(r#""master" "replication-offset" :{} "#, nodes[0].info("master_repl_offset"));
            Wire::connect(&nodes[1]).run("CLUSTER SHARDS").contains(&offset)
        });
        until("the replica has the key", || nodes[3].run::<u8>(&["DBSIZE"]).unwrap() == 1);
        nodes[0].kill();
        nodes[1].kill();
        until("both are missed", || says(&nodes[3], "nodes_fail:2") && says(&nodes[2], "nodes_fail:2"));
        assert!(says(&nodes[2], "state:ok"));
        assert_eq!(Wire::connect(&nodes[2]).run("SET a v"), "+OK", "the other slots are served");
        let refused = Wire::connect(&nodes[3]).run("CLUSTER FAILOVER FORCE");
        assert!(refused.contains("can reach only 1 of 3"), "{refused}");
        nodes[1].restart();
        until("it has taken over", || {
            let _ = nodes[3].run::<()>(&["CLUSTER", "FAILOVER", "FORCE"]);
            owners(&nodes[2]).get(&0) == Some(&nodes[3].port)
        });
        assert_eq!(Wire::connect(&nodes[3]).run("GET b"), "\"v\"");
        let shards: Vec<redis::Value> = nodes[2].run(&["CLUSTER", "SHARDS"]).unwrap();
        assert_eq!(shards.len(), 3, "the old master stays in its shard");
    }

    #[test]
    fn a_strict_node_serves_no_keys_while_the_cluster_is_down() {
        let mut nodes = cluster(&["--kv-cluster-strict", "yes"]);
        let (mut wire, mut waiter) = (Wire::connect(&nodes[2]), Wire::connect(&nodes[2]));
        wire.send(&["EVAL", "#!lua\nreturn redis.call('GET', 'd')", "1", "a"]);
        assert!(wire.read().contains("do not hash to the same slot"));
        waiter.send(&["BLPOP", "a", "0"]);
        until("it waits", || nodes[2].info("blocked_clients") == "1");
        nodes[0].kill();
        assert_eq!(waiter.read(), "-CLUSTERDOWN The cluster is down");
        until("the other master agrees", || {
            says(&nodes[2], "nodes_fail:1") && says(&nodes[2], "nodes_pfail:0")
        });
        assert!(says(&nodes[2], "state:fail"));
        assert_eq!(wire.run("GET a"), "-CLUSTERDOWN The cluster is down");
        assert_eq!(wire.run("SPUBLISH a m"), ":0");
        assert_eq!(wire.run("CONFIG SET cluster-allow-reads-when-down yes"), "+OK");
        assert_eq!(wire.run("EXISTS a"), ":0");
        assert!(wire.run("SET a v").contains("only accepts read commands"));
        assert_eq!(wire.run("CONFIG SET cluster-require-full-coverage no"), "+OK");
        until("the other slots are served", || wire.run("SET a v") == "+OK");
        nodes[1].kill();
        until("a minority takes no writes", || wire.run("SET a v").starts_with("-CLUSTERDOWN"));
        assert!(says(&nodes[2], "nodes_pfail:1"), "nobody confirms the second loss");
    }
}

#[test]
fn a_node_that_is_down_does_not_make_its_peers_reconnect_with_a_new_password() {
    let (a, b) = pair(&QUICK);
    let mut c = start(&QUICK);
    let () = a.run(&["CLUSTER", "MEET", "127.0.0.1", &c.port_text()]).unwrap();
    until("all nodes have met", || [&a, &b, &c].iter().all(|node| says(node, "known_nodes:3")));
    c.kill();
    until("both report the failure", || says(&a, "nodes_fail:1") && says(&b, "nodes_fail:1"));
    let () = a.run(&["CONFIG", "SET", "masterauth", "new"]).unwrap();
    let replies = || -> u64 {
        let info: String = a.run(&["CLUSTER", "INFO"]).unwrap();
        let count = info.lines().find_map(|line| line.strip_prefix("cluster_stats_messages_received:"));
        count.unwrap().parse().unwrap()
    };
    // Both peers are polled at the same interval, so several attempts to reach c fail in this time.
    let before = replies();
    until("b has replied eight times", || replies() >= before + 8);
    let stats: String = b.run(&["INFO", "commandstats"]).unwrap();
    assert!(!stats.contains("cmdstat_auth"), "a reconnected to b: {stats}");
}
