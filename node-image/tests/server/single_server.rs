//! Tests that a shard with all slots behaves like a standalone server for non-cluster-aware clients.

use std::time::{Duration, Instant};

use kv_testkit::pair::Pair;
use kv_testkit::shard::{Shard, accept, config, send_map};
use kv_testkit::wire::{Wire, blocked};
use kv_testkit::{FREE, Process, until};
use kv_types::slot::SlotSet;

/// Typical queue, cache and lock commands, with keys in many slots. `redis-server` supports all of them.
const SESSION: &str = "\
a MSET user:1 ann user:2 bob\n\
a MGET user:1 user:2 user:3\n\
a > BRPOP mail.high mail.low 20\n\
b LPUSH mail.low letter\n\
a <\n\
b MULTI\n\
b ZADD schedule 1 job\n\
b SADD queues default\n\
b LPUSH queue:default job\n\
b EXEC\n\
a RPOPLPUSH queue:default working\n\
a RENAME working done\n\
a EVAL return{redis.call('get',KEYS[1]),redis.call('get',KEYS[2])} 2 user:1 user:2\n\
a SADD s1 x y\n\
a SADD s2 y z\n\
a SINTERSTORE s3 s1 s2\n\
a SORT s1 BY weight:* GET user:* ALPHA\n\
a WATCH user:1 user:2\n\
a UNWATCH\n\
a DEL user:1 user:2 s1 s2\n\
a SELECT 3\n\
a SET other 1\n\
a MOVE other 4\n\
a SWAPDB 4 5\n\
a SELECT 5\n\
a GET other\n\
a COPY other there DB 6\n\
a DBSIZE\n";

#[test]
fn clients_that_know_no_cluster_see_what_one_server_does() {
    let (redis, shard) = (Process::redis(&[]), Shard::new(1, |_| {}));
    let theirs = kv_testkit::wire::transcript(&redis, SESSION);
    assert_eq!(kv_testkit::wire::transcript(shard.master(), SESSION), theirs);
    assert!(theirs.iter().any(|line| line.contains("GET other -> \"1\"")), "{theirs:#?}");

    // The replica has the data of every database, and serves it after a failover.
    let mut nodes = shard.nodes;
    let offset = |node: &Process| node.report().offset;
    until("the replica has everything", || offset(&nodes[0]) == offset(&nodes[1]));
    assert_eq!(nodes[0].info("db5"), nodes[1].info("db5"));
    assert!(nodes[1].info("db6").starts_with("keys=1,"));
    for node in [&nodes[0], &nodes[1]] {
        node.control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    }
    let second = config(2, &nodes[1], &[&nodes[0]]);
    accept(&nodes[1], &second).unwrap();
    accept(&nodes[0], &second).unwrap();
    nodes[0].kill();
    let mut client = Wire::connect(&nodes[1]);
    assert_eq!((client.run("SELECT 5"), client.run("GET other")), ("+OK".into(), "\"1\"".into()));
}

#[test]
fn clients_of_a_cluster_see_the_same_with_any_number_of_shards() {
    let shard = Shard::new(0, |_| {});
    for begin in ["CLUSTER SLOTS", "READONLY", "READWRITE"] {
        let mut client = Wire::connect(shard.master());
        client.run(begin);
        assert!(client.run("MSET a 1 b 2").starts_with("-CROSSSLOT "), "{begin}");
        assert_eq!(client.run("SWAPDB 0 1"), "-ERR SWAPDB is not allowed in cluster mode");
        client.run("MULTI");
        client.run("SET a 1");
        client.run("SET b 1");
        assert!(client.run("EXEC").starts_with("-CROSSSLOT "));
    }
    assert_eq!(shard.master().report().single_server, None, "nobody counts on a single server");
}

#[test]
fn a_shard_with_a_part_of_the_slots_is_no_single_server() {
    let shard = Shard::new(0, |config| config.slots = (0..16_000).collect());
    send_map(&[shard.master()], &shard.config);
    let mut client = Wire::connect(shard.master());
    assert!(client.run("MSET a 1 b 2").starts_with("-CROSSSLOT "));
    assert_eq!(client.run("SWAPDB 0 1"), "-ERR SWAPDB is not allowed in cluster mode");
}

#[test]
fn a_master_that_is_none_any_more_closes_those_who_used_it_as_a_single_server() {
    let shard = Shard::new(1, |_| {});
    let (old, new) = (&shard.nodes[0], &shard.nodes[1]);
    let (mut plain, mut idle, mut knows) = (Wire::connect(old), Wire::connect(old), Wire::connect(old));
    assert_eq!(plain.run("MSET a 1 b 2"), "+OK");
    assert_eq!(idle.run("PING"), "+PONG");
    knows.run("CLUSTER SLOTS");
    let second = config(2, new, &[old]);
    for node in [new, old] {
        accept(node, &second).unwrap();
    }
    assert!(plain.is_closed() && idle.is_closed(), "they are to look for the master");
    assert!(knows.run("GET a").starts_with("-MOVED "));
    assert!(Wire::connect(old).run("GET a").starts_with("-MOVED "), "who comes later is told");
}

