//! Tests for configuration sources and the CONFIG command.

use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use kv_testkit::wire::{Wire, expect};
use kv_testkit::{Process, until};
use redis::RedisResult;
use rustix::process::Signal;

/// Starts a node in `dir` with `input` on standard input.
fn fed(dir: &Path, args: &[&str], input: &[u8]) -> Child {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kv-node"));
    command.args(args).current_dir(dir).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut node = command.spawn().unwrap();
    node.stdin.take().unwrap().write_all(input).unwrap();
    node
}

#[test]
fn standard_input_counts_after_the_file_and_before_flags() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(
        dir.path().join("redis.conf"),
        "port 0\nunixsocket kv.sock\nloglevel debug\nlogfile of-the-file\n",
    )
    .unwrap();
    for args in
        [&["redis.conf", "-", "--syslog-ident", "x"] as &[_], &["redis.conf", "--syslog-ident", "x", "-"]]
    {
        let log = dir.path().join("gr\u{fc}n.log");
        let mut node =
            fed(dir.path(), args, "# Gr\u{fc}n\r\nlogfile gr\u{fc}n.log\r\nsyslog-ident y".as_bytes());
        until("it logs", || std::fs::read_to_string(&log).is_ok_and(|text| text.contains("Ready to accept")));
        node.kill().unwrap();
        node.wait().unwrap();
        std::fs::remove_file(log).unwrap();
        assert!(!dir.path().join("of-the-file").exists());
    }
    let node = fed(dir.path(), &["-"], b"port 0\nappendfsync sometimes\n");
    let output = node.wait_with_output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && error.contains("standard input:2 'appendfsync'"), "{error}");
}

#[test]
fn a_file_that_cannot_be_read_is_named() {
    let dir = tempfile::tempdir().unwrap();
    for (file, why) in [(".", "Is a directory"), ("no.conf", "No such file")] {
        let output = fed(dir.path(), &[file], b"").wait_with_output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && error.contains(why) && error.contains(file), "{error}");
    }
}

#[test]
fn a_replica_comes_from_the_address_that_it_is_told() {
    let master = Process::node(&[]);
    let port = master.port.to_string();
    let replica = |from| Process::node(&["--replicaof", "127.0.0.1", &port, "--bind-source-addr", from]);
    let first = replica("127.0.0.9");
    until("it is attached", || master.info("slave0").starts_with("ip=127.0.0.9,"));
    drop(first);
    until("it is gone", || master.info("connected_slaves") == "0");
    let _second = replica("203.0.113.1"); // not an address of this host
    until("another one is attached", || master.info("slave0").starts_with("ip=127.0.0.1,"));
}

#[test]
fn config_set_takes_all_pairs_or_none() {
    let node = Process::node(&["--hz", "20"]);
    let get = |names: &[&str]| {
        let found: Vec<String> = node.run(&[&["CONFIG", "GET"], names].concat()).unwrap();
        found.join(" ")
    };
    assert_eq!(get(&["TIMEOUT", "h?", "no-such"]), "hz 20 timeout 0");
    assert_eq!(
        (get(&["*load-delay"]), get(&["key-load-delay"])),
        (String::new(), "key-load-delay 0".to_owned())
    );
    for (pairs, named) in [
        (&["timeout", "7", "maxclients", "many"] as &[_], "maxclients"),
        (&["timeout", "7", "databases", "3"], "databases"),
        (&["timeout", "7", "no-such", "1"], "no-such"),
        (&["timeout", "7", "slave-priority", "1", "replica-priority", "2"], "replica-priority"),
    ] {
        let refused: RedisResult<()> = node.run(&[&["CONFIG", "SET"], pairs].concat());
        let error = refused.unwrap_err().to_string();
        assert!(error.contains(&format!("'{named}'")), "{error}");
        assert_eq!(get(&["timeout"]), "timeout 0");
    }
    let () = node.run(&["CONFIG", "SET", "timeout", "7", "save", "60 5 30 7"]).unwrap();
    assert_eq!(get(&["timeout", "save"]), "save 60 5 30 7 timeout 7");
}

/// Runs `program` with `redis.conf`, sends the requests over its Unix socket, and kills it.
fn query(program: &str, dir: &Path, requests: &[&[&str]]) -> Vec<String> {
    let mut server =
        Command::new(program).arg("redis.conf").current_dir(dir).stdout(Stdio::null()).spawn().unwrap();
    let query = |request: &[&str]| {
        let output = Command::new("redis-cli").args(["-s", "socket"]).args(request).current_dir(dir).output();
        String::from_utf8(output.unwrap().stdout).unwrap().trim_end().to_owned()
    };
    until("it answers", || query(&["PING"]) == "PONG");
    let replies = requests.iter().map(|request| query(request)).collect();
    server.kill().unwrap();
    server.wait().unwrap();
    let _ = std::fs::remove_file(dir.join("socket")); // already gone if the server was shutting down
    replies
}

