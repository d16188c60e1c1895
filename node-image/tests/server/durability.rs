//! Tests for what survives on disk after a kill.

use kv_testkit::wire::{Wire, expect};
use kv_testkit::{CLOCK, Process, until};

#[test]
fn a_base_that_soon_follows_another_is_compressed_only_on_request() {
    let mut node = Process::node(&["--appendonly", "yes", "--auto-aof-rewrite-min-size", "400kb"]);
    let base_after = |request: &[&str], rewrites: &str| {
        let () = node.run(request).unwrap();
        until("the rewrite is done", || node.info("aof_rewrites") == rewrites);
        node.info("aof_base_size").parse::<usize>().unwrap()
    };
    let value = "x".repeat(500_000);
    assert!(base_after(&["SET", "k", &value], "1") < 50_000);
    assert!(base_after(&["SET", "k", &value], "2") > 500_000);
    assert!(base_after(&["BGREWRITEAOF"], "3") < 50_000);
    node.kill();
    node.restart();
    assert!(node.run::<String>(&["GET", "k"]).unwrap() == value);
}

#[test]
fn a_damaged_file_is_refused_by_its_name_and_place() {
    let mut node = Process::node(&["--appendonly", "yes", "--appendfsync", "always"]);
    for value in ["first", "second", "third"] {
        let () = node.run(&["SET", "key", value]).unwrap();
    }
    node.kill();
    let path = node.dir.path().join("appendonlydir/appendonly.aof.1.incr.aof");
    let good = std::fs::read(&path).unwrap();
    let at = good.windows(6).position(|window| window == b"second").unwrap();
    let mut bytes = good.clone();
    bytes[at] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    node.spawn_again();
    node.wait_until_gone();
    let log = node.log();
    let chunk = good.windows(8).position(|window| window == b"#kv-crc ").unwrap() + 18;
    let place = format!("{}, at byte {chunk}: ", path.display());
    assert!(log.contains(&place) && log.contains("do not match their checksum"), "{log}");
    assert_eq!(std::fs::read(&path).unwrap(), bytes, "it is left as it is");
    // Truncate the file as the message suggests, accepting the data loss.
    std::fs::write(&path, &good[..chunk]).unwrap();
    node.restart();
    assert_eq!(node.run::<String>(&["GET", "key"]).unwrap(), "first");
}

#[test]
fn nothing_is_acknowledged_after_the_last_save() {
    let mut node = Process::node(&["--save", "100000 100000"]);
    let mut wire = Wire::connect(&node);
    wire.send(&["SET", "before", "1"]);
    wire.send(&["SHUTDOWN"]);
    wire.send(&["SET", "after", "1"]);
    assert_eq!(wire.read(), "+OK");
    assert!(wire.is_closed());
    node.wait_until_gone();
    node.restart();
    assert_eq!(node.run::<Vec<String>>(&["KEYS", "*"]).unwrap(), ["before"]);
}

#[test]
fn commands_that_would_lose_data_keep_a_node_from_starting() {
    let mut node = Process::node(&["--appendonly", "yes", "--databases", "4"]);
    let () = node.run(&["SET", "a", "1"]).unwrap();
    node.stop();
    let file = node.dir.path().join("appendonlydir/appendonly.aof.1.incr.aof");
    let good = std::fs::read(&file).unwrap();
    for (bad, error) in [
        (
            "*2\r\n$6\r\nSELECT\r\n$1\r\n4\r\n*3\r\n$3\r\nSET\r\n$1\r\nb\r\n$1\r\n2\r\n",
            "database 4 does not exist here",
        ),
        ("*2\r\n$3\r\nSET\r\n$1\r\nb\r\n", "wrong number of arguments for 'set' command"),
    ] {
        std::fs::write(&file, [&good, bad.as_bytes()].concat()).unwrap();
        let log = node.restart_in_vain();
        assert!(log.contains(&format!("at byte {}", good.len())) && log.contains(error), "{log}");
    }
    std::fs::write(&file, good).unwrap();
    node.restart();
    assert_eq!(node.run::<String>(&["GET", "a"]).unwrap(), "1");
}

#[test]
fn what_was_accepted_is_loaded_whatever_the_limit_is_now() {
    let mut node = Process::node(&["--appendonly", "yes"]);
    let () = node.run(&["SET", "k", &"x".repeat(2 << 20)]).unwrap();
    node.kill();
    node.restart_with(&["--proto-max-bulk-len", "1mb"]);
    assert_eq!(node.run::<usize>(&["STRLEN", "k"]).unwrap(), 2 << 20);
    let error = node.run::<usize>(&["SETRANGE", "k", "2097152", "x"]).unwrap_err().to_string();
    assert!(error.contains("proto-max-bulk-len"), "{error}");
}

