//! Tests `spec.replication.acknowledge.maxLag` in a whole cluster.

use std::time::{Duration, Instant};

use redis::{Commands, cmd};
use serde_json::Value;

use crate::harness::{Cluster, connect, eventually, master, signal};

const MAX_LAG: Duration = Duration::from_millis(500);

fn durable(status: &Value) -> &str {
    let conditions = status["cluster"]["status"]["conditions"].as_array().into_iter().flatten();
    conditions
        .filter(|one| one["type"] == "Durable")
        .find_map(|one| one["reason"].as_str())
        .unwrap_or_default()
}

#[test]
fn a_failover_loses_at_most_max_lag_of_the_writes_through_the_proxy() {
    // The master keeps its lease while its replicas are partitioned.
    let cluster = Cluster::ready(
        "{shards: 1, replicasPerShard: 2, failover: {downAfter: 1m, gameDays: Allowed}, \
         replication: {acknowledge: {maxLag: 500ms}}}",
    );
    let is_enforced = |status: &Value| durable(status) == "AsSpecified";
    let has_proxy = |status: &Value| status["cluster"]["status"]["proxy"]["ready"] == "1/1";
    let old = master(&cluster.wait_for("the bound", |status| is_enforced(status) && has_proxy(status)), 0);
    let replicas: Vec<_> = (0..3).map(|n| format!("shop-0-{n}")).filter(|node| *node != old).collect();
    let isolate = |milliseconds: u64| {
        for replica in &replicas {
            cmd("KVFAULT").arg("ISOLATE").arg(milliseconds).exec(&mut cluster.connect(replica)).unwrap();
        }
    };
    let mut client = connect(cluster.base_port + 4500);
    isolate(60_000);

    // When each write was sent and acknowledged.
    let mut writes = Vec::new();
    let refusal = loop {
        let sent = Instant::now();
        match client.incr::<_, _, usize>("n", 1) {
            Ok(_) => writes.push((sent, Instant::now())),
            Err(error) => break error,
        }
        assert!(writes[0].1.elapsed() < 40 * MAX_LAG, "writes are still accepted");
        std::thread::sleep(Duration::from_millis(2));
    };
    assert_eq!(refusal.code(), Some("NOREPLICAS"), "{refusal}");
    assert_eq!(client.get("n"), Ok(writes.len()), "the refused write had no effect");
    eventually("the status", || (durable(&cluster.status()?) == "MaxLagExceeded").then_some(()));

    signal(cluster.pid(&old), "KILL");
    isolate(1);
    let new =
        master(&cluster.wait_for("a failover", |status| master(status, 0) != old && is_enforced(status)), 0);
    let kept = cluster.connect(&new).get::<_, Option<usize>>("n").unwrap().unwrap_or(0);
    let lost = &writes[kept..];
    let (first, last) = lost.first().zip(lost.last()).expect("the replicas missed some writes");
    let period = last.0.saturating_duration_since(first.1);
    println!("{} writes from a period of {period:?} were lost", lost.len());
    assert!(period < MAX_LAG, "writes from a period of {period:?} were lost");
    eventually("writes resume", || client.incr::<_, _, usize>("n", 1).ok());
}
