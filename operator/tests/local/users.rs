//! Tests for `spec.users` in a local cluster.

use redis::{RedisResult, cmd};

use crate::harness::{Cluster, eventually, signal};

const NODES: [&str; 2] = ["shop-0-0", "shop-0-1"];

fn spec(users: &str) -> String {
    format!("{{shards: 1, replicasPerShard: 1, users: [{users}]}}")
}

fn app(rules: &str) -> String {
    spec(&format!("{{name: app, rules: '{rules}', passwordsFrom: [{{secretRef: {{name: app}}}}]}}"))
}

fn log_in(cluster: &Cluster, node: &str, password: &str) -> RedisResult<()> {
    cmd("AUTH").arg("app").arg(password).query(&mut cluster.connect(node))
}

#[test]
fn a_user_of_the_spec_is_let_in_everywhere_until_the_spec_lacks_it() {
    let cluster = Cluster::ready(&spec(""));
    assert!(cluster.apply(&app("~* &* +@all")).status.success());
    cluster
        .wait_degraded("spec.users[0].passwordsFrom[0].secretRef of the user app: Secret app does not exist");
    cluster.put_secret("app", "password", "one");
    cluster.wait_ready();
    NODES.iter().for_each(|node| log_in(&cluster, node, "one").unwrap());

    // A node that restarts knows its users before the operator sees it.
    let pid = cluster.pid(NODES[1]);
    signal(pid, "KILL");
    cluster.wait_restarted(NODES[1], pid);
    log_in(&cluster, NODES[1], "one").unwrap();

    assert!(cluster.apply(&app("~* &* +nonsense")).status.success());
    cluster.wait_degraded("spec.users[0].rules of the user app: ");
    cluster.put_secret("app", "password", "two");
    eventually("the new password, though the rules are wrong", || log_in(&cluster, NODES[0], "two").ok());

    assert!(cluster.apply(&spec("")).status.success());
    cluster.wait_ready();
    for node in NODES {
        assert_eq!(log_in(&cluster, node, "two").unwrap_err().code(), Some("WRONGPASS"));
    }
}