#[test]
fn an_append_only_file_that_cannot_be_begun_is_refused() {
    let node = Process::node(&["--appendonly", "no"]);
    std::fs::write(node.dir.path().join("appendonlydir"), "").unwrap();
    let error = node.run::<()>(&["CONFIG", "SET", "appendonly", "yes"]).unwrap_err().to_string();
    assert!(error.contains("Unable to turn on AOF"), "{error}");
    assert_eq!(node.run::<Vec<String>>(&["CONFIG", "GET", "appendonly"]).unwrap(), ["appendonly", "no"]);
}

#[test]
fn flushall_is_in_the_snapshot_before_its_reply() {
    let mut node = Process::node(&["--save", "3600", "1"]);
    expect(&node, "SET a 1 -> +OK\nSAVE -> +OK\nFLUSHALL -> +OK");
    node.kill();
    node.restart();
    expect(&node, "DBSIZE -> :0");
}

#[test]
fn files_that_a_transaction_asks_for_begin_and_end_after_it() {
    let mut node = Process::node(&["--appendfsync", "always"]);
    let mut client = Wire::connect(&node);
    let mut around = |command: &str| {
        ["MULTI", "INCR n", command, "INCR n"].into_iter().for_each(|line| drop(client.run(line)));
        client.run("EXEC")
    };
    assert_eq!(around("CONFIG SET appendonly yes"), "*[:1 +OK :2]");
    until("the first base is written", || node.info("aof_rewrites") == "1");
    assert_eq!(around("BGREWRITEAOF"), "*[:3 +Background append only file rewriting scheduled :4]");
    until("the second base is written", || node.info("aof_rewrites") == "2");
    assert_eq!(around("BGSAVE"), "*[:5 +Background saving scheduled :6]");
    until("the snapshot is written", || node.info("rdb_saves") == "1");
    assert_eq!(around("CONFIG SET appendonly no"), "*[:7 +OK :8]");
    assert_eq!(node.info("aof_enabled"), "0");
    node.kill();
    node.restart_with(&["--appendonly", "yes", "--aof-load-truncated", "no"]);
    expect(&node, "GET n -> \"8\"");
}

#[test]
fn a_node_does_not_end_before_its_first_append_only_file_is_complete() {
    let mut node = Process::node(&[]);
    // A directory at the base file's path makes the last step of the rewrite fail.
    let base = node.dir.path().join("appendonlydir/appendonly.aof.1.base.rdb");
    std::fs::create_dir_all(&base).unwrap();
    expect(&node, "SET a 1 -> +OK\nCONFIG SET appendonly yes -> +OK");
    expect(&node, "SHUTDOWN NOSAVE -> -ERR Errors trying to SHUTDOWN. Check logs.");
    expect(&node, "CONFIG SET appendonly no -> +OK");
    std::fs::remove_dir(&base).unwrap();
    let mut client = Wire::connect(&node);
    client.send_bytes(b"CONFIG SET appendonly yes\r\nSET b 2\r\nSHUTDOWN NOSAVE\r\n");
    node.wait_until_gone();
    node.restart_with(&["--appendonly", "yes"]);
    expect(&node, "MGET a b -> *[\"1\" \"2\"]");
}

#[test]
fn the_tool_of_redis_cuts_the_append_only_file_at_a_time() {
    let mut node = Process::node(&["--appendonly", "yes", "--aof-timestamp-enabled", "yes", CLOCK]);
    let now = |node: &Process| node.run::<(u64, u64)>(&["TIME"]).unwrap().0;
    expect(&node, "SET early 1 -> +OK");
    let between = now(&node) + 1800;
    node.set_clock("+3600");
    until("it is later", || now(&node) > between);
    expect(&node, "MULTI -> +OK\nDEL early -> +QUEUED\nSET late 1 -> +QUEUED\nEXEC -> *[:1 +OK]");
    node.stop();
    let mut tool = std::process::Command::new("redis-check-aof");
    tool.args(["--truncate-to-timestamp", &between.to_string()]);
    let cut = tool.arg(node.dir.path().join("appendonlydir/appendonly.aof.manifest")).output().unwrap();
    assert!(cut.status.success(), "{cut:?}");
    node.restart_with(&["--aof-load-truncated", "no"]);
    expect(&node, "KEYS * -> *[\"early\"]");
}
