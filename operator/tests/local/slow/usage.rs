//! Tests for getting started with a local cluster, and for routine operations.

use std::process::Output;

use redis::{Commands, RedisResult};
use serde_json::Value;

use crate::harness::{Cluster, PATIENT_PAIR, eventually, master, runs};

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&*output.stdout, &*output.stderr].concat()).into_owned()
}

/// The process ids of all nodes.
fn pids(status: &Value) -> Vec<i64> {
    status["processes"].as_array().unwrap().iter().map(|process| process["pid"].as_i64().unwrap()).collect()
}

#[test]
fn a_cluster_is_made_changed_and_looked_at_without_a_file() {
    let cluster = Cluster::new();
    let port = cluster.base_port.to_string();
    let up = |args: &[&str]| {
        let mut command = cluster.command(&["up", "--detach"]);
        command.args(args).output().unwrap()
    };
    let refused = up(&["--shards", "0"]);
    assert!(!refused.status.success() && text(&refused).contains("from 1 to 1024"), "{}", text(&refused));
    assert!(!cluster.dir().exists(), "nothing is left of a cluster that never was");
    let refused = up(&["--base-port", &port, "--bind", "0.0.0.0"]);
    assert!(!refused.status.success() && text(&refused).contains("--password"), "{}", text(&refused));

    let opened = ["--bind", "127.0.0.2", "--replicas", "0", "--password", "open sesame"];
    let made = up(&[&["--base-port", &port][..], &opened].concat());
    assert!(made.status.success(), "{}", text(&made));
    assert!(text(&made).contains(&format!("redis-cli -c -p {port} --askpass")), "{}", text(&made));
    let status = cluster.status().unwrap();
    assert_eq!(status["cluster"]["status"]["masters"], "3/3");
    let ping = |password: Option<&str>| -> RedisResult<String> {
        let mut connection = cluster.connect("kv-0-0");
        if let Some(password) = password {
            let () = redis::cmd("AUTH").arg(password).query(&mut connection)?;
        }
        redis::cmd("PING").query(&mut connection)
    };
    assert!(ping(None).is_err());
    assert_eq!(ping(Some("open sesame")).unwrap(), "PONG");

    // Redirections use the same address that the client connected to.
    for address in ["127.0.0.1", "127.0.0.2"] {
        let client = redis::Client::open(format!("redis://:open%20sesame@{address}:{port}/")).unwrap();
        let slots: redis::Value =
            redis::cmd("CLUSTER").arg("SLOTS").query(&mut client.get_connection().unwrap()).unwrap();
        let moved =
            redis::cmd("GET").arg("a").query::<()>(&mut client.get_connection().unwrap()).unwrap_err();
        assert!(moved.to_string().contains(&format!("{address}:")), "{moved}");
        assert!(format!("{slots:?}").matches(address).count() == 3, "{slots:?}");
        let nodes: String =
            redis::cmd("CLUSTER").arg("NODES").query(&mut client.get_connection().unwrap()).unwrap();
        assert_eq!(nodes.matches(&format!(" {address}:")).count(), 3, "{nodes}");
    }

    let moved = up(&["--password", "other", "--bind", "127.0.0.3"]);
    assert!(!moved.status.success() && text(&moved).contains("local down"), "{}", text(&moved));
    let changed = up(&["--shards", "2", "--password", "other"]);
    assert!(changed.status.success() && text(&changed).contains("kv configured"), "{}", text(&changed));
    eventually("the new password", || ping(Some("other")).ok());
    let scaled = cluster.run(&["scale", "--shards", "1", "--replicas", "1"]);
    assert!(scaled.status.success(), "{}", text(&scaled));
    cluster.wait_for("a shard of two", |status| {
        status["cluster"]["status"]["ready"] == "2/2" && status["processes"].as_array().unwrap().len() == 2
    });

    let plain = "{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: kv}, \
                 spec: {shards: 1, config: {timeout: 77}, storage: {volume: {size: 10Gi}}}}";
    std::fs::write(cluster.file(), plain).unwrap();
    let applied = cluster.run(&["apply", "-f", cluster.file().to_str().unwrap()]);
    assert!(applied.status.success(), "{}", text(&applied));
    eventually("the directive", || {
        let mut connection = cluster.connect("kv-0-0");
        let () = redis::cmd("AUTH").arg("other").query(&mut connection).ok()?;
        let timeout: Vec<String> =
            redis::cmd("CONFIG").arg(&["GET", "timeout"]).query(&mut connection).ok()?;
        (timeout[1] == "77").then_some(())
    });
    assert!(ping(None).is_err(), "a file that says nothing of a password takes none away");

    let log = text(&cluster.run(&["logs", "kv-0-0", "--tail", "1000"]));
    assert!(log.contains("kv-node is starting"), "{log}");
    assert!(text(&cluster.run(&["logs", "kv-9-0"])).contains("available: kv-0-0"));
    assert!(text(&cluster.run(&["logs"])).contains("NodeStarted"));
    let listed = text(&cluster.run(&["list"]));
    let folder = cluster.dir().display().to_string();
    let line = listed.lines().find(|line| line.ends_with(&folder)).unwrap_or_else(|| panic!("{listed}"));
    assert_eq!(line.split_whitespace().take(3).collect::<Vec<_>>(), ["kv", "2", &port]);
}

