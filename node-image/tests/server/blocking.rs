//! Tests for blocking commands: parity with Redis, replication, and losing the key or the master role.

use std::time::{Duration, Instant};

use kv_testkit::shard::{Shard, accept, config};
use kv_testkit::wire::{Wire, blocked, compare};
use kv_testkit::{Process, until};

#[test]
fn each_command_waits_and_replies_as_in_redis() {
    compare(
        "a > BLPOP x y 0
         b RPUSH y 1 2 3
         a <
         a BRPOP x y 0
         a BLPOP y 0
         a > BRPOP x 0
         b RPUSH x 1 2 3
         a <
         b LRANGE x 0 -1
         a > BLMOVE from to RIGHT LEFT 0
         b RPUSH from 1 2
         a <
         b LRANGE to 0 -1
         a > BRPOPLPUSH from2 to 0
         b RPUSH from2 1 2
         a <
         a > BLMPOP 0 2 l1 l2 LEFT COUNT 2
         b RPUSH l2 1 2 3
         a <
         a > BZPOPMIN z 0
         b ZADD z 1 a 2.5 b
         a <
         a BZPOPMAX z 0
         a > BZMPOP 0 2 z1 z2 MAX COUNT 5
         b ZADD z2 1 a 2 b
         a <
         a HELLO 3
         a > BZPOPMAX z 0
         b ZADD z 1.5 a
         a <
         a > BZMPOP 0 1 z MIN COUNT 5
         b ZADD z 1 a 2 b
         a <
         a BLPOP none 0.01
         a BLMOVE none to LEFT LEFT 0.01
         a HELLO 2
         a BLPOP none 0.01
         a BZMPOP 0.01 1 none MIN
         a BRPOPLPUSH none to 0.01
         b DBSIZE",
        &[],
    );
}

#[test]
fn the_key_that_was_written_first_is_served() {
    compare(
        "a > BLPOP l1 l2 0
         b MULTI
         b RPUSH l2 a
         b RPUSH l1 b
         b EXEC
         a <
         a > BZMPOP 0 3 z1 z2 z3 MIN
         b MULTI
         b ZADD z3 1 a
         b ZADD z1 2 b
         b EXEC
         a <",
        &[],
    );
}

#[test]
fn wrong_arguments_and_types_are_refused_as_in_redis() {
    compare(
        "a BLPOP x
         a BLPOP x -1
         a BLPOP x ten
         a BLMOVE x y UP DOWN 0
         a BLMOVE x y LEFT RIGHT -1
         a BLMPOP 0 0 x LEFT
         a BLMPOP 0 1 x MIN
         a BLMPOP x 1 x LEFT
         a BLMPOP 0 3 x LEFT
         a BZMPOP 0 1 x MIN COUNT 0
         a SET s 1
         a BLPOP s 0
         a BZPOPMIN s 0
         a BLPOP none s 0
         a RPUSH l 1
         a BLMOVE l s LEFT LEFT 0
         a > BLMOVE none s LEFT LEFT 0
         b RPUSH none 1
         a <
         b LRANGE none 0 -1
         a > BLPOP k 0
         b SET k 1
         b DEL k
         b ZADD k 1 a
         b DEL k
         b RPUSH k 7
         a <",
        &[],
    );
}

#[test]
fn who_came_first_is_served_first_and_only_when_a_transaction_is_over() {
    compare(
        "a > BLPOP x 0
         b > BLPOP x 0
         c > BLPOP y x 0
         d RPUSH x 1 2
         a <
         b <
         d RPUSH x 3 4
         c <
         d LRANGE x 0 -1
         d DEL x
         a > BLPOP x 0
         d MULTI
         d RPUSH x 1
         d DEL x
         d EXEC
         d MULTI
         d RPUSH x 1
         d RPUSH x 2
         d LPUSH x 3
         d LPOP x
         d EXEC
         a <
         d DEL x
         d MULTI
         d BLPOP x 0
         d BLMOVE x y LEFT LEFT 0
         d BRPOPLPUSH x y 0
         d BZPOPMIN x 0
         d BLMPOP 0 1 x LEFT
         d EXEC
         a > BLPOP x 0
         d RPUSH other 1 2
         d RENAME other x
         a <
         d DEL x
         a > BLPOP x 0
         d RPUSH other 1 2
         d COPY other x
         a <
         d DEL x
         a > BLPOP x 0
         d SELECT 1
         d RPUSH x 1 2
         d SWAPDB 0 1
         a <",
        &[],
    );
}

#[test]
fn what_is_moved_on_serves_those_who_wait_for_it() {
    compare(
        "a > BLMOVE one two LEFT RIGHT 0
         b > BLMOVE two three LEFT RIGHT 0
         c > BLPOP three 0
         d RPUSH one x
         a <
         b <
         c <
         d DBSIZE
         a > BRPOPLPUSH self self 0
         d RPUSH self 1 2
         a <
         d LRANGE self 0 -1",
        &[],
    );
}

#[test]
fn the_command_after_a_push_does_not_see_what_was_taken() {
    let node = Process::node(&[]);
    let (mut waits, mut pushes) = (Wire::connect(&node), Wire::connect(&node));
    waits.send(&["BLPOP", "x", "0"]);
    waits.send(&["LLEN", "x"]);
    until("it waits", || blocked(&node) == 1);
    pushes.send_bytes(b"RPUSH x 1\r\nLLEN x\r\nRPUSH x 2\r\nLLEN x\r\n");
    let seen: Vec<_> = (0..4).map(|_| pushes.read()).collect();
    assert_eq!(seen, [":1", ":0", ":1", ":1"]);
    assert_eq!(waits.read(), "*[\"x\" \"1\"]");
    assert!([":0", ":1"].contains(&&*waits.read()), "what it sent meanwhile runs afterwards");
}

