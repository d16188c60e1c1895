//! Tests for autoscaling, volume growth, and changes to the storage of a running cluster.

use std::ops::Range;
use std::time::{Duration, Instant};

use redis::{Commands, Connection};
use serde_json::Value;

use crate::harness::{Cluster, eventually, master};

const VALUE_BYTES: usize = 10_000;
const KEYS_PER_MB: usize = 1_000_000 / VALUE_BYTES;
const PATIENT: &str = "failover: {downAfter: 15s}";

fn condition(status: &Value, kind: &str) -> Option<(String, String)> {
    let all = status["cluster"]["status"]["conditions"].as_array()?;
    let found = all.iter().find(|one| one["type"] == kind)?;
    Some((found["reason"].as_str()?.to_owned(), found["message"].as_str()?.to_owned()))
}

/// Waits until the operator has seen this much data.
fn wait_for_usage(cluster: &Cluster, megabytes: u64) {
    cluster.wait_for("the data in the status", |status| {
        status["cluster"]["status"]["shards"][0]["usage"]["usedBytes"].as_u64() > Some(megabytes * 1_000_000)
    });
}

fn keys(megabyte: usize) -> impl Iterator<Item = String> {
    (0..KEYS_PER_MB).map(move |key| format!("{megabyte}:{key}"))
}

/// Writes these megabytes at a steady rate. Any error fails the test.
fn write(connection: &mut Connection, megabytes: Range<usize>, per_second: u32) {
    let mut due = Instant::now();
    for megabyte in megabytes {
        let mut pipeline = redis::pipe();
        keys(megabyte).for_each(|key| _ = pipeline.set(key, vec![b'x'; VALUE_BYTES]));
        pipeline.exec(connection).unwrap_or_else(|error| panic!("at {megabyte} MB: {error}"));
        due += Duration::from_secs(1) / per_second;
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
    }
}

/// Grows the data of a `noeviction` cluster and deletes it again, and restarts the operator at the peak.
fn grows_and_shrinks(megabytes: Range<usize>, per_second: u32, [min, max]: [&str; 2]) {
    let mut cluster = Cluster::ready(&format!(
        "{{shards: 1, replicasPerShard: 1, {PATIENT}, resources: {{limits: {{memory: {min}}}}}, \
         config: {{maxmemory-policy: noeviction}}, \
         autoscaling: {{shards: {{min: 1, max: 8}}, memory: {{min: {min}, max: {max}}}, scaleInAfter: 10s}}}}"
    ));
    let (before, mut connection) = (cluster.wait_ready()["cluster"].take(), cluster.proxy());
    write(&mut connection, 0..megabytes.end, per_second);
    let shards = |status: &Value| status["cluster"]["status"]["shards"].as_array().map_or(0, Vec::len);
    assert!(shards(&cluster.wait_ready()) > 1);
    cluster.kill_up();
    cluster.up();
    assert!(shards(&cluster.wait_ready()) > 1, "the spec's size is back");
    for megabyte in megabytes.clone() {
        connection.del::<_, ()>(keys(megabyte).collect::<Vec<_>>()).unwrap();
    }
    let smallest = format!("shards 1, replicas per shard 1, memory per node {min}");
    let after = cluster
        .wait_for(&smallest, |status| condition(status, "Autoscaling").is_some_and(|one| one.1 == smallest));
    println!("{}", cluster.said());
    assert_eq!(redis::cmd("DBSIZE").query(&mut connection), Ok(megabytes.start * KEYS_PER_MB));
    assert_eq!(after["cluster"]["spec"], before["spec"]);
    assert_eq!(after["cluster"]["metadata"]["generation"], before["metadata"]["generation"]);
}

#[test]
fn recommendations_change_nothing() {
    let cluster = Cluster::ready(
        "{shards: 1, replicasPerShard: 0, resources: {limits: {memory: 32Mi}}, \
         autoscaling: {mode: Recommend, memory: {min: 32Mi, max: 1Gi}}}",
    );
    let mut connection = cluster.connect("shop-0-0");
    let maxmemory = |connection: &mut Connection| {
        redis::cmd("CONFIG").arg(&["GET", "maxmemory"]).query::<Vec<String>>(connection)
    };
    let before = maxmemory(&mut connection);
    write(&mut connection, 0..21, 100);
    assert!(cluster.wait_reason("Autoscaling", "Recommendation").contains("memory per node from 32Mi to"));
    assert_eq!(maxmemory(&mut connection), before);
}