#[test]
fn a_file_may_hold_secrets_and_the_command_line_adds_to_it() {
    let cluster = Cluster::new();
    let secret =
        "{apiVersion: v1, kind: Secret, metadata: {name: mine}, stringData: {password: of the file}}";
    let object = "{apiVersion: kvcluster.io/v1alpha1, kind: KvCluster, metadata: {name: shop}, \
                  spec: {shards: 1, replicasPerShard: 0, auth: {secretRef: {name: mine}}}}";
    std::fs::write(cluster.file(), format!("{secret}\n---\n{object}\n---\n")).unwrap();
    let login = |password: &str| {
        let mut connection = cluster.connect("shop-0-0");
        redis::cmd("AUTH").arg(password).query::<()>(&mut connection).is_ok()
    };
    let made = cluster.up_command().arg("--detach").output().unwrap();
    assert!(made.status.success(), "{}", text(&made));
    assert!(login("of the file"));
    let other = cluster.up_command().arg("--detach").env("KV_PASSWORD", "of the variable").output().unwrap();
    assert!(other.status.success(), "{}", text(&other));
    eventually("the other password", || login("of the variable").then_some(()));
    assert!(cluster.run(&["down", "--purge"]).status.success());
    assert!(!cluster.dir().exists(), "no password is left");
}

#[test]
fn nodes_are_started_anew_one_by_one_for_a_directive_and_when_asked() {
    let cluster = Cluster::ready(PATIENT_PAIR);
    let () = cluster.connect("shop-0-0").set("key", "value").unwrap();
    let steps: [(&str, &dyn Fn() -> Output); 2] = [
        ("io-threads", &|| {
            cluster.apply(
                "{shards: 1, replicasPerShard: 1, failover: {downAfter: 15s}, config: {io-threads: 2}}",
            )
        }),
        ("restart", &|| cluster.run(&["restart"])),
    ];
    for (what, query) in steps {
        let before = pids(&cluster.status().unwrap());
        let output = query();
        assert!(output.status.success(), "{}", text(&output));
        let status = cluster.wait_for(what, |status| {
            let now = pids(status);
            now.len() == 2 && now.iter().all(|pid| !before.contains(pid))
        });
        // There is no persistence, so the data survived through replication alone.
        let value: String = cluster.connect(&master(&status, 0)).get("key").unwrap();
        assert_eq!(value, "value", "{what}");
    }
    let threads: Vec<String> =
        redis::cmd("CONFIG").arg("GET").arg("io-threads").query(&mut cluster.connect("shop-0-1")).unwrap();
    assert_eq!(threads[1], "2");
}

#[test]
fn a_cluster_whose_folder_was_deleted_can_be_stopped() {
    is_stopped_after_deletion(false);
}

/// `up` recreates a node's directory when it starts the node, and then restores the cluster's manifest.
#[test]
fn a_cluster_whose_deleted_folder_has_partly_come_back_can_be_stopped() {
    is_stopped_after_deletion(true);
}

fn is_stopped_after_deletion(comes_back: bool) {
    let cluster = Cluster::new();
    let port = cluster.base_port.to_string();
    let up = || cluster.run(&["up", "--detach", "--shards", "1", "--base-port", &port]);
    let made = up();
    assert!(made.status.success(), "{}", text(&made));
    let pid = cluster.pid("kv-0-0");
    // Retry, because a running node may write new files while the directory is being deleted.
    while cluster.dir().exists() {
        let _ = std::fs::remove_dir_all(cluster.dir());
    }
    if comes_back {
        std::fs::create_dir_all(cluster.dir().join("nodes/kv-0-0")).unwrap();
        eventually("the file is back", || cluster.dir().join("cluster.yaml").exists().then_some(()));
    }
    assert!(text(&up()).contains("local down"), "the next one is told");
    let down = cluster.run(&["down", "--purge"]);
    assert!(down.status.success() && text(&down).contains("whose directory was deleted"), "{}", text(&down));
    assert!(!runs(pid));
    assert!(text(&cluster.run(&["down"])).contains("does not contain a cluster"));
}
