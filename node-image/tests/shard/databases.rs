//! Tests that a multi-shard cluster supports databases, and that a slot migrates with its keys in all of
//! them.

use std::io::Write;
use std::net::TcpListener;

use kv_protocol::shard::{ClusterMap, Transfer};
use kv_testkit::content::{assert_same, content, fill};
use kv_testkit::pair::Pair;
use kv_testkit::shard::address;
use kv_testkit::wire::{Wire, blocked};
use kv_testkit::{Process, Run, eventually, until};
use kv_types::slot::{SlotSet, key_slot};

use super::unmanaged::{id, pair};

/// The slot for hash tag `{x}`.
fn slots() -> SlotSet {
    [key_slot(b"x")].into_iter().collect()
}

fn client(node: &Process, db: usize) -> Wire {
    let mut wire = Wire::connect(node);
    assert_eq!(wire.run(&format!("SELECT {db}")), "+OK");
    wire
}

#[track_caller]
fn expect(wire: &mut Wire, steps: &[(&str, &str)]) {
    for (line, reply) in steps {
        assert_eq!(wire.run(line), *reply, "{line}");
    }
}

#[test]
fn all_databases_move_with_their_changes_and_waiting_clients_follow() {
    let mut pair = Pair::new();
    for db in ["0", "9"] {
        let mut connection = pair.nodes[0].connect();
        let () = connection.run(&["SELECT", db]).unwrap();
        fill(&mut connection, &format!("{{x}}{db}"));
    }
    let (mut zero, mut nine, mut waiting) =
        (client(&pair.nodes[0], 0), client(&pair.nodes[0], 9), client(&pair.nodes[0], 9));
    waiting.send(&["BLPOP", "{x}queue", "0"]);
    until("a client waits", || blocked(&pair.nodes[0]) == 1);
    pair.import_and_follow(&slots());
    expect(
        &mut zero,
        &[("MOVE {x}0:text 9", ":1"), ("COPY {x}0:i8 {x}copy DB 9", ":1"), ("INCR {x}n", ":1")],
    );
    expect(&mut nine, &[("MOVE {x}9:expiring 0", ":1"), ("DEL {x}9:i16", ":1"), ("INCRBY {x}n 9", ":9")]);
    let before = content(&pair.nodes[0]);
    pair.move_slots(&slots());
    assert_same(&content(&pair.nodes[1]), &before, "the target");
    assert!(waiting.read().starts_with("-MOVED "));
    until("the source has deleted all keys", || pair.nodes[0].report().keys == 0);
}

#[test]
fn a_flushed_database_stays_empty_through_a_move() {
    let mut pair = Pair::new();
    let mut one = client(&pair.nodes[0], 1);
    one.run("SET {x}cached 1");
    client(&pair.nodes[0], 2).run("SET {x}kept 2");
    pair.import_and_follow(&slots());
    until("both keys have arrived", || pair.nodes[1].report().keys == 2);
    assert_eq!(one.run("FLUSHDB"), "+OK");
    let held = pair.hold(&slots(), "10000").unwrap();
    let transfer = Transfer { slots: slots(), from: 0, to: 1, id: pair.arrived(&held) };
    pair.give(&transfer).unwrap();
    assert!(one.run("FLUSHDB").starts_with("-CLUSTERDOWN "), "no client knows the target yet");
    pair.take(&transfer).unwrap();
    pair.send_map();
    pair.change(0, |config| config.given.clear()).unwrap();
    assert_eq!(one.run("FLUSHDB"), "+OK");
    assert_eq!(pair.nodes[1].report().keys, 1);
    assert_eq!(client(&pair.nodes[1], 2).run("GET {x}kept"), "\"2\"");
}

#[test]
fn a_migration_continues_through_flushes_at_both_shards() {
    let mut pair = Pair::new();
    pair.move_slots(&[key_slot(b"own")].into_iter().collect());
    let (mut source, mut target) = (client(&pair.nodes[0], 1), client(&pair.nodes[1], 1));
    let has = |keys| until("the target has caught up", || pair.nodes[1].report().keys == keys);
    source.run("SET {x}first 1");
    pair.import_and_follow(&slots());
    has(1);
    expect(&mut source, &[("FLUSHALL", "+OK"), ("MSET {x}old 1 {x}kept 1", "+OK"), ("MOVE {x}kept 2", ":1")]);
    has(2);
    target.run("FLUSHALL");
    has(2);
    let before = pair.arrived(&pair.hold(&slots(), "10000").unwrap());
    expect(&mut source, &[("FLUSHDB", "+OK"), ("MSET {x}a 1 {x}b 1", "+OK")]);
    has(3);
    expect(&mut target, &[("SET own 1", "+OK"), ("FLUSHDB", "+OK"), ("EXISTS own", ":0")]);
    assert_eq!(pair.nodes[0].report().export.unwrap().keys, 2, "keys were copied again");
    assert!(pair.give(&Transfer { slots: slots(), from: 0, to: 1, id: before }).is_err());
    let expected = content(&pair.nodes[0]);
    pair.move_slots(&slots());
    assert_same(&content(&pair.nodes[1]), &expected, "the target");
}