#[test]
fn a_cache_keeps_its_keys_under_its_first_bounds_unless_they_are_too_low() {
    let spec = |more: &str| {
        format!("{{shards: 1, replicasPerShard: 0, config: {{maxmemory-policy: allkeys-lru}}, {more}}}")
    };
    let cluster = Cluster::ready(&spec(""));
    let mut connection = cluster.connect("shop-0-0");
    write(&mut connection, 0..40, 100);
    wait_for_usage(&cluster, 40);
    assert!(cluster.apply(&spec("autoscaling: {memory: {min: 32Mi, max: 1Gi}}")).status.success());
    cluster.wait_reason("Autoscaling", "ScalingOut");
    cluster.wait_ready();
    assert_eq!(redis::cmd("DBSIZE").query(&mut connection), Ok(40 * KEYS_PER_MB));

    assert!(cluster.apply(&spec("autoscaling: {memory: {min: 32Mi, max: 32Mi}}")).status.success());
    cluster.wait_ready();
    eventually("evictions", || {
        redis::cmd("DBSIZE").query(&mut connection).ok().filter(|keys: &usize| *keys < 27 * KEYS_PER_MB)
    });
}

#[test]
fn a_single_node_keeps_its_data_when_volumes_are_added_and_removed() {
    let spec = |storage: &str| format!("{{shards: 1, replicasPerShard: 0, {PATIENT}, storage: {storage}}}");
    let mut cluster = Cluster::ready(&spec("{}"));
    write(&mut cluster.proxy(), 0..2, 100);
    let has_all_keys = |cluster: &Cluster| {
        let is_alone = |status: &Value| status["processes"].as_array().is_some_and(|all| all.len() == 1);
        let mut connection = cluster.connect(&master(&cluster.wait_for("no temporary node", is_alone), 0));
        assert_eq!(redis::cmd("DBSIZE").query(&mut connection), Ok(2 * KEYS_PER_MB));
    };
    assert!(cluster.apply(&spec("{volume: {size: 1Gi}}")).status.success());
    has_all_keys(&cluster);
    assert!(cluster.stop_up());
    assert!(cluster.run(&["down"]).status.success());
    cluster.up();
    has_all_keys(&cluster);
    assert!(cluster.apply(&spec("{}")).status.success());
    has_all_keys(&cluster);
}

mod long {
    use super::*;

    #[test]
    fn the_cluster_follows_its_data() {
        grows_and_shrinks(5..50, 2, ["32Mi", "64Mi"]);
    }

    #[test]
    fn the_cluster_follows_its_data_at_scale() {
        grows_and_shrinks(50..1000, 5, ["128Mi", "512Mi"]);
    }

    #[test]
    fn tiered_data_keeps_the_volume_that_it_needs() {
        let spec = |storage: &str| {
            format!("{{shards: 1, replicasPerShard: 0, config: {{maxmemory: 8mb}}, storage: {storage}}}")
        };
        let mut cluster = Cluster::ready(&spec("{volume: {size: 1Gi}, tiering: {}}"));
        write(&mut cluster.connect("shop-0-0"), 0..20, 10);
        wait_for_usage(&cluster, 20);
        let error = String::from_utf8(cluster.apply(&spec("{}")).stderr).unwrap();
        assert!(error.contains("remove spec.storage.tiering first"), "{error}");

        assert!(cluster.apply(&spec("{volume: {size: 16Mi}, tiering: {}}")).status.success());
        let is_refused = |cluster: &Cluster| {
            condition(&cluster.status()?, "Degraded").filter(|one| one.0 == "VolumeSizeRefused")
        };
        eventually("the refusal", || is_refused(&cluster));
        assert!(cluster.stop_up());
        assert!(cluster.run(&["down"]).status.success());
        cluster.up();
        eventually("the refusal after a restart", || is_refused(&cluster));
    }

    #[test]
    fn a_tiered_volume_grows_until_its_maximum() {
        let cluster = Cluster::ready(
            "{shards: 1, replicasPerShard: 0, config: {maxmemory: 8mb}, \
             storage: {volume: {size: 64Mi, maxSize: 256Mi}, tiering: {}}}",
        );
        // The initial size has space for less than half of this.
        write(&mut cluster.connect("shop-0-0"), 0..70, 4);
        assert!(cluster.wait_reason("Autoscaling", "VolumeAtMaximum").contains("volume size 256Mi"));
    }
}
