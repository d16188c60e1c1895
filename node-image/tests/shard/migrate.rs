//! Tests DUMP, RESTORE and MIGRATE against real Redis and Valkey servers, against a hung target, and with
//! replication.

use std::net::TcpListener;

use kv_testkit::content::{Content, assert_same, content, fill, rounded};
use kv_testkit::wire::{Wire, compare};
use kv_testkit::{Process, Run, until};

#[test]
fn replies_are_those_of_redis() {
    compare(
        "a set k v
         a dump none
         a restore k 0 xx
         a restore k 0 xx REPLACE
         a restore k -1 xx REPLACE
         a restore k x xx REPLACE
         a restore k 0 xx REPLACE FREQ 256
         a restore k 0 xx REPLACE IDLETIME -1
         a restore k 0 xx REPLACE FREQ 3 IDLETIME 3
         a restore k 0 xx REPLACE FREQ
         a restore k
         a migrate 127.0.0.1 1 none 0 100
         a migrate 127.0.0.1 1  0 100
         a migrate 127.0.0.1 1  0 100 KEYS none1 none2
         a migrate 127.0.0.1 1 k 0 100
         a migrate 127.0.0.1 1 k 0 100 KEYS a
         a migrate 127.0.0.1 1 k 0 x
         a migrate 127.0.0.1 1 k x 100
         a migrate 127.0.0.1 1 k 0 100 AUTH
         a migrate 127.0.0.1 1 k 0 100 AUTH2 a
         a migrate 127.0.0.1 1 k 0 100 NONSENSE
         a get k
         a command getkeys migrate h 1 k 0 100
         a command getkeys migrate h 1  0 100 KEYS a b",
        &[],
    );
}

/// The contents of a server's database 0.
fn first(server: &Process) -> Content {
    content(server).into_iter().filter(|((db, _), _)| *db == 0).collect()
}

/// Migrates keys from one server to another and returns the reply.
fn migrate(from: &Process, to: &Process, options: &[&str], keys: &[String]) -> redis::RedisResult<String> {
    let port = to.port_text();
    let mut words = vec!["MIGRATE", "127.0.0.1", &port, "", "0", "20000"];
    words.extend(options);
    words.push("KEYS");
    words.extend(keys.iter().map(String::as_str));
    from.run(&words)
}

fn keys(server: &Process) -> Vec<String> {
    server.run(&["KEYS", "*"]).unwrap()
}

#[test]
fn keys_of_every_type_go_to_other_servers_and_back() {
    for peer in kv_testkit::peers::all() {
        let (node, other) = (Process::node(&[]), peer.start(&["--requirepass", "secret"]));
        fill(&mut node.connect(), "k");
        let all = first(&node);
        let refused = migrate(&node, &other, &[], &keys(&node)).unwrap_err();
        assert!(refused.to_string().contains("NOAUTH"), "{refused}");
        assert_same(&first(&node), &all, "what was refused stays");
        let login = ["AUTH2", "default", "secret"];
        assert_eq!(migrate(&node, &other, &["COPY", "AUTH", "secret"], &keys(&node)).unwrap(), "OK");
        assert_same(&first(&node), &all, "what was copied stays");
        let busy = migrate(&node, &other, &login, &keys(&node)).unwrap_err();
        assert!(busy.to_string().contains("BUSYKEY"), "{busy}");
        let replacing = [&["REPLACE"], &login[..]].concat();
        assert_eq!(migrate(&node, &other, &replacing, &keys(&node)).unwrap(), "OK");
        assert_eq!(keys(&node), Vec::<String>::new());

        let mut theirs = other.connect();
        let () = theirs.run(&["AUTH", "secret"]).unwrap();
        let there: Vec<String> = theirs.run(&["KEYS", "*"]).unwrap();
        assert_eq!(there.len(), all.len());
        let port = node.port_text();
        let mut words = vec!["MIGRATE", "127.0.0.1", &port, "", "0", "20000", "KEYS"];
        words.extend(there.iter().map(String::as_str));
        let done: String = theirs.run(&words).unwrap();
        assert_eq!(done, "OK");
        assert_same(&rounded(first(&node)), &rounded(all), &format!("from {}", peer.name));
    }
}

