//! Bloom filters.

use kv_core::slot::{SlotSet, key_slot};

use crate::support::pair::Pair;
use crate::support::wire::{Wire, expect};
use crate::support::{Process, until};

#[test]
fn filters_are_created_filled_and_described() {
    let script = r#"BF.EXISTS b x -> :0
        BF.INFO b -> -ERR not found
        BF.INSERT b NOCREATE ITEMS x -> -ERR not found
        BF.ADD b x -> :1
        BF.MADD b x y -> *[:0 :1]
        BF.MEXISTS b x y z -> *[:1 :1 :0]
        BF.INFO b -> *[+Capacity :100 +Size :384 +Number of filters :1 +Number of items inserted :2 +Error rate "0.01" +Expansion rate :2 +Tightening ratio "0.5" +Max scaled capacity :26214300]
        TYPE b -> +bloomfltr
        GET b -> -WRONGTYPE Operation against a key holding the wrong kind of value
        BF.RESERVE b 0.1 10 -> -ERR item exists
        BF.RESERVE c 1 10 -> -ERR (0 < error rate range < 1)
        BF.RESERVE c 0.1 0 -> -ERR (capacity should be larger than 0)
        BF.RESERVE c 1e-300 9223372036854775807 -> -ERR operation exceeds bloom object memory limit
        BF.INSERT c VALIDATESCALETO 26214301 -> -ERR provided VALIDATESCALETO causes bloom object to exceed memory limit
        BF.INSERT c CAPACITY 2 ERROR 1e-9 NONSCALING ITEMS 1 2 3 4 -> *[:1 :1 -ERR non scaling filter is full]
        BF.ADD c 5 -> -ERR non scaling filter is full
        BF.INFO c EXPANSION -> $-1
        BF.INSERT d CAPACITY 1 ERROR 1e-9 EXPANSION 3 ITEMS 1 2 3 4 5 -> *[:1 :1 :1 :1 :1]
        BF.INFO d CAPACITY -> :13
        BF.CARD d -> :5"#;
    expect(&Process::node(&[]), script);
}

/// Makes a filter that has grown, one that is full, and one that snapshots take in parts. `name` begins their keys.
fn fill(node: &Process, name: &str) {
    let mut client = Wire::connect(node);
    let items: String = (0..500).map(|n| format!(" item{n}")).collect();
    client.run(&format!("BF.RESERVE {name}full 0.01 50 NONSCALING"));
    client.run(&format!("BF.RESERVE {name}large 0.001 100000"));
    for key in ["grown", "full", "large"] {
        assert!(client.run(&format!("BF.MADD {name}{key}{items}")).starts_with("*[:1"));
    }
}

fn digest(node: &Process) -> String {
    Wire::connect(node).run("DEBUG DIGEST")
}

const DEBUG: [&str; 2] = ["--enable-debug-command", "yes"];

#[test]
fn replicas_and_files_have_the_same_bits() {
    let mut master =
        Process::node(&[&DEBUG[..], &["--appendonly", "yes", "--appendfsync", "always"]].concat());
    fill(&master, "in-the-snapshot-");
    let replica = Process::node(&[&DEBUG[..], &["--replicaof", "127.0.0.1", &master.port_text()]].concat());
    until("the replica follows", || replica.info("master_link_status") == "up");
    fill(&master, "in-the-stream-");
    let expected = digest(&master);
    until("the replica has the same", || digest(&replica) == expected);
    master.kill();
    master.restart();
    assert_eq!(digest(&master), expected);
    assert_eq!(Wire::connect(&master).run("DEBUG RELOAD"), "+OK");
    assert_eq!(digest(&master), expected);
}

#[test]
fn filters_move_with_their_slot() {
    let mut pair = Pair::with(&DEBUG);
    fill(&pair.nodes[0], "{k}");
    let expected = digest(&pair.nodes[0]);
    pair.move_slots(&SlotSet::from_iter([key_slot(b"k")]));
    assert_eq!(digest(&pair.nodes[1]), expected);
}