#[test]
fn a_flush_of_both_shards_deletes_keys_that_are_being_handed_over() {
    let mut pair = Pair::new();
    pair.move_slots(&[key_slot(b"own")].into_iter().collect());
    client(&pair.nodes[0], 0).run("SET {x}cached 1");
    pair.import_and_follow(&slots());
    let id = pair.arrived(&pair.hold(&slots(), "10000").unwrap());
    pair.give(&Transfer { slots: slots(), from: 0, to: 1, id }).unwrap();
    for node in &pair.nodes {
        assert_eq!(client(node, 0).run("FLUSHDB"), "+OK");
    }
    assert_eq!(pair.nodes[1].report().keys, 0);
}

#[test]
fn a_proxy_learns_that_its_flush_may_miss_keys_that_have_left() {
    let mut pair = Pair::new();
    let mut proxy = client(&pair.nodes[0], 0);
    proxy.run("HELLO 2 PROXY");
    expect(&mut proxy, &[("MULTI", "+OK"), ("FLUSHDB", "+QUEUED"), ("EXEC", "*[+OK]")]);
    expect(&mut proxy, &[("MULTI", "+OK"), ("FLUSHDB", "+QUEUED")]);
    pair.move_slots(&[0].into_iter().collect());
    assert!(proxy.run("EXEC").ends_with("it runs on all shards"));

    pair.import_and_follow(&slots());
    let id = pair.arrived(&pair.hold(&slots(), "10000").unwrap());
    let transfer = Transfer { slots: slots(), from: 0, to: 1, id };
    pair.give(&transfer).unwrap();
    pair.take(&transfer).unwrap();
    pair.send_map();
    assert!(proxy.run("FLUSHALL").starts_with("-CLUSTERDOWN "), "the proxy may have the old map");
    assert_eq!(client(&pair.nodes[0], 0).run("FLUSHALL"), "+OK");
    pair.change(0, |config| config.given.clear()).unwrap();
    assert_eq!(proxy.run("FLUSHALL"), "+OK");
}

fn import_error(pair: &Pair) -> String {
    eventually("the import fails", || pair.nodes[1].report().import?.error)
}

/// The source is a fake that replies as an older, single-database node does when asked for slots that it has
/// handed over.
#[test]
fn slots_with_databases_are_not_taken_from_a_source_that_sends_only_database_0() {
    let mut pair = Pair::new();
    client(&pair.nodes[0], 1).run("SET {x}a 1");
    pair.import_and_follow(&slots());
    let id = pair.arrived(&pair.hold(&slots(), "10000").unwrap());
    pair.give(&Transfer { slots: slots(), from: 0, to: 1, id: id.clone() }).unwrap();
    pair.import(&SlotSet::default()).unwrap();

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut addresses = pair.nodes.each_ref().map(|node| (node.report().id, address(node)));
    addresses[0].1.port = listener.local_addr().unwrap().port();
    let uid = pair.configs[0].uid.clone();
    let map = ClusterMap { uid, shards: pair.configs.to_vec(), addresses: addresses.into(), down: vec![] };
    pair.nodes[1].control(&["MAP", &serde_json::to_string(&map).unwrap()]).unwrap();
    let answer = format!("+OK\r\n+OK\r\n*3\r\n$2\r\nKV\r\n$4\r\nMARK\r\n${}\r\n{id}\r\n", id.len());
    listener.set_nonblocking(true).unwrap();
    let mut streams = Vec::new();
    until("the target has refused the mark", || {
        for (mut stream, _) in std::iter::from_fn(|| listener.accept().ok()) {
            let _ = stream.write_all(answer.as_bytes());
            streams.push(stream);
        }
        let import = pair.import(&slots()).unwrap().import.unwrap();
        assert_eq!(import.complete, None);
        import.error.is_some_and(|error| error.contains("migrates only database 0"))
    });
}

