//! Tests the node's side of a key group change.

use std::time::{Duration, Instant};

use kv_testkit::content::{assert_same, content, fill};
use kv_testkit::pair::Pair;
use kv_testkit::shard::{Shard, accept, config};
use kv_testkit::wire::{Wire, blocked};
use kv_testkit::{Process, Run, eventually, until};
use kv_types::key_groups::protocol::{Order, Report, Stage, State};
use kv_types::key_groups::{KeyGroup, KeyGroups};
use kv_types::slot::{SlotSet, key_slot};

fn groups(prefix: &str) -> KeyGroups {
    vec![KeyGroup::new(prefix, None)].try_into().unwrap()
}

fn order(node: &Process, state: Option<&State>, count: Option<KeyGroups>) -> Report {
    let order = serde_json::to_string(&Order::new(state.cloned(), count)).unwrap();
    let mut connection = node.connect();
    connection.run::<()>(&["AUTH", "kv-operator", "secret"]).unwrap();
    serde_json::from_str(&connection.run::<String>(&["KV", "GROUPS", "uid", &order]).unwrap()).unwrap()
}

fn in_slot_of(node: &Process, tag: &str) -> usize {
    node.run(&["CLUSTER", "COUNTKEYSINSLOT", &key_slot(tag.as_bytes()).to_string()]).unwrap()
}

#[test]
fn all_values_go_to_their_new_slot_while_a_snapshot_is_made() {
    let mut shard = Shard::new(0, |_| {});
    let node = &mut shard.nodes[0];
    fill(&mut node.connect(), "q");
    node.run::<()>(&["HPEXPIREAT", "q:hash:table", "4000000000000", "FIELDS", "1", "g"]).unwrap();
    let (before, keys) = (content(node), node.run::<usize>(&["DBSIZE"]).unwrap());
    node.control(&["CONFIG", r#"{"rdb-key-save-delay": "100000000"}"#]).unwrap();
    node.run::<()>(&["BGSAVE"]).unwrap();

    order(node, Some(&State::default().then(groups("q:"), Stage::Open)), None);
    until("the keys are regrouped", || !order(node, None, None).regrouping);
    assert_eq!((in_slot_of(node, "q:"), node.info("rdb_bgsave_in_progress").as_str()), (keys, "1"));
    assert_same(&content(node), &before, "after the change");

    node.control(&["CONFIG", "{}"]).unwrap();
    until("the snapshot is made", || node.info("rdb_bgsave_in_progress") == "0");
    node.kill();
    node.restart();
    assert_eq!(in_slot_of(node, "q:"), keys, "the node knows its groups by itself");
    let path = std::path::Path::new(node.arg("--dir")).join("dump.rdb");
    let mut reader = Process::node(&[]);
    reader.kill();
    std::fs::copy(path, std::path::Path::new(reader.arg("--dir")).join("dump.rdb")).unwrap();
    reader.restart();
    assert_same(&content(&reader), &before, "in the snapshot");
}

fn change_to(node: &Process, prefix: &str) {
    order(node, Some(&order(node, None, None).state.then(groups(prefix), Stage::Open)), None);
    until("the keys are regrouped", || !order(node, None, None).regrouping);
}

#[test]
fn slots_move_only_between_masters_with_the_same_groups() {
    let (mut pair, slots) = (Pair::new(), [key_slot(b"q:")].into_iter().collect());
    change_to(&pair.nodes[0], "q:");
    pair.nodes[0].run::<()>(&["SET", "q:1", "v"]).unwrap();
    pair.import(&slots).unwrap();
    let error = eventually("the import fails", || pair.nodes[1].report().import?.error);
    assert!(error.contains("their target has []"), "{error}");

    pair.import(&SlotSet::default()).unwrap();
    change_to(&pair.nodes[1], "q:");
    pair.move_slots(&slots);
    assert_eq!(pair.nodes[1].run(&["EXISTS", "q:1"]), Ok(1));
}

#[test]
fn a_master_forgets_combined_keys_only_if_it_knows_that_a_group_has_them_all() {
    let shard = Shard::new(1, |_| {});
    let (old, new) = (&shard.nodes[0], &shard.nodes[1]);
    let is_protected = |node: &Process| node.report().single_server.is_some();
    for commands in [&["MGET q:job:1 q:job:2", "MGET q:job:1 q:list"][..], &["MGET q:job:1 q:job:2 q:list"]] {
        change_to(old, "first");
        commands.iter().for_each(|command| drop(Wire::connect(old).run(command)));
        for (prefix, is_left) in [("other", true), ("q:job:", true), ("q:", false)] {
            change_to(old, prefix);
            assert_eq!(is_protected(old), is_left, "{commands:?} with {prefix}");
        }
    }

    assert_eq!(Wire::connect(old).run("MSET x1 1 y1 2"), "+OK");
    let written = Instant::now();
    until("the replica has asked the master since", || {
        new.info("kv_data_age_ms").parse().map_or(Duration::MAX, Duration::from_millis) < written.elapsed()
    });
    let second = config(2, new, &[old]);
    for node in [new, old] {
        accept(node, &second).unwrap();
    }
    change_to(new, "other");
    assert!(is_protected(new));
}

#[test]
fn during_a_check_keys_in_the_way_are_counted_and_refused_and_no_slot_leaves() {
    let mut pair = Pair::new();
    pair.move_slots(&[key_slot(b"q:")].into_iter().collect());
    let node = &pair.nodes[0];
    for key in ["q:1", "q:2", "other"] {
        node.run::<()>(&["SET", key, "v"]).unwrap();
    }
    let counted = || eventually("a count", || order(node, None, Some(groups("q:"))).count).keys;
    assert_eq!(counted(), [("q:".to_owned(), 2)].into());
    node.run::<()>(&["DEL", "q:2"]).unwrap();
    let mut waiting = Wire::connect(node);
    waiting.send(&["BLPOP", "q:list", "0"]);
    until("it waits", || blocked(node) == 1);

    let checking = State::default().then(KeyGroups::default(), Stage::Checking(groups("q:")));
    order(node, Some(&checking), None);
    assert_eq!(counted(), [("q:".to_owned(), 1)].into());
    assert!(waiting.read().contains("TRYAGAIN"));
    assert_eq!(node.run::<()>(&["SET", "q:3", "v"]).unwrap_err().code(), Some("TRYAGAIN"));
    assert!(node.run::<()>(&["EVAL", "redis.call('SET', 'q:3', 'v')", "0"]).is_err());
    node.run::<()>(&["SET", "other", "w"]).unwrap();
    let export = node.control(&["EXPORT", "uid", "0", "1", r#"["1"]"#]);
    assert_eq!(export.unwrap_err().code(), Some("TRYAGAIN"));

    let rival = State::default().then(groups("q:"), Stage::Open);
    assert_eq!(order(node, Some(&rival), None).state, checking, "one state for each version");
    order(node, Some(&checking.then(KeyGroups::default(), Stage::Open)), None);
    assert_eq!((node.run(&["EXISTS", "q:1"]), node.run(&["EXISTS", "q:3"])), (Ok(1), Ok(0)));
}