#[test]
fn only_who_would_change_a_key_waits_for_a_target_that_hangs() {
    let node = Process::node(&[]);
    let hangs = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let port = hangs.local_addr().unwrap().port().to_string();
    let (mut mover, mut writer) = (Wire::connect(&node), Wire::connect(&node));
    let mut other = node.connect();
    let () = other.run(&["MSET", "k", "1", "free", "1"]).unwrap();
    mover.send(&["MIGRATE", "127.0.0.1", &port, "k", "0", "1500"]);
    let (_connection, _) = hangs.accept().unwrap();
    writer.send(&["INCR", "k"]);
    until("both wait", || node.info("blocked_clients") == "2");
    assert_eq!(other.run::<i64>(&["INCR", "free"]).unwrap(), 2);
    assert_eq!(other.run::<i64>(&["GET", "k"]).unwrap(), 1, "it is read, and was not changed");
    assert_eq!(mover.read(), "-IOERR error or timeout reading to target instance");
    assert_eq!(writer.read(), ":2");
    assert_eq!(mover.run("GET k"), "\"2\"");
}

#[test]
fn who_waits_for_an_element_does_not_put_it_into_a_key_that_is_on_its_way() {
    let node = Process::node(&[]);
    let hangs = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    let port = hangs.local_addr().unwrap().port().to_string();
    let (mut mover, mut waiter) = (Wire::connect(&node), Wire::connect(&node));
    let mut other = node.connect();
    let () = other.run(&["RPUSH", "to", "a"]).unwrap();
    waiter.send(&["BLMOVE", "from", "to", "LEFT", "RIGHT", "0"]);
    until("it waits", || node.info("blocked_clients") == "1");
    mover.send(&["MIGRATE", "127.0.0.1", &port, "to", "0", "1500"]);
    let (_connection, _) = hangs.accept().unwrap();
    let () = other.run(&["RPUSH", "from", "b"]).unwrap();
    assert_eq!(other.run::<i64>(&["LLEN", "to"]).unwrap(), 1);
    assert_eq!(mover.read(), "-IOERR error or timeout reading to target instance");
    assert_eq!(waiter.read(), "\"b\"");
    assert_eq!(other.run::<i64>(&["LLEN", "to"]).unwrap(), 2);
}

#[test]
fn a_time_that_is_out_of_range_is_refused() {
    let node = Process::node(&[]);
    let () = node.run(&["SET", "k", "v"]).unwrap();
    let payload: Vec<u8> = node.run(&["DUMP", "k"]).unwrap();
    let mut restore = redis::cmd("RESTORE");
    restore.arg("new").arg(i64::MAX).arg(payload);
    let error = restore.query::<()>(&mut node.connect()).unwrap_err().to_string();
    assert!(error.contains("invalid expire time in 'restore' command"), "{error}");
}

#[test]
fn replicas_and_files_follow() {
    let mut node = Process::node(&["--appendonly", "yes"]);
    let (source, target) = (Process::node(&[]), Process::node(&[]));
    let port = node.port_text();
    let replicas = [Process::redis(&["--replicaof", "127.0.0.1", &port]), Process::node(&[])];
    let () = replicas[1].run(&["REPLICAOF", "127.0.0.1", &port]).unwrap();
    until("both follow", || node.info("connected_slaves") == "2");
    fill(&mut source.connect(), "k");
    let () = source.run(&["SET", "short", "v", "PX", "100000"]).unwrap();
    assert_eq!(migrate(&source, &node, &[], &keys(&source)).unwrap(), "OK");
    let some: Vec<String> = keys(&node).into_iter().filter(|key| key.contains("many")).collect();
    assert_eq!(migrate(&node, &target, &[], &some).unwrap(), "OK");
    let expected = first(&node);
    assert!(expected.len() > 15);
    assert_eq!(node.run::<i64>(&["WAIT", "2", "0"]).unwrap(), 2);
    for replica in &replicas {
        until("the replica has the same", || first(replica) == expected);
    }
    node.stop();
    node.restart();
    assert_same(&first(&node), &expected, "from the append-only file");
}
