//! AOFs and RDB snapshots with tiering enabled.

use kv_testkit::tiering::{
    KEYS, MAXMEMORY, TIERED, VALUE_LEN, check, configure, delete, digest, key, number,
    until_within_maxmemory, write,
};
use kv_testkit::{Process, until};

use super::{DEBUG, fill_rare_types, rare_types};

/// Starts a node with three times as much data as `maxmemory`, and a freshly rewritten AOF.
pub fn rewritten() -> Process {
    let node = Process::node(&[&TIERED[..], &["--appendonly", "yes"]].concat());
    fill_rare_types(&node);
    write(&node, 0..KEYS, 0);
    until_within_maxmemory(&node);
    rewrite(&node);
    node
}

pub fn rewrite(node: &Process) {
    until("no rewrite is under way", || node.run::<()>(&["BGREWRITEAOF"]).is_ok());
    until("the file is rewritten", || {
        node.info("aof_rewrite_scheduled") == "0" && node.info("aof_rewrite_in_progress") == "0"
    });
    assert_eq!(node.info("aof_last_bgrewrite_status"), "ok");
}

#[test]
fn a_restart_reads_keys_and_no_values() {
    let mut node = rewritten();
    assert!(number(&node, "aof_current_size") < MAXMEMORY * 5 / 4, "values are in both kinds of files");
    let (before, cold) = (digest(&node), number(&node, "tiering_cold_keys"));
    node.stop();
    node.restart();
    assert_eq!(number(&node, "tiering_reads"), 0);
    assert!(number(&node, "tiering_cold_keys") >= cold * 9 / 10);
    assert_eq!(digest(&node), before);
}

#[test]
fn a_kill_loses_no_change_of_a_value_that_the_base_only_names() {
    let mut node = rewritten();
    configure(&node, "appendfsync", "always");
    for n in 0..20 {
        let () = node.run(&["APPEND", &key(n), "+"]).unwrap();
    }
    let () = node.run(&["RENAME", &key(20), "renamed"]).unwrap();
    // The base still references these values, so their segments must be kept.
    delete(&node, 21..KEYS / 2);
    write(&node, KEYS / 2..KEYS, 1);
    let before = (digest(&node), rare_types(&node));
    for _ in 0..2 {
        node.kill();
        node.restart();
        assert_eq!((digest(&node), rare_types(&node)), before);
    }
}

#[test]
fn a_node_that_starts_without_tiering_has_the_values_that_were_on_disk() {
    let mut node = rewritten();
    let before = digest(&node);
    node.stop();
    node.restart_with(&["--kv-tiering", "no", "--maxmemory", "0"]);
    assert_eq!(digest(&node), before);
}

#[test]
fn a_snapshot_has_whole_values_and_warms_none() {
    let mut node = Process::node(&TIERED);
    fill_rare_types(&node);
    write(&node, 0..KEYS, 0);
    until_within_maxmemory(&node);
    let cold = number(&node, "tiering_cold_keys");
    let () = node.run(&["BGSAVE"]).unwrap();
    until("it is saved", || node.info("rdb_saves") == "1");
    assert_eq!(number(&node, "tiering_reads"), 0);
    assert!(number(&node, "tiering_cold_keys") >= cold);

    let mut plain = Process::node(&DEBUG);
    plain.kill();
    std::fs::copy(node.dir.path().join("dump.rdb"), plain.dir.path().join("dump.rdb")).unwrap();
    plain.restart();
    check(&plain, 0..KEYS, 0);
    assert_eq!(rare_types(&plain), rare_types(&node));

    node.kill();
    node.restart();
    let peak = number(&node, "used_memory_peak");
    assert!(peak <= MAXMEMORY * 5 / 4, "{peak} bytes were used to load it");
    assert!(number(&node, "tiering_cold_bytes") <= (KEYS * VALUE_LEN) as u64 * 11 / 10);
    assert_eq!(digest(&node), digest(&plain));
}
