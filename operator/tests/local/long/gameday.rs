//! Game days with partial failures.

use serde_json::Value;

use crate::harness::{Cluster, master};

fn spec(replicas: u8) -> String {
    format!(
        "{{shards: 1, replicasPerShard: {replicas}, storage: {{volume: {{size: 1Gi}}}}, failover: {{gameDays: Allowed}}}}"
    )
}

fn passes(replicas: u8, faults: &[&str]) {
    let cluster = Cluster::ready(&spec(replicas));
    let output = cluster.run(&["gameday", "--fault", &faults.join(","), "--output", "json"]);
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    println!("{stdout}{stderr}");
    assert!(output.status.success());
    let outcomes: Vec<Value> = serde_json::from_str(&stdout).unwrap();
    let failovers: Vec<_> = outcomes.iter().map(|outcome| outcome["failoverMs"].is_u64()).collect();
    assert_eq!(failovers, faults.iter().map(|fault| *fault != "stall").collect::<Vec<_>>());
    let mut client = cluster.connect(&master(&cluster.wait_ready(), 0));
    assert_eq!(redis::cmd("DBSIZE").query(&mut client), Ok(0), "canary keys are left");
}

mod exclusive {
    use super::*;

    #[test]
    fn a_shard_with_one_replica_passes_partial_failures() {
        passes(1, &["slow", "no-accept", "disk", "stall"]);
    }

    #[test]
    fn a_shard_with_two_replicas_passes_every_partial_failure() {
        passes(2, &["slow", "no-accept", "disk", "stall"]);
    }
}

#[test]
fn a_disk_failure_is_skipped_with_a_notice_if_nothing_is_written_to_disk() {
    let cluster =
        Cluster::ready("{shards: 1, replicasPerShard: 1, failover: {downAfter: 15s, gameDays: Allowed}}");
    let output = cluster.run(&["gameday", "--fault", "disk"]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("skipping disk: the nodes write no AOF"));
    assert!(String::from_utf8_lossy(&output.stdout).contains("0 of 0 faults passed"));
}
