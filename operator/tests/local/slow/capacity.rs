//! Tests that resharding is refused beforehand if the real slot sizes do not fit.

use redis::Commands;

use crate::harness::{Cluster, eventually, master};

/// Hash tags that belong to shards 0, 1 and 2 of three.
const TAGS: [&str; 3] = ["{b}", "{c}", "{foo}"];

fn spec(shards: u16, more: &str) -> String {
    format!("{{shards: {shards}, replicasPerShard: 0, proxy: {{replicas: 0}}, {more}}}")
}

/// Fills one slot of each of three shards, scales in, and expects a refusal that contains `figure`.
fn assert_refused(
    more: &str,
    keys: usize,
    (key_bytes, value_bytes): (usize, usize),
    figure: &str,
) -> Cluster {
    let cluster = Cluster::ready(&spec(3, more));
    let status = cluster.wait_ready();
    for (shard, tag) in TAGS.iter().enumerate() {
        let mut pipeline = redis::pipe();
        for key in 0..keys {
            pipeline.set(format!("{tag}{key:0key_bytes$}"), vec![b'x'; value_bytes]);
        }
        pipeline.exec(&mut cluster.connect(&master(&status, shard))).unwrap();
    }
    // With an older report, the operator would start with the empty slots and refuse only the next batch.
    eventually("the operator knows the sizes", || {
        let status = cluster.status()?;
        let shards = status["cluster"]["status"]["shards"].as_array()?;
        shards.iter().all(|shard| shard["usage"]["keys"] == keys).then_some(())
    });
    let plan = String::from_utf8(cluster.run(&["plan", "--shards", "2"]).stdout).unwrap();
    assert!(plan.contains(figure), "{plan}");

    assert!(cluster.apply(&spec(2, more)).status.success());
    let refused = eventually("the refusal", || cluster.status().filter(|it| it.to_string().contains(figure)));
    assert_eq!(refused["cluster"]["status"]["shards"][2]["slots"][0], "10922-16383");
    cluster
}

#[test]
fn one_large_slot_blocks_a_scale_in_until_it_fits() {
    let cluster = assert_refused("config: {maxmemory: 20mb}", 180, (8, 60_000), "its capacity is 20mb");
    let keys: Vec<_> = (0..100).map(|key| format!("{}{key:08}", TAGS[2])).collect();
    cluster.connect("shop-2-0").del::<_, ()>(keys).unwrap();
    cluster.wait_ready();
}

#[test]
fn with_tiering_the_keys_must_fit_in_memory() {
    let tiered = "config: {maxmemory: 16mb}, storage: {volume: {size: 1Gi}, tiering: {}}";
    assert_refused(tiered, 20_000, (400, 16), "stay in memory despite tiering, and maxmemory is 16mb");
}

#[test]
fn a_cache_warns_once_that_a_scale_in_evicts_keys() {
    let cache = "config: {maxmemory: 16mb, maxmemory-policy: allkeys-lru}, rebalance: {batchSlots: 4096}";
    let cluster = Cluster::ready(&spec(2, cache));
    for (node, tag) in [("shop-0-0", TAGS[0]), ("shop-1-0", TAGS[2])] {
        let mut connection = cluster.connect(node);
        for key in 0..170 {
            connection.set::<_, _, ()>(format!("{tag}{key}"), vec![b'x'; 60_000]).unwrap();
        }
    }
    assert!(cluster.apply(&spec(1, cache)).status.success());
    cluster.wait_ready();
    assert_eq!(cluster.said().matches("Warning MigrationEvictsKeys").count(), 1, "{}", cluster.said());
}
