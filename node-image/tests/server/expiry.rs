//! Tests that expired keys are removed in the background without blocking clients.

use std::io::{Read, Write};
use std::net::TcpStream;

use kv_testkit::wire::{Wire, expect};
use kv_testkit::{Process, Run, until};
use redis::Connection;

/// Sets keys, with a TTL in milliseconds if `ttl` is above 0.
fn fill(node: &Process, prefix: &str, count: usize, ttl: usize) {
    let mut stream = TcpStream::connect(("127.0.0.1", node.port)).unwrap();
    for from in (0..count).step_by(1000) {
        let mut requests = String::new();
        for key in from..from + 1000 {
            let ttl = if ttl > 0 { format!(" PX {ttl}") } else { String::new() };
            requests += &format!("SET {prefix}{key} v{ttl}\r\n");
        }
        stream.write_all(requests.as_bytes()).unwrap();
        let mut replies = [0; 5 * 1000];
        stream.read_exact(&mut replies).unwrap();
        assert_eq!(replies, *b"+OK\r\n".repeat(1000));
    }
}

/// The total and expiring key counts for database 0, from INFO.
fn keys(connection: &mut Connection) -> (usize, usize) {
    let info: String = connection.run(&["INFO", "keyspace"]).unwrap();
    let field = |name: &str| {
        let at = info.find(name).map(|at| at + name.len());
        at.map_or(0, |at| info[at..].split([',', '\r']).next().unwrap().parse().unwrap())
    };
    (field("keys="), field("expires="))
}

#[test]
fn most_expired_keys_are_gone_soon_without_being_asked_for() {
    // The second case uses a single slot, and thus a single hash table.
    for (prefix, count) in [("", 100_000), ("{tag}", 50_000)] {
        let node = Process::node(&[]);
        let mut connection = node.connect();
        fill(&node, &format!("{prefix}lasting:"), count, 0);
        fill(&node, &format!("{prefix}brief:"), count, 1);
        until("less than a tenth of the expired are left", || {
            let (all, expiring) = keys(&mut connection);
            assert_eq!(all - expiring, count);
            expiring < count / 10
        });
        assert_eq!(connection.run::<String>(&["GET", &format!("{prefix}lasting:7")]).unwrap(), "v");
    }
}

#[test]
fn others_are_served_while_many_expire() {
    const COUNT: usize = 100_000;
    let node = Process::node(&["--enable-debug-command", "yes"]);
    let mut connection = node.connect();
    // All keys have expired by the time active expiry starts.
    expect(&node, "DEBUG SET-ACTIVE-EXPIRE 0 -> +OK");
    fill(&node, "k", COUNT, 1);
    expect(&node, "DEBUG SET-ACTIVE-EXPIRE 1 -> +OK");
    let mut seen = std::collections::BTreeSet::new();
    until("nearly all are gone", || {
        // Send many requests back to back, because the polling interval is longer than an expiry time slice.
        seen.extend((0..100).map(|_| keys(&mut connection).1));
        seen.first().is_some_and(|least| *least < COUNT / 10)
    });
    // Each distinct count means that this client was served between two time slices.
    assert!(seen.len() > 20, "served {} times only: {seen:?}", seen.len());
}

#[test]
fn commands_that_meet_expired_keys_remove_them() {
    let script = r#"DEBUG SET-ACTIVE-EXPIRE 0 -> +OK
        MSETEX 2 a 1 b 1 PXAT 1 -> :1
        SCAN 0 MATCH a -> *["0" *[]]
        DBSIZE -> :1
        RANDOMKEY -> $-1
        DBSIZE -> :0
        SET a 1 -> +OK
        SET a 2 PXAT 1 GET -> "1"
        DBSIZE -> :0"#;
    expect(&Process::node(&["--enable-debug-command", "yes"]), script);
}