#[test]
fn what_config_rewrite_writes_starts_the_node_and_redis() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("redis.conf");
    let text = b"# Gr\xfc\xdfe\r\nport 0\r\nunixsocket socket\r\nsave \"\"\r\nhash-max-ziplist-entries 9\r\n";
    std::fs::write(&file, text).unwrap();
    let node = env!("CARGO_BIN_EXE_kv-node");
    let set = "CONFIG SET hash-max-listpack-entries 7 maxmemory 64mb client-output-buffer-limit";
    let set: Vec<_> = set.split(' ').chain(["replica 1mb 1mb 9"]).collect();
    assert_eq!(query(node, dir.path(), &[&set, &["CONFIG", "REWRITE"]]), ["OK", "OK"]);
    let new = std::fs::read(&file).unwrap();
    let kept = b"# Gr\xfc\xdfe\r\nport 0\r\nunixsocket socket\r\nsave \"\"\r\nhash-max-ziplist-entries 7\n";
    assert!(new.starts_with(kept), "{}", String::from_utf8_lossy(&new));
    let get = ["CONFIG", "GET", "maxmemory"];
    let limits = ["CONFIG", "GET", "client-output-buffer-limit"];
    let of_node = query(node, dir.path(), &[&get, &limits]);
    assert_eq!(of_node[0], "maxmemory\n67108864");
    assert_eq!(query("redis-server", dir.path(), &[&get, &limits]), of_node);
}

#[test]
fn line_breaks_in_a_value_add_no_directive_to_the_file() {
    let (dir, node) = (tempfile::tempdir().unwrap(), env!("CARGO_BIN_EXE_kv-node"));
    std::fs::write(dir.path().join("redis.conf"), "port 0\nunixsocket socket\nsave \"\"\n").unwrap();
    let set = ["CONFIG", "SET", "masterauth", "x\"\nmaxmemory 1mb\n#"];
    assert_eq!(query(node, dir.path(), &[&set, &["CONFIG", "REWRITE"]]), ["OK", "OK"]);
    let read = query(node, dir.path(), &[&["CONFIG", "GET", "maxmemory"], &["CONFIG", "GET", "masterauth"]]);
    assert_eq!(read, ["maxmemory\n0".to_owned(), format!("masterauth\n{}", set[3])]);
}

#[test]
fn debug_restart_keeps_changed_directives_in_the_file() {
    let (dir, node) = (tempfile::tempdir().unwrap(), env!("CARGO_BIN_EXE_kv-node"));
    let text = "port 0\nunixsocket socket\nsave \"\"\nenable-debug-command yes\n";
    std::fs::write(dir.path().join("redis.conf"), text).unwrap();
    query(
        node,
        dir.path(),
        &[&["SET", "k", "v"], &["CONFIG", "SET", "appendonly", "yes"], &["DEBUG", "RESTART"]],
    );
    assert_eq!(query(node, dir.path(), &[&["GET", "k"]]), ["v"]);
}

#[test]
fn signals_end_the_node_as_directives_say() {
    let signals = ["--shutdown-on-sigterm", "save", "--shutdown-on-sigint", "nosave now"];
    let mut node = Process::node(&signals); // without save points
    let () = node.run(&["SET", "a", "1"]).unwrap();
    node.stop();
    node.restart_with(&["--save", "900 1"]);
    assert_eq!(node.run::<String>(&["GET", "a"]).unwrap(), "1");
    let () = node.run(&["SET", "a", "2"]).unwrap();
    node.signal(Signal::INT);
    node.wait_until_gone();
    node.restart();
    assert_eq!(node.run::<String>(&["GET", "a"]).unwrap(), "1", "it was not saved");
}

#[test]
fn a_running_node_moves_to_other_addresses_or_stays_where_it_was() {
    let node = Process::node(&["--bind", "127.0.0.1"]);
    let mut admin = Wire::connect(&node);
    let listens = |host: &str| std::net::TcpListener::bind((host, node.port)).is_err();
    let mut bind = |addresses| {
        admin.send(&["CONFIG", "SET", "bind", addresses]);
        admin.read()
    };
    assert_eq!(bind("127.0.0.1 127.0.0.2"), "+OK");
    assert!(listens("127.0.0.1") && listens("127.0.0.2"));
    assert!(bind("127.0.0.3 nonsense").contains("Failed to bind to specified addresses"));
    assert!(listens("127.0.0.2") && !listens("127.0.0.3"));
    assert_eq!(bind(""), "+OK");
    assert!(!listens("127.0.0.2"));
    assert_eq!(bind("127.0.0.1"), "+OK");
    expect(&node, "CONFIG GET bind -> *[\"bind\" \"127.0.0.1\"]");
}

