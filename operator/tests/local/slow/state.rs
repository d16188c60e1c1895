//! `spec.state`, `spec.updates.windows` and `restart`.

use std::collections::BTreeMap;

use redis::{Commands, cmd};
use serde_json::Value;

use crate::harness::{Cluster, eventually, master, runs, signal};

/// A long `downAfter` avoids failovers on a busy host, and `Delete` retention makes removing a node delete
/// its directory.
const BASE: &str =
    "replicasPerShard: 1, failover: {downAfter: 30s}, storage: {volume: {size: 1Gi, retention: Delete}}";

fn apply(cluster: &Cluster, fields: &str) {
    let output = cluster.apply(&format!("{{{BASE}, {fields}}}"));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Waits until a condition for the current generation has this reason. Returns the condition and the full
/// status.
fn wait_reason(cluster: &Cluster, kind: &str, reason: &str) -> (Value, Value) {
    eventually(reason, || {
        let status = cluster.status()?;
        let conditions = status["cluster"]["status"]["conditions"].as_array()?;
        let found = conditions.iter().find(|one| one["type"] == kind && one["reason"] == reason)?.clone();
        (found["observedGeneration"] == status["cluster"]["metadata"]["generation"])
            .then_some((found, status))
    })
}

/// Returns the PIDs of the nodes and the proxy.
fn pids(status: &Value) -> BTreeMap<String, i64> {
    let nodes = status["processes"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| (row["node"].as_str().unwrap(), &row["pid"]));
    let all = nodes.chain([("proxy", &status["proxy"]["pid"])]);
    all.filter_map(|(name, pid)| Some((name.to_owned(), pid.as_i64()?))).collect()
}

fn directive(cluster: &Cluster, node: &str, name: &str) -> String {
    let mut found: Vec<String> =
        cmd("CONFIG").arg("GET").arg(name).query(&mut cluster.connect(node)).unwrap();
    found.remove(1)
}

#[test]
fn a_hibernated_cluster_wakes_with_every_write_and_without_a_full_copy_whatever_its_files() {
    let files = [
        "appendfsync: 'no'",
        "appendonly: 'no', shutdown-on-sigterm: nosave",
        "appendonly: 'no', save: ''",
        "appendonly: 'yes'",
    ];
    let mut cluster = Cluster::ready(&format!("{{{BASE}, shards: 1, config: {{{}}}}}", files[0]));
    let mut acknowledged = 0;
    for (round, change) in files.windows(2).enumerate() {
        let before = cluster.status().unwrap();
        let mut client = cluster.connect(&master(&before, 0));
        let mut write = move || client.incr::<_, _, u64>("count", 1).ok();
        assert!(write().is_some());
        // The writer continues until its node exits.
        let writer = std::thread::spawn(move || {
            std::iter::from_fn(write)
                .inspect(|_| std::thread::sleep(std::time::Duration::from_millis(1)))
                .count()
        });
        apply(&cluster, &format!("shards: 1, state: Hibernated, config: {{{}}}", change[0]));
        let (_, asleep) = wait_reason(&cluster, "Hibernated", "NodesStopped");
        acknowledged += 1 + writer.join().unwrap();
        assert!(pids(&before).values().all(|pid| !runs((*pid).try_into().unwrap())), "{asleep:#}");
        if round == 0 {
            cluster.kill_up();
            let output = cluster.up_command().arg("--detach").output().unwrap();
            assert!(String::from_utf8_lossy(&output.stdout).starts_with("shop is Hibernated"), "{output:?}");
            assert_eq!(pids(&cluster.status().unwrap()), BTreeMap::new());
        }

        apply(&cluster, &format!("shards: 1, config: {{{}}}", change[1]));
        let awake = cluster.wait_ready();
        let mut client = cluster.connect(&master(&awake, 0));
        assert_eq!(client.get::<_, usize>("count").unwrap(), acknowledged, "{change:?}");
        let stats: String = cmd("INFO").arg("stats").query(&mut client).unwrap();
        assert!(
            stats.contains("sync_full:0\r") && stats.contains("sync_partial_ok:1\r"),
            "{change:?}: {stats}"
        );
        if change[1].contains("appendonly: 'no'") {
            let snapshot = cluster.dir().join("nodes/shop-0-0/data/dump.rdb");
            eventually("no snapshot is left that would grow old", || (!snapshot.exists()).then_some(()));
        }
        assert_eq!(cluster.receipts(), serde_json::json!([]), "no master was lost");
    }
}

#[test]
fn a_paused_cluster_takes_no_change_and_still_replaces_its_master() {
    let mut cluster = Cluster::ready(&format!("{{{BASE}, shards: 1, config: {{maxmemory: 100000000}}}}"));
    let before = cluster.status().unwrap();
    let changes = "shards: 1, config: {maxmemory: 200000000, tcp-backlog: 100}";
    apply(&cluster, &format!("state: Paused, {changes}"));
    let (ready, _) = wait_reason(&cluster, "Ready", "Paused");
    assert!(
        ready["status"] == "False" && ready["message"].as_str().unwrap().contains("spec.config"),
        "{ready}"
    );
    assert!(!cluster.run(&["restart"]).status.success());

    // The next operator knows the pre-pause spec and applies it to a restarted node.
    cluster.kill_up();
    let (old, pid) = (master(&before, 0), cluster.pid(&master(&before, 0)));
    signal(pid, "KILL");
    cluster.up();
    eventually("another epoch", || {
        let (now, epoch) =
            (cluster.status()?, |status: &Value| status["cluster"]["status"]["shards"][0]["epoch"].as_u64());
        (epoch(&now) > epoch(&before)).then_some(())
    });
    let (_, status) = wait_reason(&cluster, "Ready", "Paused");
    eventually("the old directive", || (directive(&cluster, &old, "maxmemory") == "100000000").then_some(()));
    assert_eq!(directive(&cluster, &old, "tcp-backlog"), "511");
    let other = if old == "shop-0-0" { "shop-0-1" } else { "shop-0-0" };
    assert_eq!(pids(&status)[other], pids(&before)[other]);

    apply(&cluster, changes);
    cluster.wait_ready();
    assert_eq!(directive(&cluster, other, "maxmemory"), "200000000");
    assert_eq!(directive(&cluster, other, "tcp-backlog"), "100");
}

#[test]
fn an_update_waits_for_its_window_and_a_restart_does_not() {
    let cluster = Cluster::ready(&format!("{{{BASE}, shards: 1}}"));
    let before = pids(&cluster.wait_for("the proxy", |status| pids(status).len() == 3));
    let update = |start: &str| {
        let windows =
            format!("updates: {{windows: [{{start: '{start}', duration: 1m, timeZone: Asia/Tokyo}}]}}");
        apply(
            &cluster,
            &format!(
                "shards: 1, config: {{tcp-backlog: 100}}, proxy: {{reads: {{from: Replicas}}}}, {windows}"
            ),
        );
    };
    update("0 0 29 2 *");
    let (waits, status) = wait_reason(&cluster, "UpToDate", "WaitingForWindow");
    let message = waits["message"].as_str().unwrap();
    assert!(
        message.contains("the proxies") && message.ends_with("-02-29T00:00:00+09:00[Asia/Tokyo]"),
        "{message}"
    );
    assert_eq!(status["cluster"]["status"]["state"], "Ready");

    let node = master(&status, 0);
    let output = cluster.run(&["restart", &node, "--wait"]);
    assert!(
        String::from_utf8_lossy(&output.stdout).ends_with(&format!("{node} restarted (1 of 1)\n")),
        "{output:?}"
    );
    let after = pids(&cluster.status().unwrap());
    let changed: Vec<_> = before.keys().filter(|name| before[*name] != after[*name]).collect();
    assert_eq!(changed, [&node]);

    update("* * * * *");
    let is_new =
        |status: &Value| pids(status).iter().filter(|(name, pid)| before[*name] != **pid).count() == 3;
    assert_eq!(pids(&cluster.wait_for("all are replaced", is_new))[&node], after[&node]);
}

#[test]
fn a_cluster_that_has_lost_its_snapshots_in_the_sleep_does_not_wake_empty() {
    let fields = "shards: 1, config: {appendonly: 'no'}";
    let mut cluster = Cluster::ready(&format!("{{{BASE}, {fields}}}"));
    apply(&cluster, &format!("state: Hibernated, {fields}"));
    wait_reason(&cluster, "Hibernated", "NodesStopped");
    for command in [&["slots"][..], &["switchover", "--shard", "0"], &["rebuild", "shop-0-1"]] {
        let output = cluster.run(command);
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(said.contains("Hibernated"), "{command:?}: {said}");
    }
    assert!(cluster.stop_up());
    for node in ["shop-0-0", "shop-0-1"] {
        std::fs::remove_dir_all(cluster.dir().join("nodes").join(node).join("data")).unwrap();
    }
    apply(&cluster, fields);
    cluster.up();
    wait_reason(&cluster, "Degraded", "VolumesLost");
}

#[test]
fn restart_returns_at_once_though_it_cannot_go_on() {
    let cluster = Cluster::ready(&format!("{{{BASE}, shards: 1}}"));
    let pids = ["shop-0-0", "shop-0-1"].map(|node| cluster.pid(node));
    pids.iter().for_each(|pid| signal(*pid, "STOP"));
    let output = cluster.run(&["restart", "--timeout", "0"]);
    pids.iter().for_each(|pid| signal(*pid, "CONT"));
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_hibernation_that_is_cancelled_leaves_no_snapshot_that_would_grow_old() {
    let fields = "shards: 1, config: {appendonly: 'no'}";
    let cluster = Cluster::ready(&format!("{{{BASE}, {fields}}}"));
    let master = master(&cluster.status().unwrap(), 0);
    let replica = cluster.pid(if master == "shop-0-0" { "shop-0-1" } else { "shop-0-0" });
    let snapshot = cluster.dir().join("nodes").join(&master).join("data/dump.rdb");
    // Suspend the replica so that hibernation has to wait for it.
    signal(replica, "STOP");
    apply(&cluster, &format!("state: Hibernated, {fields}"));
    eventually("the master has saved", || snapshot.exists().then_some(()));
    apply(&cluster, fields);
    eventually("the operator has the spec", || {
        let status = cluster.status()?;
        let conditions = status["cluster"]["status"]["conditions"].as_array()?;
        conditions.iter().all(|one| one["reason"] != "StoppingNodes").then_some(())
    });
    signal(replica, "CONT");
    eventually("the snapshot is gone", || (!snapshot.exists()).then_some(()));
    cluster.wait_ready();
}

#[test]
fn shards_without_replicas_keep_every_write_when_the_aof_is_turned_off_and_on() {
    // With `nosave`, the snapshot exists only if the operator asks for it before the restart.
    let spec = |appendonly: &str| {
        format!(
            "{{shards: 2, replicasPerShard: 0, failover: {{downAfter: 30s}}, storage: {{volume: {{size: 1Gi}}}}, \
             config: {{appendonly: '{appendonly}', shutdown-on-sigterm: nosave}}}}"
        )
    };
    let cluster = Cluster::ready(&spec("yes"));
    let (node, key) = ("shop-0-0", "b"); // slot 3300
    let mut acknowledged = 0;
    for appendonly in ["no", "yes"] {
        let before = pids(&cluster.status().unwrap());
        let mut client = cluster.connect(node);
        let mut write = move || client.incr::<_, _, u64>(key, 1).ok();
        assert!(write().is_some());
        // The writer continues until its node exits.
        let writer = std::thread::spawn(move || std::iter::from_fn(write).count());
        assert!(cluster.apply(&spec(appendonly)).status.success());
        acknowledged += 1 + writer.join().unwrap();
        cluster.wait_for("both nodes have restarted", |status| {
            let after = pids(status);
            ["shop-0-0", "shop-1-0"].iter().all(|node| after.get(*node) != before.get(*node))
        });
        assert_eq!(directive(&cluster, node, "appendonly"), appendonly);
        assert_eq!(cluster.connect(node).get::<_, Option<usize>>(key).unwrap(), Some(acknowledged));
    }
    assert_eq!(cluster.receipts(), serde_json::json!([]));
}