#[test]
fn during_an_import_only_its_source_sees_expired_keys_and_only_writes_remove_them() {
    let script = r#"CLIENT IMPORT-SOURCE ON -> -ERR Server is not in import mode
        CONFIG SET import-mode yes -> +OK
        SET a 1 PXAT 1 -> +OK
        SET b 1 PXAT 1 -> +OK
        GET a -> $-1
        SCAN 0 -> *["0" *[]]
        INCR b -> :1
        CONFIG SET maxmemory-policy allkeys-random maxmemory 1 -> +OK
        DBSIZE -> :2
        CONFIG SET maxmemory 0 -> +OK
        CLIENT IMPORT-SOURCE ON -> +OK
        INCR a -> :2
        RESET -> +RESET
        GET a -> $-1
        DBSIZE -> :2
        CONFIG SET import-mode no -> +OK"#;
    let node = Process::node(&[]);
    expect(&node, script);
    until("the expired key is removed", || node.info("expired_keys") == "2");
}

#[test]
fn a_writable_replica_removes_its_own_expired_keys_and_not_those_of_its_master() {
    let master = Process::node(&["--enable-debug-command", "yes"]);
    let replica = master.start_replica(&["--replica-read-only", "no"]);
    expect(&master, "DEBUG SET-ACTIVE-EXPIRE 0 -> +OK\nMSETEX 1 theirs 1 PXAT 1 -> :1");
    let mut client = Wire::connect(&replica);
    until("the replica has the key", || client.run("DBSIZE") == ":1");
    // The replica does not take over expiring a master's key when a write only reads the key or leaves its
    // TTL unchanged.
    expect(&master, "SET source 1 EX 100000 -> +OK");
    until("the replica has that key, too", || client.run("DBSIZE") == ":2");
    expect(&replica, "BITOP OR none theirs -> :0\nSET source 2 NX -> $-1\nINCR source -> :2");
    expect(&replica, "SET own 1 PX 1 -> +OK\nSET lasting 1 EX 100000 -> +OK");
    until("its own key is removed", || replica.info("expired_keys") == "1");
    assert_eq!((client.run("DBSIZE"), replica.info("slave_expires_tracked_keys")), (":3".into(), "1".into()));
}

#[test]
fn a_client_that_waits_gets_nothing_from_a_key_that_expired_within_its_transaction() {
    let node = Process::node(&["--enable-debug-command", "yes"]);
    let (mut writer, mut reader) = (Wire::connect(&node), Wire::connect(&node));
    reader.send(&["BLPOP", "k", "0"]);
    until("the client waits", || node.info("blocked_clients") == "1");
    for command in ["MULTI", "RPUSH k late", "PEXPIRE k 1", "DEBUG SLEEP 0.01", "EXEC", "RPUSH k fresh"] {
        writer.run(command);
    }
    assert_eq!(reader.read(), r#"*["k" "fresh"]"#);
}

#[test]
fn a_master_removes_at_its_start_what_has_expired_and_a_replica_waits_for_that() {
    let mut master = Process::node(&["--enable-debug-command", "yes"]);
    let mut replica = master.start_replica(&[]);
    expect(
        &master,
        "DEBUG SET-ACTIVE-EXPIRE 0 -> +OK\nSET lasting 1 -> +OK\nHSETEX hash PX 1 FIELDS 1 f v -> :1",
    );
    fill(&master, "brief", 1000, 1);
    until("the last one has expired", || master.run::<i64>(&["PTTL", "brief999"]).unwrap() == -2);
    until("the replica has all", || replica.info("master_repl_offset") == master.info("master_repl_offset"));
    [&master, &replica].into_iter().for_each(|node| expect(node, "SAVE -> +OK"));
    master.kill();
    replica.kill();
    replica.restart();
    expect(&replica, "DBSIZE -> :1001");
    master.restart();
    let loaded = ["rdb_last_load_keys_loaded", "rdb_last_load_keys_expired"].map(|name| master.info(name));
    assert_eq!(loaded, ["1", "1000"]);
    until("the removals have reached the replica", || replica.run::<u64>(&["DBSIZE"]).unwrap() == 1);
    assert_eq!(master.info("sync_full"), "0");
}