#[test]
fn it_ends_before_slots_go_to_a_second_shard() {
    let pair = Pair::with(&["--sentinel-port", FREE]);
    let slots: SlotSet = (0..8192).collect();
    let names = |node: usize, name: &str| {
        let port = pair.nodes[node].report().sentinel_port;
        Wire::to(port).run(&format!("SENTINEL GET-MASTER-ADDR-BY-NAME {name}"))
    };
    // Sentinel clients may ask any node for the one master name that they know.
    let master = format!("*[\"127.0.0.1\" \"{}\"]", pair.nodes[0].port);
    assert_eq!([names(0, "s"), names(1, "s")], [master.clone(), master]);
    let (mut client, mut waiting) = (Wire::connect(&pair.nodes[0]), Wire::connect(&pair.nodes[0]));
    assert_eq!(client.run("MSET a 1 b 2"), "+OK", "a second shard without slots changes nothing");
    let used = pair.nodes[0].report().single_server.unwrap();
    assert!(used.across_slots_ms.is_some() && used.database.is_none(), "{used:?}");

    client.run("SELECT 1");
    client.run("SET other 1");
    assert_eq!(pair.nodes[0].report().single_server.unwrap().database, None, "it is no obstacle");

    // Once the migration starts, commands are limited to one slot. A client blocked on several slots is told
    // to reconnect.
    waiting.send(&["BLPOP", "x", "y", "0"]);
    until("a client waits", || blocked(&pair.nodes[0]) == 1);
    pair.import_and_follow(&slots);
    assert!(waiting.read().starts_with("-UNBLOCKED "));
    assert_eq!(client.run("GETDEL other"), "\"1\"");
    assert_eq!(client.run("SELECT 0"), "+OK");
    assert!(client.run("MGET a b").starts_with("-CROSSSLOT "));
    assert_eq!(client.run("GET a"), "\"1\"");
    assert_eq!(pair.nodes[0].run::<i64>(&["DBSIZE"]).unwrap(), 2);
}

/// A recent failover must not allow slots to migrate to a second shard.
#[test]
fn a_new_master_knows_how_clients_used_the_one_before() {
    let shard = Shard::new(2, |_| {});
    let (old, new) = (&shard.nodes[0], &shard.nodes[1]);
    assert_eq!(Wire::connect(old).run("MSET a 1 b 2"), "+OK");
    let written = Instant::now();
    until("the replica has asked the master since", || {
        let age = new.info("kv_data_age_ms").parse().map_or(Duration::MAX, Duration::from_millis);
        age < written.elapsed()
    });
    let second = config(2, new, &[old, &shard.nodes[2]]);
    for node in [new, old] {
        accept(node, &second).unwrap();
    }
    assert!(new.report().single_server.is_some_and(|used| used.across_slots_ms.is_some()));
}

#[test]
fn a_client_that_follows_redirections_is_told_the_new_master_and_stays() {
    let nodes = Shard::new(1, |_| {}).nodes;
    let [mut idle, mut waiting, mut plain] = [(); 3].map(|()| Wire::connect(&nodes[0]));
    for client in [&mut idle, &mut waiting] {
        assert_eq!(client.run("CLIENT CAPA unknown redirect"), "+OK");
        assert_eq!(client.run("SELECT 2"), "+OK");
        assert_eq!(client.run("MSET a 1 b 2"), "+OK");
    }
    assert_eq!(plain.run("CLIENT LIST CAPA r").matches(" capa=r ").count(), 2);
    waiting.send(&["BLPOP", "x", "y", "0"]);
    until("the client waits", || blocked(&nodes[0]) == 1);
    until("the replica has everything", || nodes[0].report().offset == nodes[1].report().offset);
    let second = config(2, &nodes[1], &[&nodes[0]]);
    accept(&nodes[1], &second).unwrap();
    accept(&nodes[0], &second).unwrap();
    let is_moved = |reply: String| reply.starts_with("-MOVED ") && reply.ends_with(&nodes[1].port_text());
    assert_eq!(waiting.read(), format!("-MOVED 16287 127.0.0.1:{}", nodes[1].port));
    assert!(is_moved(idle.run("MGET a b")));
    assert!(plain.is_closed());

    // A client that was redirected later has been closed, so the deadline for these two has also passed.
    let mut late = Wire::connect(&nodes[0]);
    assert!(is_moved(late.run("GET a")) && late.is_closed());
    assert_eq!([idle.run("PING"), waiting.run("PING")], ["+PONG", "+PONG"]);
}

#[test]
fn outside_of_a_cluster_a_replica_sends_such_a_client_to_its_parent() {
    let (master, replica) = (Process::node(&[]), Process::node(&[]));
    let [mut client, mut waiting, mut plain] = [(); 3].map(|()| Wire::connect(&replica));
    assert_eq!([client.run("CLIENT CAPA redirect"), waiting.run("CLIENT CAPA redirect")], ["+OK", "+OK"]);
    waiting.send(&["BLPOP", "x", "0"]);
    until("the client waits", || blocked(&replica) == 1);
    plain.run(&format!("REPLICAOF 127.0.0.1 {}", master.port));
    until("the replica follows", || replica.info("master_link_status") == "up");
    let redirect = format!("-REDIRECT 127.0.0.1:{}", master.port);
    for reply in [waiting.read(), client.run("SET a 1"), client.run("GET a")] {
        assert_eq!(reply, redirect);
    }
    assert_eq!([client.run("READONLY"), client.run("GET a"), client.run("DEL a")], ["+OK", "$-1", &redirect]);
    assert_eq!([waiting.run("PING"), plain.run("GET a")], ["+PONG", "$-1"]);
}
