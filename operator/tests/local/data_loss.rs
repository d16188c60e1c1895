//! Tests that data loss in a shard restart is reported, with or without a running operator.

use std::process::{Command, Stdio};
use std::time::Duration;

use kv_testkit::{Child, short_or_long, timeout};
use redis::Commands;
use serde_json::Value;

use crate::harness::{Cluster, eventually, master, runs, signal};

fn start(replicas: usize, rest: &str) -> Cluster {
    let cluster = Cluster::ready(&format!(
        "{{shards: 1, replicasPerShard: {replicas}, proxy: {{replicas: 0}}, {rest}}}"
    ));
    cluster.wait_for("the shard is recorded", |status| record(status)["checked"]["0"]["restart"].is_object());
    cluster
}

/// The record from which the metrics are computed.
fn record(status: &Value) -> Value {
    let text = status["cluster"]["metadata"]["annotations"]["kvcluster.io/restarts"].as_str();
    text.map_or(Value::Null, |text| serde_json::from_str(text).unwrap())
}

/// Writes a key, and waits until all replicas have it.
fn write(cluster: &Cluster, key: u64, replicas: usize) {
    eventually("a replicated write", || {
        let mut connection = try_connect(cluster.port(&master(&cluster.wait_ready(), 0)))?;
        connection.set::<_, _, ()>(key, "value").ok()?;
        (redis::cmd("WAIT").arg(replicas).arg(1000).query::<usize>(&mut connection).ok()? == replicas)
            .then_some(())
    });
}

fn try_connect(port: u16) -> Option<redis::Connection> {
    redis::Client::open(("127.0.0.1", port)).unwrap().get_connection_with_timeout(timeout()).ok()
}

fn keys(cluster: &Cluster) -> u64 {
    redis::cmd("DBSIZE").query(&mut cluster.connect(&master(&cluster.wait_ready(), 0))).unwrap()
}

fn warnings(cluster: &Cluster, reason: &str) -> u64 {
    cluster.said().matches(&format!("Warning {reason}")).count() as u64
}

struct Node {
    name: String,
    pid: i32,
    port: u16,
    command_line: String,
}

impl Node {
    fn all(cluster: &Cluster, replicas: usize) -> Vec<Self> {
        let node = |name: String| {
            let (pid, port) = (cluster.pid(&name), cluster.port(&name));
            Self {
                name,
                pid,
                port,
                command_line: std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap(),
            }
        };
        (0..=replicas).map(|ordinal| node(format!("shop-0-{ordinal}"))).collect()
    }

    fn kill(&self) {
        signal(self.pid, "KILL");
        eventually("the node exits", || (!runs(self.pid)).then_some(()));
    }

    /// Restarts the node, as a kubelet does while no operator runs.
    fn restart(&self) -> Child {
        let mut words = self.command_line.split_terminator('\0');
        let mut command = Command::new(words.next().unwrap());
        Child::spawn(command.args(words).stdout(Stdio::null()).stderr(Stdio::null())).unwrap()
    }
}

/// Kills the nodes so that none can copy another's data. A long pause lets an election start first.
fn kill_all(nodes: &mut [Node], random: &mut fastrand::Rng) {
    random.shuffle(nodes);
    for node in &*nodes {
        signal(node.pid, "STOP");
        // The pause varies the timing; nothing depends on its length.
        std::thread::sleep(Duration::from_millis(random.u64(0..15).pow(3)));
    }
    nodes.iter().for_each(Node::kill);
}

fn until_nodes_elect(nodes: &[Node]) {
    eventually("the nodes elect a master", || {
        nodes.iter().find_map(|node| try_connect(node.port)?.del::<_, ()>("missing").ok())
    });
}

fn every_total_loss_is_reported(replicas: usize, rounds: u64) {
    let mut cluster = start(replicas, "");
    let (mut random, mut restarted) = (fastrand::Rng::with_seed(replicas as u64), Vec::new());
    for round in 1..=rounds {
        write(&cluster, round, replicas);
        let (before, mut nodes) = (cluster.receipts(), Node::all(&cluster, replicas));
        let (has_operator, pods_are_replaced) = (round % 4 > 1, round % 2 == 0);
        if !has_operator {
            cluster.kill_up();
        }
        if pods_are_replaced {
            nodes.iter().for_each(|node| signal(node.pid, "STOP"));
            for node in &nodes {
                std::fs::remove_dir_all(cluster.dir().join("nodes").join(&node.name).join("data")).unwrap();
            }
        }
        kill_all(&mut nodes, &mut random);
        if !has_operator {
            // Nodes without their directories cannot elect a master.
            if !pods_are_replaced {
                restarted.extend(nodes.iter().map(Node::restart));
                until_nodes_elect(&nodes);
            }
            cluster.up();
        }
        cluster.wait_for("the loss is counted", |status| record(status)["losses"]["all"]["count"] == round);
        eventually("one more warning", || (warnings(&cluster, "DataLost") == round).then_some(()));
        assert_eq!(keys(&cluster), 0);
        let receipts = cluster.receipts();
        let mut new =
            receipts.as_array().unwrap().iter().take_while(|one| one["detected"] != before[0]["detected"]);
        assert!(new.any(|receipt| receipt["lost"] == "All"), "round {round}: {receipts:#}");
    }
}

