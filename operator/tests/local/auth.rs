//! Tests for a local cluster's password and for terminal hangups.

use std::process::Stdio;

use redis::{Connection, RedisResult, cmd};

use crate::harness::{Cluster, eventually, runs, signal};

const OPEN: &str = "{shards: 1, replicasPerShard: 1}";
const LOCKED: &str = "{shards: 1, replicasPerShard: 1, auth: {secretRef: {name: mine}}}";

/// Sends PING, after authenticating if a password is given.
fn ping(connection: &mut Connection, password: Option<&str>) -> RedisResult<String> {
    if let Some(password) = password {
        let () = cmd("AUTH").arg(password).query(connection)?;
    }
    cmd("PING").query(connection)
}

#[test]
fn a_password_of_a_cluster_that_runs_is_in_force_when_the_status_says_so() {
    let cluster = Cluster::ready(OPEN);
    let pid = cluster.pid("shop-0-0");
    let refused = cluster.apply(LOCKED);
    let error = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && error.contains("secrets/mine/password"), "{error}");

    cluster.put_secret("mine", "password", "one\n");
    assert!(cluster.apply(LOCKED).status.success());
    cluster.wait_ready();
    for node in ["shop-0-0", "shop-0-1"] {
        assert_eq!(ping(&mut cluster.connect(node), None).unwrap_err().code(), Some("NOAUTH"));
        ping(&mut cluster.connect(node), Some("one")).unwrap();
    }

    cluster.put_secret("mine", "password", "two\n");
    eventually("the new password", || ping(&mut cluster.connect("shop-0-0"), Some("two")).ok());
    ping(&mut cluster.connect("shop-0-0"), Some("one")).unwrap();
    let at_once = LOCKED.replace("{name: mine}", "{name: mine}, gracePeriod: 0s");
    assert!(cluster.apply(&at_once).status.success());
    cluster.wait_ready();
    for node in ["shop-0-0", "shop-0-1"] {
        ping(&mut cluster.connect(node), Some("two")).unwrap();
        assert!(ping(&mut cluster.connect(node), Some("one")).is_err(), "the replaced password has ended");
    }

    assert!(cluster.apply(OPEN).status.success());
    cluster.wait_ready();
    ping(&mut cluster.connect("shop-0-1"), None).unwrap();
    assert_eq!(cluster.pid("shop-0-0"), pid, "no node was started anew");
}

#[test]
fn a_byte_order_mark_is_no_part_of_a_password_and_a_key_without_a_value_is_told() {
    let mut cluster = Cluster::new();
    cluster.put_secret("mine", "password", "\u{feff}one\r\n");
    cluster.write("{shards: 1, replicasPerShard: 0, auth: {secretRef: {name: mine}}, tls: }");
    cluster.up();
    cluster.wait_ready();
    ping(&mut cluster.connect("shop-0-0"), Some("one")).unwrap();
    assert!(cluster.said().contains("Warning: spec.tls has no value"), "{}", cluster.said());
}

#[test]
fn a_cluster_goes_on_when_its_terminal_is_closed() {
    let cluster = Cluster::new();
    cluster.write(OPEN);
    let mut up = cluster.up_command().stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    cluster.wait_ready();
    signal(up.id().try_into().unwrap(), "HUP");
    let node = cluster.pid("shop-0-1");
    signal(node, "HUP");
    signal(node, "KILL");
    cluster.wait_restarted("shop-0-1", node); // `up` is still supervising the node
    assert!(runs(cluster.pid("shop-0-0")));
    assert!(cluster.run(&["down"]).status.success());
    assert!(up.wait().unwrap().success());
}
