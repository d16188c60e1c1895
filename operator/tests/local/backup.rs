//! Tests for backing up to a directory and restoring a destroyed cluster. The slower variants are in
//! `restore`.

use redis::{Connection, cmd, pipe};
use serde_json::Value;

use crate::harness::Cluster;

/// Prevents spurious failovers on a busy host.
const PATIENT: &str = "failover: {downAfter: 30s}";

/// Returns a `store` field that points to a directory which outlives the cluster.
pub fn store(cluster: &Cluster) -> String {
    format!("store: {{url: 'file://{}'}}", cluster.file().with_file_name("store").display())
}

/// Builds a spec with the given shard and replica counts and additional fields.
pub fn spec(shards: u16, replicas: u16, fields: &str) -> String {
    format!("{{shards: {shards}, replicasPerShard: {replicas}, {PATIENT}, {fields}}}")
}

/// Starts a cluster, waits until it is ready, and connects to its proxy.
pub fn start(cluster: &mut Cluster, spec: &str) -> Connection {
    cluster.write(spec);
    cluster.up();
    cluster.proxy()
}

/// Stops the cluster and deletes everything except its backup store.
pub fn destroy(cluster: &mut Cluster) {
    assert!(cluster.stop_up());
    assert!(cluster.run(&["down", "--purge"]).status.success());
}

/// Runs a command with `-o json` and parses the output.
#[track_caller]
pub fn json(cluster: &Cluster, args: &[&str]) -> Value {
    let output = cluster.run(&[args, &["-o", "json"]].concat());
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Writes 100 numbered keys with this prefix, each with its number as the value.
pub fn fill(client: &mut Connection, prefix: &str) {
    let mut writes = pipe();
    (0..100).for_each(|number| _ = writes.set(format!("{prefix}{number}"), number));
    writes.exec(client).unwrap();
}

/// Asserts that the cluster contains exactly the keys that [`fill`] writes for these prefixes.
#[track_caller]
pub fn assert_filled(client: &mut Connection, prefixes: &[&str]) {
    for prefix in prefixes {
        let mut reads = pipe();
        (0..100).for_each(|number| _ = reads.get(format!("{prefix}{number}")));
        assert_eq!(
            reads.query::<Vec<Option<u32>>>(client).unwrap(),
            Vec::from_iter((0..100).map(Some)),
            "{prefix}"
        );
    }
    assert_eq!(cmd("DBSIZE").query(client), Ok(100 * prefixes.len()));
}

#[test]
fn a_backup_of_a_cluster_that_is_gone_is_restored_into_more_shards() {
    let mut cluster = Cluster::new();
    let store = store(&cluster);
    let mut client = start(&mut cluster, &spec(1, 0, &format!("backup: {{{store}}}")));
    fill(&mut client, "kept:");
    let backup = json(&cluster, &["backup"]);
    fill(&mut client, "later:");
    let listed = json(&cluster, &["backups"]);
    assert_eq!(listed["backups"].as_array().unwrap().last(), Some(&backup));
    assert_eq!(listed["restorableFrom"], listed["backups"][0]["time"]);
    cluster.wait_reason("Restorable", "BackedUp");
    let restore = format!("restore: {{{store}, cluster: shop, backup: {}}}", backup["name"]);
    let refusal = cluster.apply(&spec(1, 0, &restore)).stderr;
    assert!(String::from_utf8_lossy(&refusal).contains("spec.restore: cannot be added"));
    destroy(&mut cluster);

    let mut client = start(&mut cluster, &spec(2, 0, &restore));
    assert_filled(&mut client, &["kept:"]);
    fill(&mut client, "new:");
    let told = cluster.wait_reason("Restored", "RestoreFinished");
    assert!(told.contains(backup["time"].as_str().unwrap()), "{told}");
    assert!(!cluster.said().contains("spec.source"));
}