/// Restarts the only node using `restart`, and returns the loss counts once the operator has checked the
/// restart.
fn restart_from_disk(cluster: &mut Cluster, restart: impl FnOnce(&mut Cluster)) -> Value {
    let before = record(&cluster.wait_ready());
    write(cluster, keys(cluster), 0);
    restart(cluster);
    let status =
        cluster.wait_for("the restart is checked", |status| record(status)["checked"] != before["checked"]);
    record(&status)["losses"].take()
}

fn crash(cluster: &mut Cluster) {
    signal(cluster.pid("shop-0-0"), "KILL");
}

#[test]
fn a_restart_from_disk_is_reported_unless_the_files_are_provably_complete() {
    let mut cluster = start(0, "storage: {volume: {size: 1Gi}}");
    let losses = restart_from_disk(&mut cluster, |cluster| {
        assert!(cluster.stop_up());
        cluster.up();
    });
    assert_eq!((losses, cluster.receipts()), (Value::Null, serde_json::json!([])));

    let losses = restart_from_disk(&mut cluster, |cluster| {
        cluster.kill_up();
        crash(cluster);
        cluster.up();
    });
    assert_eq!(losses["unknown"]["count"], 1, "{losses}");
    assert_eq!(cluster.receipts()[0]["lost"], "Unknown");
    eventually("a warning", || (warnings(&cluster, "DataPossiblyLost") == 1).then_some(()));
}

#[test]
fn a_crash_that_truncates_the_aof_is_reported_even_with_appendfsync_always() {
    let mut cluster = start(0, "storage: {volume: {size: 1Gi}}, config: {appendfsync: always}");
    write(&cluster, 0, 0);
    let aof = cluster.dir().join("nodes/shop-0-0/data/appendonlydir/appendonly.aof.1.incr.aof");
    let truncated = std::fs::read(&aof).unwrap();
    let losses = restart_from_disk(&mut cluster, |cluster| {
        cluster.kill_up();
        Node::all(cluster, 0)[0].kill();
        std::fs::write(&aof, truncated).unwrap();
        cluster.up();
    });
    assert_eq!((keys(&cluster), losses["unknown"]["count"].as_u64()), (1, Some(1)), "{losses}");
}

#[test]
fn a_restart_from_an_outdated_snapshot_is_a_partial_loss() {
    let config = "{appendonly: 'no', save: '3600 1', shutdown-on-sigterm: nosave}";
    let mut cluster = start(0, &format!("storage: {{volume: {{size: 1Gi}}}}, config: {config}"));
    write(&cluster, 0, 0);
    redis::cmd("SAVE").exec(&mut cluster.connect("shop-0-0")).unwrap();
    let losses = restart_from_disk(&mut cluster, |cluster| signal(cluster.pid("shop-0-0"), "TERM"));
    assert_eq!((keys(&cluster), losses["partial"]["count"].as_u64()), (1, Some(1)), "{losses}");
    assert_eq!(cluster.receipts()[0]["lost"], "Discarded");
}

mod slow {
    use super::*;

    #[test]
    fn every_total_loss_of_two_nodes_is_reported() {
        every_total_loss_is_reported(1, short_or_long(4, 52));
    }

    #[test]
    fn every_total_loss_of_three_nodes_is_reported() {
        every_total_loss_is_reported(2, short_or_long(2, 48));
    }

    #[test]
    fn failovers_that_lose_nothing_report_no_loss() {
        let (mut cluster, mut restarted) = (start(2, ""), Vec::new());
        for round in 1..=short_or_long(2, 100) {
            write(&cluster, round, 2);
            let (name, nodes) = (master(&cluster.wait_ready(), 0), Node::all(&cluster, 2));
            let old = nodes.iter().find(|node| node.name == name).unwrap();
            if round % 2 == 0 {
                cluster.kill_up();
                old.kill();
                restarted.push(old.restart());
                until_nodes_elect(&nodes);
                cluster.up();
            } else {
                old.kill();
            }
            eventually("the failover is reported", || {
                (warnings(&cluster, "FailedOver") >= round).then_some(())
            });
            cluster.wait_restarted(&name, old.pid);
            assert_eq!(keys(&cluster), round);
            let receipt = &cluster.receipts()[0];
            assert!(receipt["lost"] == "Unknown" || receipt["lost"] == "None", "{receipt:#}");
        }
        assert_eq!(warnings(&cluster, "Data"), 0);
        assert_eq!(record(&cluster.wait_ready())["losses"], Value::Null);
    }

    #[test]
    fn every_failover_gets_a_receipt_even_if_the_operator_missed_several() {
        let (mut cluster, mut restarted) = (start(2, ""), Vec::new());
        write(&cluster, 0, 2);
        let nodes = Node::all(&cluster, 2);
        cluster.kill_up();
        let is_replicated_master = |node: &&Node| {
            try_connect(node.port).is_some_and(|mut connection| {
                redis::pipe().incr(1, 1).ignore().cmd("WAIT").arg(2).arg(1000).query(&mut connection).ok()
                    == Some((2,))
            })
        };
        let mut killed = Vec::new();
        for _ in 0..2 {
            let old = eventually("a master with both replicas", || nodes.iter().find(is_replicated_master));
            old.kill();
            until_nodes_elect(&nodes);
            restarted.push(old.restart());
            killed.insert(0, old.name.clone());
        }
        cluster.up();
        eventually("a receipt for each failover", || {
            let receipts = cluster.receipts();
            receipts.as_array()?.iter().map(|receipt| &receipt["from"]).eq(&killed).then_some(())
        });
    }
}