#[test]
fn the_snapshot_gets_another_name_only_where_that_is_enabled_and_the_name_is_free() {
    let refusal = Wire::connect(&Process::node(&[])).run("CONFIG SET dbfilename other.rdb");
    assert!(refusal.ends_with("can't set protected config"), "{refusal}");
    let node = Process::node(&["--enable-protected-configs", "local"]);
    let dir = node.run::<Vec<String>>(&["CONFIG", "GET", "dir"]).unwrap().remove(1);
    let neighbour =
        Process::node(&["--dir", &dir, "--dbfilename", "taken.rdb", "--enable-protected-configs", "yes"]);
    let rename = |node: &Process, name| node.run::<()>(&["CONFIG", "SET", "dbfilename", name]).is_ok();
    assert!(!rename(&node, "taken.rdb") && rename(&node, "other.rdb") && !rename(&neighbour, "other.rdb"));
    expect(&node, "SAVE -> +OK");
    assert!(Path::new(&dir).join("other.rdb").exists());
    assert!(rename(&node, "dump.rdb") && rename(&neighbour, "other.rdb"));
}

#[test]
fn the_score_for_the_kernel_follows_directives_and_role() {
    let node = Process::node(&[]);
    let file = format!("/proc/{}/oom_score_adj", node.pid());
    let score = || std::fs::read_to_string(&file).unwrap().trim().parse::<i32>().unwrap();
    let set = |args: &[&str]| node.run::<()>(&[&["CONFIG", "SET"], args].concat()).is_ok();
    let base = score();
    let above = |more: i32| (base + more).min(1000);
    assert!(!set(&["oom-score-adj-values", "1 2 2001"]));
    let master = Process::node(&[]);
    assert!(!set(&["oom-score-adj", "yes", "oom-score-adj-values", "1 2 3", "port", &master.port_text()]));
    assert_eq!(score(), base, "the port was taken, so nothing has changed");
    assert!(set(&["oom-score-adj", "yes", "oom-score-adj-values", "1 2 3"]));
    assert_eq!(score(), above(1));
    let () = node.run(&["REPLICAOF", "127.0.0.1", &master.port_text()]).unwrap();
    until("it has the score of a replica", || score() == above(2));
    assert!(set(&["oom-score-adj", "no"]));
    assert_eq!(score(), base);
}

#[test]
fn a_safe_shutdown_spares_a_master_with_slots() {
    let mut node = Process::node(&["--cluster-enabled", "yes"]);
    expect(
        &node,
        "CLUSTER ADDSLOTS 1 -> +OK
         SHUTDOWN SAFE -> -ERR Errors trying to SHUTDOWN. Check logs.
         CLUSTER DELSLOTS 1 -> +OK",
    );
    assert!(node.run::<()>(&["SHUTDOWN", "SAFE"]).is_err());
    node.wait_until_gone();
}

#[test]
fn files_go_to_another_directory_only_where_that_is_enabled_and_nothing_is_being_written() {
    let neighbour = Process::node(&[]);
    let taken = format!("CONFIG SET dir {}", neighbour.dir.path().display());
    assert!(Wire::connect(&Process::node(&[])).run(&taken).ends_with("can't set protected config"));
    let node = Process::node(&["--enable-protected-configs", "yes", "--appendonly", "yes"]);
    let other = node.dir.path().join("other");
    std::fs::create_dir(&other).unwrap();
    let mut client = Wire::connect(&node);
    assert!(client.run("CONFIG SET dir other").contains("the append-only file is in use"));
    assert_eq!(client.run("CONFIG SET appendonly no"), "+OK");
    for refused in [&taken, "CONFIG SET dir missing", "CONFIG SET dir secret"] {
        assert!(client.run(refused).starts_with("-ERR CONFIG SET failed"), "{refused}");
    }
    expect(&node, "CONFIG SET dir other appendonly yes -> +OK\nSAVE -> +OK");
    assert!(client.run("CONFIG GET dir").ends_with("/other\"]"));
    assert!(other.join("dump.rdb").exists() && !node.dir.path().join("dump.rdb").exists());
    until("the append-only file is there", || other.join("appendonlydir/appendonly.aof.manifest").exists());
}