#[test]
fn a_wait_ends_in_time_or_by_another_client() {
    let node = Process::node(&["--hz", "1"]);
    let (mut waits, mut other) = (Wire::connect(&node), Wire::connect(&node));
    let began = Instant::now();
    assert_eq!(waits.run("BLPOP x 0.05"), "*-1");
    assert!(began.elapsed() >= Duration::from_millis(50));
    let id = waits.run("CLIENT ID").replace(':', "");
    for (how, reply) in [("TIMEOUT", "*-1"), ("ERROR", "-UNBLOCKED client unblocked via CLIENT UNBLOCK")] {
        waits.send(&["BLPOP", "x", "y", "3600"]);
        until("it waits", || blocked(&node) == 1);
        assert_eq!(
            (node.info("total_blocking_keys"), node.info("clients_in_timeout_table")),
            ("2".into(), "1".into())
        );
        let list = other.run("CLIENT LIST TYPE normal");
        assert!(list.contains(" flags=b ") && list.contains(" cmd=blpop "), "{list}");
        assert_eq!(other.run(&format!("CLIENT UNBLOCK {id} {how}")), ":1");
        assert_eq!(waits.read(), reply);
    }
    assert_eq!(other.run(&format!("CLIENT UNBLOCK {id}")), ":0");
    assert_eq!(node.info("total_blocking_keys"), "0");
}

#[test]
fn a_replica_gets_plain_pops() {
    let master = Process::node(&["--repl-diskless-sync-delay", "0"]);
    let replica = Process::node(&["--replicaof", &format!("127.0.0.1 {}", master.port)]);
    until("the replica is in sync", || replica.info("master_link_status") == "up");
    let (mut waits, mut pushes) = (Wire::connect(&master), Wire::connect(&master));
    for (command, push) in [
        ("BLPOP l 0", "RPUSH l 1 2 3"),
        ("BRPOP l 0", "RPUSH l 4"),
        ("BLMOVE from to LEFT RIGHT 0", "RPUSH from 1 2"),
        ("BRPOPLPUSH from2 to 0", "RPUSH from2 3 4"),
        ("BLMPOP 0 1 l2 LEFT COUNT 2", "RPUSH l2 1 2 3"),
        ("BZPOPMIN z 0", "ZADD z 1 a 2 b 3 c"),
        ("BZMPOP 0 1 z2 MAX COUNT 2", "ZADD z2 1 a 2 b 3 c"),
    ] {
        let waiting = command != "BRPOP l 0";
        waits.send(&command.split(' ').collect::<Vec<_>>());
        if waiting {
            until("it waits", || blocked(&master) == 1);
            pushes.run(push);
        }
        assert!(waits.read().starts_with("*[") || command.contains("from"), "{command}");
    }
    assert_eq!(pushes.run("WAIT 1 0"), ":1");
    until("the replica has it all", || {
        replica.info("master_repl_offset") == master.info("master_repl_offset")
    });
    let mut reads = Wire::connect(&replica);
    let read = "LRANGE l 0 -1,LRANGE from 0 -1,LRANGE from2 0 -1,LRANGE to 0 -1,LRANGE l2 0 -1,ZRANGE z 0 -1,ZRANGE z2 0 -1";
    for command in read.split(',') {
        assert_eq!(reads.run(command), pushes.run(command), "{command}");
    }
    assert_eq!(reads.run("LRANGE l 0 -1"), "*[\"2\"]");
}

#[test]
fn a_master_that_becomes_a_replica_sends_those_away_who_wait() {
    let (node, other) = (Process::node(&[]), Process::node(&[]));
    let mut waits = Wire::connect(&node);
    waits.send(&["BLPOP", "x", "0"]);
    until("it waits", || blocked(&node) == 1);
    Wire::connect(&node).run(&format!("REPLICAOF 127.0.0.1 {}", other.port));
    assert!(waits.read().starts_with("-UNBLOCKED force unblock"));
    assert!(waits.is_closed());
    let stats = Wire::connect(&node).run("INFO errorstats");
    assert!(stats.contains("errorstat_UNBLOCKED:count=1"), "{stats}");
}

#[test]
fn clients_follow_the_master_that_they_waited_at() {
    let shard = Shard::new(1, |_| ());
    let (old, new) = (&shard.nodes[0], &shard.nodes[1]);
    let (mut knows, mut plain) = (Wire::connect(old), Wire::connect(old));
    knows.run("CLUSTER SLOTS");
    knows.send(&["BLPOP", "x", "0"]);
    until("the first client waits", || blocked(old) == 1);
    plain.send(&["BLPOP", "x", "0"]);
    until("both wait", || blocked(old) == 2);
    // The master is unchanged, so the clients stay blocked.
    accept(old, &config(2, old, &[new])).unwrap();
    Wire::connect(old).run("RPUSH x first");
    assert_eq!(knows.read(), "*[\"x\" \"first\"]");
    knows.send(&["BLPOP", "x", "0"]);
    until("both wait again", || blocked(old) == 2);
    let next = config(3, new, &[old]);
    for node in [new, old] {
        accept(node, &next).unwrap();
    }
    assert_eq!(knows.read(), format!("-MOVED {} 127.0.0.1:{}", kv_types::slot::key_slot(b"x"), new.port));
    assert!(plain.is_closed(), "it is to look for the master, and an error would end a worker");
}
