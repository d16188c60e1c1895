//! Tests for a local cluster's proxy, which starts and stops with the cluster but is optional.

use std::net::TcpListener;

use redis::cmd;
use serde_json::Value;

use crate::harness::{Cluster, connect, eventually, runs, signal};

fn stdout(cluster: &Cluster, args: &[&str]) -> String {
    let output = cluster.run(args);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Waits for a ready proxy with a PID other than `before`, and returns its PID.
fn ready_proxy(cluster: &Cluster, before: i32) -> i32 {
    let is_ready = |status: &Value| status["cluster"]["status"]["proxy"]["ready"] == "1/1";
    let pid = |status: &Value| status["proxy"]["pid"].as_i64().map(|pid| i32::try_from(pid).unwrap());
    pid(&cluster
        .wait_for("a proxy", |status| is_ready(status) && pid(status).is_some_and(|pid| pid != before)))
    .unwrap()
}

#[test]
fn the_proxy_is_kept_running_and_logs_in_without_the_default_user() {
    let mut cluster = Cluster::new();
    cluster.put_secret("app", "password", "sesame");
    let users = "users: [{name: default, rules: 'off'}, {name: app, rules: '~* +@all', passwordsFrom: [{secretRef: {name: app}}]}]";
    cluster.write(&format!("{{shards: 2, replicasPerShard: 0, {users}}}"));
    cluster.up();
    let (first, port) = (ready_proxy(&cluster, 0), cluster.base_port + 4500);
    let mut client = connect(port);
    assert_eq!(cmd("GET").arg("a").exec(&mut client).unwrap_err().code(), Some("NOAUTH"));
    cmd("AUTH").arg(&["app", "sesame"]).exec(&mut client).unwrap();
    cmd("MSET").arg(&["a", "1", "b", "2"]).exec(&mut client).unwrap();
    eventually("the advice", || {
        cluster.said().contains(&format!("use the proxy: redis-cli -p {port}")).then_some(())
    });
    assert!(stdout(&cluster, &["status"]).contains(&format!("127.0.0.1:{port}: 1/1 ready")));
    assert!(!stdout(&cluster, &["logs", "shop-proxy"]).is_empty());

    cluster.kill_up();
    eventually("the proxy is asked without an `up`", || {
        stdout(&cluster, &["status"]).contains("1/1 ready").then_some(())
    });
    cluster.up();
    assert_eq!(ready_proxy(&cluster, 0), first, "it is taken over");
    signal(first, "KILL");
    let second = ready_proxy(&cluster, first);
    assert!(
        cluster
            .apply(&format!(
                "{{shards: 2, replicasPerShard: 0, {users}, proxy: {{reads: {{from: Replicas}}}}}}"
            ))
            .status
            .success()
    );
    let third = ready_proxy(&cluster, second);
    cluster.kill_up();
    stdout(&cluster, &["down", "--purge"]);
    assert!(!runs(third) && !cluster.dir().join("proxy").exists());
}

#[test]
fn a_taken_port_is_a_warning_and_the_proxy_can_be_switched_off() {
    let mut cluster = Cluster::new();
    let port = cluster.base_port + 4500;
    let taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
    cluster.write("{shards: 1, replicasPerShard: 0}");
    cluster.up();
    cluster.wait_ready();
    let warning = format!("There is no proxy on port {port}: port {port} is in use");
    eventually("the warning", || cluster.said().contains(&warning).then_some(()));
    drop(taken);
    let pid = ready_proxy(&cluster, 0);
    assert_eq!(cluster.said().matches("ProxyNotStarted").count(), 1);

    assert!(cluster.apply("{shards: 1, replicasPerShard: 0, proxy: {replicas: 0}}").status.success());
    cluster.wait_for("no proxy", |status| status["cluster"]["status"]["proxy"].is_null() && !runs(pid));
    let users: Vec<String> = cmd("ACL").arg("USERS").query(&mut cluster.connect("shop-0-0")).unwrap();
    assert!(!users.contains(&"kv-proxy".to_owned()), "{users:?}");
}
