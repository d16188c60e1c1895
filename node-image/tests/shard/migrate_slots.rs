//! CLUSTER MIGRATESLOTS: masters without an operator move slots with all their keys, also when one of them is killed.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use kv_core::slot::key_slot;
use rustix::process::Signal;

use crate::support::content::{assert_same, fill};
use crate::support::wire::Wire;
use crate::support::{Process, Run, eventually, until};
use crate::unmanaged::{End, first, id, owners, pair, send_all, start};

const DURABLE: [&str; 2] = ["--appendonly", "yes"];
const DEBUG: [&str; 4] = ["--enable-debug-command", "yes", "--repl-diskless-sync-delay", "0"];

fn slot() -> String {
    key_slot(b"x").to_string()
}

/// Begins to move the slot of the tag `{x}`.
fn migrate(giver: &Process, taker: &Process) {
    let () =
        giver.run(&["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &slot(), &slot(), "NODE", &id(taker)]).unwrap();
}

/// A field of the latest move of a node.
fn latest(node: &Process, field: &str) -> String {
    let moves: Vec<BTreeMap<String, String>> = node.run(&["CLUSTER", "GETSLOTMIGRATIONS"]).unwrap();
    moves.first().map(|latest| latest[field].clone()).unwrap_or_default()
}

fn outcome(node: &Process) -> String {
    let is_over = |state: &String| ["success", "failed", "cancelled"].contains(&state.as_str());
    eventually("the move ends", || Some(latest(node, "state")).filter(is_over))
}

/// How many keys a node stores, also those that clients do not see.
fn keys(node: &Process) -> usize {
    let info: String = node.run(&["INFO", "keyspace"]).unwrap();
    info.split_once("keys=").map_or(0, |(_, rest)| rest.split(',').next().unwrap().parse().unwrap())
}

/// The states of a node's moves, the latest first.
fn states(node: &Process) -> Vec<String> {
    let moves: Vec<BTreeMap<String, String>> = node.run(&["CLUSTER", "GETSLOTMIGRATIONS"]).unwrap();
    moves.iter().map(|one| one["state"].clone()).collect()
}

/// Lets the moves of a giver stop before a step, or go on.
fn prevent(giver: &Process, step: &str, on: bool) {
    let () = giver
        .run(&["DEBUG", "SLOTMIGRATION", &format!("PREVENT-{step}"), if on { "1" } else { "0" }])
        .unwrap();
}

/// Swaps a replica with its master.
fn swap(replica: &Process, master: &Process) {
    let () = replica.run(&["CLUSTER", "FAILOVER"]).unwrap();
    until("they have swapped", || {
        replica.info("role") == "master" && master.info("master_link_status") == "up"
    });
}

fn replica_of(master: &Process) -> Process {
    let replica = start(&["--repl-diskless-sync-delay", "0"]);
    let () = replica.run(&["CLUSTER", "MEET", "127.0.0.1", &master.port_text()]).unwrap();
    eventually("it replicates", || replica.run::<()>(&["CLUSTER", "REPLICATE", &id(master)]).ok());
    until("it is in step", || replica.info("master_link_status") == "up");
    replica
}

/// Waits until `owner` alone serves the slot, and has its `count` keys.
fn assert_owns(owner: &Process, other: &Process, count: usize) {
    let moved = format!("-MOVED {} 127.0.0.1:{}", slot(), owner.port);
    until("the other one sends clients on", || Wire::connect(other).run("EXISTS {x}") == moved);
    until("the owner takes writes", || Wire::connect(owner).run("DEL {x}") == ":0");
    until("no key is left elsewhere", || keys(other) == 0);
    assert_eq!(keys(owner), count);
}

/// Two masters in the middle of a slow move, and the number of keys.
fn moving() -> (Process, Process, usize) {
    let (giver, taker) = pair(&[&DURABLE[..], &DEBUG].concat());
    let mut client = giver.connect();
    (0..200).for_each(|n| client.run::<()>(&["SET", &format!("{{x}}{n}"), &"v".repeat(2000)]).unwrap());
    let () = client.run(&["CONFIG", "SET", "kv-move-rate", "10kb"]).unwrap();
    migrate(&giver, &taker);
    until("keys arrive", || keys(&taker) > 0);
    (giver, taker, 200)
}

#[test]
fn a_slot_goes_there_and_back_under_writes_and_clients_see_only_moved() {
    let nodes = <[Process; 2]>::from(pair(&[]));
    let source = Process::node(&[]);
    fill(&mut source.connect(), "{x}");
    let (data, replica) = (first(&source), replica_of(&nodes[1]));
    send_all(&source, |_| nodes[0].port);
    let (ends, written) = (AtomicBool::new(false), AtomicI64::new(0));
    std::thread::scope(|scope| {
        let _end = End(&ends);
        let writer = scope.spawn(|| {
            let (mut connections, mut at) = (nodes.each_ref().map(Process::connect), 0);
            while !ends.load(Ordering::Relaxed) {
                match connections[at].run::<i64>(&["INCR", "{x}n"]) {
                    Ok(count) => assert_eq!(count, written.fetch_add(1, Ordering::Relaxed) + 1),
                    Err(error) if error.code() == Some("MOVED") => at = 1 - at,
                    Err(error) => panic!("{error}"),
                }
            }
        });
        for (from, to) in [(0, 1), (1, 0), (0, 1)] {
            migrate(&nodes[from], &nodes[to]);
            assert_eq!(outcome(&nodes[from]), "success");
            assert_eq!(keys(&nodes[from]), 0);
            assert_eq!(latest(&nodes[to], "name"), latest(&nodes[from], "name"));
            let before = written.load(Ordering::Relaxed);
            until("writes go on", || writer.is_finished() || written.load(Ordering::Relaxed) > before);
        }
    });
    assert_eq!(nodes[1].run::<i64>(&["GETDEL", "{x}n"]).unwrap(), written.into_inner());
    until("its replica has the keys", || keys(&replica) == data.len());
    send_all(&nodes[1], |_| source.port);
    assert_same(&first(&source), &data, "at the taker");
}

#[test]
fn a_node_that_is_killed_while_keys_are_copied_leaves_the_slot_with_the_giver() {
    for kills_giver in [true, false] {
        let (mut giver, mut taker, count) = moving();
        let () = giver.run(&["SET", "{x}late", "v"]).unwrap();
        let (killed, other) = if kills_giver { (&mut giver, &taker) } else { (&mut taker, &giver) };
        killed.kill();
        assert_eq!(outcome(other), "failed");
        killed.restart();
        assert_owns(&giver, &taker, count + 1);
        let () = giver.run(&["CONFIG", "SET", "kv-move-rate", "0"]).unwrap();
        migrate(&giver, &taker);
        assert_eq!(outcome(&giver), "success");
        assert_owns(&taker, &giver, count + 1);
    }
}

/// Two masters of which the giver has given up the slot, and the taker is frozen before it has heard of that. A frozen
/// replica of the taker delays its answer, so that the giver can be frozen first.
fn undecided() -> (Process, Process) {
    let (giver, taker) = pair(&DURABLE);
    let () = giver.run(&["MSET", "{x}1", "v", "{x}2", "v"]).unwrap();
    let (replica, witness) = (replica_of(&taker), id(&giver));
    replica.signal(Signal::STOP);
    migrate(&giver, &taker);
    until("all has arrived", || latest(&taker, "state") == "failover-requested");
    giver.signal(Signal::STOP);
    let card = |node: &Process, from: &str| -> String {
        node.run(&["CLUSTER", "KV-EXCHANGE", "KNOWN", &format!(r#"{{"from":"{from}","digest":""}}"#)])
            .unwrap()
    };
    let letter =
        eventually("the taker says so", || Some(card(&taker, &witness)).filter(|it| it.contains("complete")));
    taker.signal(Signal::STOP);
    giver.signal(Signal::CONT);
    let answer: String = giver.run(&["CLUSTER", "KV-EXCHANGE", "KNOWN", &letter]).unwrap();
    assert!(answer.contains("given"), "{answer}");
    (giver, taker)
}

#[test]
fn a_taker_that_is_killed_before_it_decides_leaves_the_slot_with_the_giver() {
    let (giver, mut taker) = undecided();
    let mut client = Wire::connect(&giver);
    assert!(client.run("CLUSTER CANCELSLOTMIGRATIONS").contains("The target decides"));
    client.send(&["SET", "{x}3", "v"]);
    taker.kill();
    assert!(client.is_silent(), "the taker may have claimed the slot");
    taker.restart();
    assert_eq!(client.read(), "+OK");
    assert_eq!(
        (outcome(&giver), latest(&giver, "message")),
        ("failed".into(), "the target has restarted".into())
    );
    assert_owns(&giver, &taker, 3);
}

#[test]
fn a_giver_that_is_killed_after_it_gave_up_waits_for_the_decision() {
    let (mut giver, mut taker) = undecided();
    giver.kill();
    giver.restart();
    let mut client = Wire::connect(&giver);
    client.send(&["GET", "{x}1"]);
    assert!(client.is_silent(), "the taker may have claimed the slot");
    taker.signal(Signal::CONT);
    // The taker may first see that its connection has ended, or that the slot was given up.
    let takes = client.read().starts_with("-MOVED");
    taker.kill();
    taker.restart();
    let (owner, other) = if takes { (&taker, &giver) } else { (&giver, &taker) };
    assert_owns(owner, other, 2);
}

#[test]
fn a_taker_that_is_killed_after_it_decided_has_the_slot() {
    let (giver, mut taker) = undecided();
    taker.signal(Signal::CONT);
    until("it takes a write", || taker.run::<()>(&["SET", "{x}3", "v"]).is_ok());
    taker.kill();
    taker.restart();
    assert_owns(&taker, &giver, 3);
}

#[test]
fn moves_exclude_each_other_and_can_be_cancelled() {
    let (giver, taker, count) = moving();
    let (mut wire, to, slot) = (Wire::connect(&giver), id(&taker), slot());
    for (line, refusal) in [
        (format!("MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {to}"), "already migrating"),
        (format!("MIGRATESLOTS SLOTSRANGE 1 5 5 9 NODE {to}"), "overlaps with previous range 1-5"),
        (format!("MIGRATESLOTS SLOTSRANGE 1 5 NODE {to} SLOTSRANGE 5 9 NODE {to}"), "migrations overlap"),
        (format!("MIGRATESLOTS SLOTSRANGE 1 5 NODE {}", id(&giver)), "can not be this node"),
        (format!("SETSLOT 1 MIGRATING {to}"), "export in progress"),
        (format!("FLUSHSLOT {slot}"), "TRYAGAIN"),
        (format!("KV-EXPORT {}", latest(&giver, "name")), "not offered"),
    ] {
        let reply = wire.run(&format!("CLUSTER {line}"));
        assert!(reply.contains(refusal), "{line}: {reply}");
    }
    // This is the word of valkey-cli.
    prevent(&giver, "PAUSE", true);
    wire.send(&["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE\0", "1", "5", "NODE", &to]);
    assert_eq!(wire.read(), "+OK");
    assert_eq!(wire.run("CLUSTER CANCELSLOTMIGRATIONS"), "+OK");
    assert_eq!(wire.run("CLUSTER GETSLOTMIGRATIONS").matches("cancelled").count(), 2);
    assert_eq!(wire.run("CLUSTER CANCELSLOTMIGRATIONS"), "-ERR No migrations ongoing");
    assert_owns(&giver, &taker, count);

    prevent(&giver, "PAUSE", false);
    assert_eq!(
        wire.run(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE 1 5 NODE {to} SLOTSRANGE 7 9 NODE {to}")),
        "+OK"
    );
    until("both succeed", || states(&giver)[..2] == ["success"; 2]);
    assert_eq!(owners(&taker).values().filter(|port| **port == taker.port).count(), 8);
    assert_eq!(wire.run("CONFIG SET cluster-slot-migration-log-max-len 1"), "+OK");
    until("one move is remembered", || {
        wire.run("CLUSTER GETSLOTMIGRATIONS").matches("slot_ranges").count() == 1
    });
}

#[test]
fn a_taker_without_memory_says_so() {
    let (giver, taker) = pair(&[]);
    let () = giver.run(&["SET", "{x}1", "v"]).unwrap();
    let () = taker.run(&["CONFIG", "SET", "maxmemory", "1"]).unwrap();
    migrate(&giver, &taker);
    assert_eq!(outcome(&giver), "failed");
    assert!(latest(&taker, "message").contains("maxmemory"));
    assert_owns(&giver, &taker, 1);
}

#[test]
fn a_slot_is_flushed_on_replicas_too_and_a_replica_can_leave() {
    let (master, _other) = pair(&["--notify-keyspace-events", "Eg"]);
    let replica = replica_of(&master);
    let (mut wire, mut listener) = (Wire::connect(&master), Wire::connect(&master));
    assert_eq!([wire.run("SET {x}1 v"), wire.run("SET y v")], ["+OK", "+OK"]);
    listener.run("SUBSCRIBE __keyevent@0__:del");
    let flush = format!("CLUSTER FLUSHSLOT {} ASYNC", slot());
    assert!(Wire::connect(&replica).run(&flush).starts_with("-READONLY"));
    assert_eq!(wire.run(&flush), "+OK");
    assert!(listener.read().ends_with("\"{x}1\"]"));
    assert_eq!([wire.run("SET z v"), wire.run("WAIT 1 0")], ["+OK", ":1"]);
    assert_eq!((keys(&master), keys(&replica)), (2, 2));

    let () = replica.run(&["CLUSTER", "REPLICATE", "NO", "ONE"]).unwrap();
    assert_eq!((replica.info("role"), keys(&replica), keys(&master)), ("master".into(), 0, 2));
}

#[test]
fn eight_moves_run_at_a_time_and_each_gets_its_own_writes() {
    let (giver, taker) = pair(&DEBUG);
    let tags: Vec<String> = (0..10).map(|n| format!("{{{n}}}")).collect();
    let (mut wire, to) = (Wire::connect(&giver), id(&taker));
    prevent(&giver, "PAUSE", true);
    for tag in &tags {
        let slot = key_slot(tag.as_bytes());
        assert_eq!(wire.run(&format!("INCR {tag}")), ":1");
        assert_eq!(wire.run(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {to}")), "+OK");
    }
    until("eight are ready", || {
        states(&giver) == [&["connecting"; 2][..], &["waiting-to-pause"; 8]].concat()
    });
    assert_eq!(states(&taker), ["waiting-for-paused"; 8]);
    tags.iter().for_each(|tag| assert_eq!(wire.run(&format!("INCR {tag}")), ":2"));
    prevent(&giver, "PAUSE", false);
    until("all succeed", || states(&giver) == ["success"; 10]);
    tags.iter().for_each(|tag| assert_eq!(taker.run::<i64>(&["GET", tag]).unwrap(), 2));
    assert_eq!(keys(&giver), 0);
}

#[test]
fn arriving_keys_are_hidden_at_replicas_too_and_go_when_the_taker_is_replaced() {
    let (giver, taker) = pair(&DEBUG);
    let replica = replica_of(&taker);
    let () = giver.run(&["MSET", "{x}1", "v", "{x}2", "v"]).unwrap();
    let shown = |node: &Process| ["DBSIZE", "KEYS *", "SCAN 0"].map(|line| Wire::connect(node).run(line));
    let nothing = shown(&taker);
    prevent(&giver, "PAUSE", true);
    migrate(&giver, &taker);
    until("the replica has the keys", || keys(&replica) == 2 && states(&replica) == ["occurring-on-primary"]);
    assert_eq!([shown(&taker), shown(&replica)], [nothing.clone(), nothing]);

    swap(&replica, &taker);
    for node in [&taker, &replica] {
        assert_eq!((outcome(node), keys(node)), ("failed".into(), 0));
        assert_eq!(latest(node, "message"), "A failover occurred during slot import");
    }
    assert_eq!(outcome(&giver), "failed");
    prevent(&giver, "PAUSE", false);
    migrate(&giver, &replica);
    until("the old master shows the keys", || taker.run::<usize>(&["DBSIZE"]).unwrap() == 2);
    until("it has seen the move", || states(&taker) == ["success", "failed"]);
}

#[test]
fn a_giver_that_holds_writes_for_too_long_serves_again() {
    let (giver, taker) = pair(&DEBUG);
    let mut wire = Wire::connect(&giver);
    assert_eq!(wire.run("CONFIG SET cluster-manual-failover-timeout 50"), "+OK");
    prevent(&giver, "FAILOVER", true);
    migrate(&giver, &taker);
    assert_eq!(outcome(&giver), "failed");
    assert!(latest(&giver, "message").starts_with("Unpaused before migration completed"));
    assert_eq!(wire.run("SET {x}1 v"), "+OK");

    assert_eq!(wire.run("CONFIG SET cluster-manual-failover-timeout 5000"), "+OK");
    migrate(&giver, &taker);
    until("writes are held", || giver.info("paused_reason") == "slot_migration_in_progress");
    wire.send(&["SET", "{x}2", "v"]);
    prevent(&giver, "FAILOVER", false);
    assert!(wire.read().starts_with("-MOVED"));
}

#[test]
fn a_move_to_a_node_that_has_ended_says_so() {
    let (giver, mut taker) = pair(&[]);
    let (to, slot) = (id(&taker), slot());
    taker.kill();
    let () = giver.run(&["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &slot, &slot, "NODE", &to]).unwrap();
    assert_eq!(outcome(&giver), "failed");
    assert_eq!(latest(&giver, "message"), "Unable to connect to target node: Connection refused");
}

#[test]
fn a_move_key_by_key_is_known_to_replicas_and_goes_on_with_successors() {
    let (giver, taker) = pair(&DEBUG);
    let (giver_heir, taker_heir) = (replica_of(&giver), replica_of(&taker));
    let slot = slot();
    let mark = |node: &Process, how: &str, other: &Process| {
        assert_eq!(
            Wire::connect(node).run(&format!("CLUSTER SETSLOT {slot} {how} {} TIMEOUT 0", id(other))),
            "+OK"
        );
    };
    let send = |from: &Process, to: &Process, key: &str| {
        assert_eq!(Wire::connect(from).run(&format!("MIGRATE 127.0.0.1 {} {key} 0 20000", to.port)), "+OK");
    };
    let ask = |to: &Process| format!("-ASK {slot} 127.0.0.1:{}", to.port);
    let () = giver.run(&["MSET", "{x}1", "v", "{x}2", "v"]).unwrap();
    mark(&taker, "IMPORTING", &giver);
    mark(&giver, "MIGRATING", &taker);
    send(&giver, &taker, "{x}1");
    let mut reader = Wire::connect(&giver_heir);
    assert_eq!(reader.run("READONLY"), "+OK");
    until("the reader is sent on", || reader.run("EXISTS {x}1") == ask(&taker));
    until("the other key is read here", || reader.run("EXISTS {x}2") == ":1");
    assert!(reader.run("DEL {x}1").starts_with("-MOVED"));
    let mut asking = Wire::connect(&taker_heir);
    assert_eq!([asking.run("READONLY"), asking.run("ASKING")], ["+OK"; 2]);
    assert!(asking.run("DEL {x}1").starts_with("-MOVED"), "a replica takes no write");

    swap(&giver_heir, &giver);
    swap(&taker_heir, &taker);
    until("clients are sent to the successor", || reader.run("EXISTS {x}1") == ask(&taker_heir));
    send(&giver_heir, &taker_heir, "{x}2");
    until("the taker knows the giver's successor", || {
        Wire::connect(&taker_heir).run("CLUSTER NODES").contains(&format!("-<-{}]", id(&giver_heir)))
    });
    mark(&giver_heir, "NODE", &taker_heir);
    assert_owns(&taker_heir, &giver_heir, 2);
}

#[test]
fn setslot_with_a_timeout_fails_if_a_replica_does_not_hear_of_it() {
    let (giver, taker) = pair(&DEBUG);
    let replica = replica_of(&giver);
    let (mut wire, line) = (Wire::connect(&giver), format!("CLUSTER SETSLOT 1 MIGRATING {}", id(&taker)));
    until("the master knows its replica", || {
        wire.run("CLUSTER NODES").contains("slave") && wire.run("INFO replication").contains("state=online")
    });
    replica.signal(Signal::STOP);
    assert!(wire.run(&format!("{line} TIMEOUT 10")).starts_with("-NOREPLICAS"));
    replica.signal(Signal::CONT);
    assert_eq!(wire.run(&format!("{line} TIMEOUT 0")), "+OK");
    assert!(Wire::connect(&replica).run("CLUSTER NODES").contains("[1->-"));
}

#[test]
fn no_slot_is_given_to_a_replica() {
    let (giver, taker) = pair(&DEBUG);
    let replica = replica_of(&taker);
    let (heir, slot) = (id(&replica), slot());
    let mut wire = Wire::connect(&giver);
    until("the giver knows the replica", || {
        wire.run(&format!("CLUSTER REPLICAS {}", id(&taker))).contains(&heir)
    });
    for how in ["MIGRATING", "NODE"] {
        assert_eq!(
            wire.run(&format!("CLUSTER SETSLOT {slot} {how} {heir}")),
            "-ERR Target node is not a master"
        );
    }
    assert_eq!(wire.run("SET {x}1 v"), "+OK");
}

#[test]
fn a_taker_that_restarts_in_place_keeps_no_key_of_the_move() {
    let (giver, taker, count) = moving();
    let before = taker.info("run_id");
    let mut wire = Wire::connect(&taker);
    wire.send(&["DEBUG", "RESTART"]);
    assert!(wire.is_closed());
    assert_eq!(outcome(&giver), "failed");
    until("it is back", || taker.run::<String>(&["PING"]).is_ok());
    assert_ne!(taker.info("run_id"), before);
    assert_eq!(taker.info("process_id"), taker.pid().to_string());
    assert_owns(&giver, &taker, count);
}

#[test]
fn a_taker_with_a_password_gets_slots_of_a_giver_without_one() {
    let (giver, taker) = pair(&DEBUG);
    let (to, slot) = (id(&taker), slot());
    let () = taker.run(&["CONFIG", "SET", "requirepass", "secret"]).unwrap();
    for (password, state) in [("wrong", "failed"), ("secret", "success")] {
        let () = giver.run(&["CONFIG", "SET", "masterauth", password]).unwrap();
        prevent(&giver, "PAUSE", password == "wrong");
        let () = giver.run(&["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &slot, &slot, "NODE", &to]).unwrap();
        assert_eq!(outcome(&giver), state, "{}", latest(&giver, "message"));
    }
}

#[test]
fn no_key_is_copied_to_a_database_that_a_move_would_leave_behind() {
    let (giver, _taker) = pair(&[]);
    let mut wire = Wire::connect(&giver);
    assert_eq!(wire.run("SET {x}1 v"), "+OK");
    assert_eq!(
        wire.run("COPY {x}1 {x}2 DB 3"),
        "-ERR Copying to another database is not allowed in cluster mode"
    );
    assert_eq!(wire.run("COPY {x}1 {x}2 DB 0"), ":1");
}
