//! Tests for `spec.storage.tiering` with more data than fits in memory.

use redis::{Commands, Connection, InfoDict};

use crate::harness::{Cluster, eventually, master};

const KEYS: usize = 1500;
const VALUE_BYTES: usize = 32 << 10;

fn spec(shards: u16, tiering: &str, maxmemory: &str) -> String {
    format!(
        "{{shards: {shards}, replicasPerShard: 1, storage: {{volume: {{size: 1Gi}}, {tiering}}}, config: {{maxmemory: {maxmemory}}}, \
         failover: {{downAfter: 15s, lease: 1s}}, proxy: {{replicas: 0}}}}"
    )
}

fn value(key: usize) -> String {
    format!("{key:08}").repeat(VALUE_BYTES / 8)
}

fn number(connection: &mut Connection, field: &str) -> u64 {
    let info: InfoDict = redis::cmd("INFO").arg("everything").query(connection).unwrap();
    info.get(field).unwrap_or_default()
}

/// Asserts that every key exists on one of the masters with the correct value.
fn assert_complete(cluster: &Cluster, shards: usize) {
    let status = cluster.wait_ready();
    let mut masters: Vec<_> = (0..shards).map(|shard| cluster.connect(&master(&status, shard))).collect();
    for key in 0..KEYS {
        let found = eventually("a master answers", || {
            masters.iter_mut().find_map(|master| master.get::<_, Option<String>>(key).ok())
        });
        assert!(found == Some(value(key)), "key {key}");
    }
}

/// A single-shard cluster that had tiering enabled while it held data, and now holds three times `maxmemory`.
fn filled() -> Cluster {
    let cluster = Cluster::ready(&spec(1, "", "16mb"));
    let old = master(&cluster.wait_ready(), 0);
    let (pid, mut connection) = (cluster.pid(&old), cluster.connect(&old));
    for key in 0..KEYS {
        if key == KEYS / 10 {
            assert!(cluster.apply(&spec(1, "tiering: {}", "16mb")).status.success());
            cluster.wait_ready();
        }
        eventually("a write", || connection.set::<_, _, ()>(key, value(key)).ok());
    }
    redis::cmd("WAIT").arg(1).arg(0).exec(&mut connection).unwrap();
    assert!(number(&mut connection, "tiering_cold_keys") > 0);

    assert_eq!(cluster.pid(&old), pid, "tiering begins without a restart");
    cluster
}

#[test]
fn it_ends_only_when_the_data_fit() {
    let mut cluster = filled();
    // New nodes must get tiering even from an operator that never saw it in the spec.
    cluster.kill_up();
    cluster.write(&spec(1, "", "16mb"));
    cluster.up();
    eventually("the cause is told", || {
        cluster.status()?.to_string().contains("TieringStillNeeded").then_some(())
    });
    assert!(cluster.apply(&spec(2, "", "16mb")).status.success());
    eventually("the new replica has values on its disk", || {
        let status = cluster.status()?;
        let nodes = status["cluster"]["status"]["shards"][1]["nodes"].as_array()?;
        let replica = nodes.iter().find(|node| node["role"] == "Replica" && node["state"] == "Ready")?;
        (number(&mut cluster.connect(replica["name"].as_str()?), "tiering_cold_keys") > 0).then_some(())
    });
    assert!(cluster.apply(&spec(2, "tiering: {}", "16mb")).status.success());
    assert_complete(&cluster, 2);

    assert!(cluster.apply(&spec(2, "", "256mb")).status.success());
    cluster.wait_ready();
    for node in ["shop-0-0", "shop-0-1", "shop-1-0", "shop-1-1"] {
        let mut connection = cluster.connect(node);
        let mut is_back =
            || number(&mut connection, "tiering_enabled") + number(&mut connection, "tiering_cold_keys") == 0;
        eventually("all values are in memory", || is_back().then_some(()));
    }
    assert_complete(&cluster, 2);
}