#[test]
fn a_target_with_too_few_databases_takes_no_slots() {
    let pair = Pair::with_each(&[], &["--databases", "2"]);
    client(&pair.nodes[0], 5).run("SET {x}a 1");
    pair.import(&slots()).unwrap();
    assert!(import_error(&pair).contains("database 5 does not exist here"));
    assert_eq!(pair.nodes[1].report().keys, 0);
}

#[test]
fn a_cluster_without_an_operator_has_as_many_databases_as_cluster_databases_says() {
    let (source, target) = pair(&["--cluster-databases", "20"]);
    let (slot, mut wire) = (key_slot(b"x"), client(&source, 19));
    expect(&mut wire, &[("SET {x}a 1", "+OK"), ("SELECT 20", "-ERR DB index is out of range")]);
    let give = client(&source, 0).run(&format!("CLUSTER SETSLOT {slot} NODE {}", id(&target)));
    assert!(give.contains("I still hold keys"), "{give}");
    wire.run(&format!("CLUSTER SETSLOT {slot} MIGRATING {}", id(&target)));
    assert!(wire.run("MOVE {x}a 1").starts_with("-TRYAGAIN "), "database 1 may be at the target");
    for (db, reply) in [(1, "-TRYAGAIN "), (19, "*[+OK \"1\"]")] {
        expect(&mut wire, &[("MULTI", "+OK"), (&format!("SELECT {db}"), "+QUEUED"), ("GET {x}a", "+QUEUED")]);
        assert!(wire.run("EXEC").starts_with(reply), "SELECT {db}");
    }
    wire.run(&format!("CLUSTER SETSLOT {slot} STABLE"));
    assert_eq!(
        wire.run(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {}", id(&target))),
        "+OK"
    );
    until("the key has moved", || client(&target, 19).run("GET {x}a") == "\"1\"");
    until("the source has deleted it", || !wire.run("INFO keyspace").contains("db19"));
    assert_eq!(client(&target, 0).run(&format!("CLUSTER FLUSHSLOT {slot}")), "+OK");
    assert_eq!(client(&target, 19).run("DBSIZE"), ":0");
}

mod slow {
    use super::*;

    #[test]
    fn a_shard_with_a_part_of_the_slots_has_databases_as_in_valkey() {
        let mut pair = Pair::new();
        pair.move_slots(&slots());
        let (slot, node) = (key_slot(b"x"), &pair.nodes[1]);
        let (count, keys) =
            (format!("CLUSTER COUNTKEYSINSLOT {slot}"), format!("CLUSTER GETKEYSINSLOT {slot} 9"));
        expect(
            &mut client(node, 1),
            &[
                ("SET {x}a 1", "+OK"),
                ("COPY {x}a {x}b DB 2", ":1"),
                (&count, ":1"),
                (&keys, "*[\"{x}a\"]"),
                ("MOVE {x}a 3", ":1"),
                (&count, ":0"),
                ("SWAPDB 0 1", "-ERR SWAPDB is not allowed in cluster mode"),
                ("SELECT 16", "-ERR DB index is out of range"),
                ("CONFIG GET cluster-databases", "*[\"cluster-databases\" \"16\"]"),
            ],
        );
        let stats = client(node, 0).run(&format!("CLUSTER SLOT-STATS SLOTSRANGE {slot} {slot}"));
        assert!(stats.contains("\"key-count\" :2"), "{stats}");
        let mut source = client(&pair.nodes[0], 0);
        expect(
            &mut source,
            &[
                ("MSET {a}1 1 {a}2 2", "+OK"),
                ("SELECT 1", "+OK"),
                ("MSET {b}1 1 {b}2 2", "+OK"),
                ("COPY {b}1 {b}1 DB 2", ":1"),
            ],
        );
        let largest = source.run("CLUSTER SLOT-STATS ORDERBY key-count LIMIT 2");
        let places = [(b"b", 3), (b"a", 2)]
            .map(|(tag, keys)| largest.find(&format!(":{} *[\"key-count\" :{keys} ", key_slot(tag))));
        assert!(places[0].is_some() && places[0] < places[1], "{largest}");
        expect(&mut client(node, 2), &[("GET {x}b", "\"1\""), ("FLUSHDB", "+OK"), ("DBSIZE", ":0")]);
        expect(&mut client(node, 3), &[("GET {x}a", "\"1\"")]);
        until("the slot has a size", || node.report().loads.is_some_and(|loads| loads.total() > 0));
    }
}
