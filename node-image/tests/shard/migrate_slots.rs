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

fn keys(node: &Process) -> usize {
    node.run(&["DBSIZE"]).unwrap()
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
    let (giver, taker) = pair(&DURABLE);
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
fn moves_wait_for_their_turn_and_can_be_cancelled() {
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
    wire.send(&["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE\0", "1", "5", "NODE", &to]);
    assert_eq!((wire.read(), latest(&giver, "state")), ("+OK".into(), "connecting".into()));
    assert_eq!(wire.run("CLUSTER CANCELSLOTMIGRATIONS"), "+OK");
    assert_eq!(wire.run("CLUSTER GETSLOTMIGRATIONS").matches("cancelled").count(), 2);
    assert_eq!(wire.run("CLUSTER CANCELSLOTMIGRATIONS"), "-ERR No migrations ongoing");
    assert_owns(&giver, &taker, count);

    assert_eq!(
        wire.run(&format!("CLUSTER MIGRATESLOTS SLOTSRANGE 1 5 NODE {to} SLOTSRANGE 7 9 NODE {to}")),
        "+OK"
    );
    assert_eq!(outcome(&giver), "success");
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
