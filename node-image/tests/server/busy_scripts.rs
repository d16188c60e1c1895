//! Tests for scripts that exceed `busy-reply-threshold`: the replies to other clients, and the isolation of
//! partial writes.

use kv_testkit::wire::Wire;
use kv_testkit::{Process, until};
use rustix::process::Signal;

const ENDLESS: &str = "while true do pcall(function() while true do end end) end";

fn node(more: &[&str]) -> Process {
    Process::node(&[&["--busy-reply-threshold", "1"], more].concat())
}

/// Connects a new client and waits until it gets a BUSY reply.
fn when_busy(node: &Process) -> Wire {
    let mut other = Wire::connect(node);
    until("the node is busy", || other.run("PING").starts_with("-BUSY"));
    other
}

#[test]
fn others_are_refused_until_the_script_is_killed() {
    for threads in ["1", "2"] {
        let node = node(&["--io-threads", threads]);
        let mut caller = Wire::connect(&node);
        caller.send(&["EVAL", ENDLESS, "0"]);
        caller.send(&["ECHO", "with it"]);
        let mut other = when_busy(&node);
        caller.send(&["ECHO", "meanwhile"]);
        assert_eq!([other.run("SELECT 1"), other.run("MULTI")], ["+OK", "+OK"]);
        assert!(other.run("SET k v").starts_with("-BUSY"));
        assert!(other.run("EXEC").starts_with("-EXECABORT Transaction discarded because of: BUSY"));
        for refused in ["FUNCTION KILL", "FUNCTION STATS", "SHUTDOWN", "SCRIPT FLUSH"] {
            assert!(other.run(refused).contains("You can only call SCRIPT KILL"), "{refused}");
        }
        assert!(other.run("NONESUCH").starts_with("-ERR unknown command"));
        assert_eq!(other.run("SCRIPT KILL"), "+OK");
        assert!(caller.read().starts_with("-ERR Script killed by user with SCRIPT KILL."));
        assert_eq!([caller.read(), caller.read()], ["\"with it\"", "\"meanwhile\""]);
        assert_eq!(other.run("GET k"), "$-1");
        assert!(other.run("SCRIPT KILL").starts_with("-NOTBUSY"));
    }
}

#[test]
fn requests_that_were_read_with_the_script_are_answered_meanwhile() {
    let node = node(&[]);
    let mut clients = [(); 3].map(|()| Wire::connect(&node));
    clients.iter_mut().for_each(|client| assert_eq!(client.run("PING"), "+PONG"));
    let [before, caller, after] = &mut clients;
    node.signal(Signal::STOP);
    before.send(&["ECHO", "before"]);
    caller.send(&["EVAL", ENDLESS, "0"]);
    after.send(&["ECHO", "after"]);
    node.signal(Signal::CONT);
    for (client, echo) in [(before, "\"before\""), (&mut *after, "\"after\"")] {
        let reply = client.read();
        assert!(reply == echo || reply.starts_with("-BUSY"), "{reply}");
    }
    until("it is killed", || after.run("SCRIPT KILL") == "+OK");
    assert!(caller.read().contains("killed by user"));
}

#[test]
fn a_function_is_shown_and_killed_by_its_own_commands() {
    let node = node(&[]);
    let library = format!("#!lua name=l\nredis.register_function('spin', function() {ENDLESS} end)");
    node.run::<()>(&["FUNCTION", "LOAD", &library]).unwrap();
    let mut caller = Wire::connect(&node);
    caller.send(&["FCALL", "spin", "0", "x"]);
    let mut other = when_busy(&node);
    let stats = other.run("FUNCTION STATS");
    assert!(
        stats.contains(r#""name" "spin" "command" *["FCALL" "spin" "0" "x"] "duration_ms" :"#),
        "{stats}"
    );
    assert!(stats.contains(r#""functions_count" :1"#), "{stats}");
    assert!(other.run("SCRIPT KILL").contains("You can only call FUNCTION KILL"));
    assert_eq!(other.run("FUNCTION KILL"), "+OK");
    assert!(caller.read().starts_with("-ERR Script killed by user with FUNCTION KILL."));
}

#[test]
fn nobody_sees_the_writes_of_a_script_before_its_end() {
    let node = node(&["--enable-debug-command", "yes"]);
    node.run::<()>(&["DEBUG", "SET-DISABLE-DENY-SCRIPTS", "1"]).unwrap();
    let [mut caller, mut waiter, mut listener, mut replica] = [(); 4].map(|()| Wire::connect(&node));
    node.run::<()>(&["CONFIG", "SET", "repl-ping-replica-period", "3600"]).unwrap();
    replica.send(&["SYNC"]);
    replica.read_snapshot();
    listener.run("SUBSCRIBE news");
    waiter.send(&["BLPOP", "list", "0"]);
    until("it waits", || node.info("blocked_clients") == "1");
    let script = "redis.call('LPUSH', 'list', 'early') redis.call('PUBLISH', 'news', 'half') \
        while not redis.call('CLIENT', 'LIST'):find('name=enough') do end return redis.call('LPUSH', 'list', 'late')";
    caller.send(&["EVAL", script, "0"]);
    let mut other = when_busy(&node);
    assert!(other.run("SCRIPT KILL").starts_with("-UNKILLABLE"));
    assert!([&mut caller, &mut waiter, &mut listener, &mut replica].into_iter().all(Wire::is_silent));
    assert_eq!(other.run("CLIENT SETNAME enough"), "+OK");
    assert_eq!([caller.read(), waiter.read()], [":2", r#"*["list" "late"]"#]);
    assert_eq!(listener.read(), r#"*["message" "news" "half"]"#);
    until("the replica gets all of it", || replica.read() == r#"*["EXEC"]"#);
}

#[test]
fn the_client_of_a_script_is_not_evicted_halfway() {
    let node = node(&["--maxmemory-clients", "1mb"]);
    let script = "redis.call('SET', 'a', 1) while redis.call('INFO', 'stats'):find('evicted_clients:0') do end \
        redis.call('SET', 'b', 2)";
    let mut caller = Wire::connect(&node);
    caller.send(&["EVAL", script, "0", &"x".repeat(400_000)]);
    let mut other = when_busy(&node);
    // Each of these clients uses less memory than the script's caller.
    let unfinished = [&b"*2\r\n$4\r\nECHO\r\n$100000\r\n"[..], &[b'x'; 60_000]].concat();
    let mut crowd = [(); 24].map(|()| Wire::connect(&node));
    crowd.iter_mut().for_each(|client| client.send_bytes(&unfinished));
    until("the script has ended", || other.run("PING") == "+PONG");
    assert_eq!(other.run("MGET a b"), r#"*["1" "2"]"#);
}

#[test]
fn a_shutdown_keeps_no_part_of_a_script() {
    for writes in ["", "redis.call('SET', 'k', 'half') redis.call('SET', 'other', 'half')"] {
        let mut node = node(&["--appendonly", "yes"]);
        let mut caller = Wire::connect(&node);
        assert_eq!(caller.run("SET k whole"), "+OK");
        caller.send(&["EVAL", &format!("{writes} {ENDLESS}"), "0"]);
        when_busy(&node).send(&["SHUTDOWN", "NOSAVE"]);
        node.wait_until_gone();
        node.restart();
        assert_eq!(Wire::connect(&node).run("MGET k other"), r#"*["whole" $-1]"#);
    }
}

#[test]
fn a_replica_applies_nothing_while_its_script_runs() {
    let master = Process::node(&[]);
    let replica = node(&["--replicaof", "127.0.0.1", &master.port_text()]);
    until("the replica is in sync", || replica.info("master_link_status") == "up");
    let mut caller = Wire::connect(&replica);
    caller.send(&["EVAL", "while not redis.call('GET', 'k') do end", "0"]);
    let mut other = when_busy(&replica);
    let mut writer = Wire::connect(&master);
    assert_eq!([writer.run("SET k v"), writer.run("WAIT 1 20")], ["+OK", ":0"]);
    assert_eq!(other.run("SCRIPT KILL"), "+OK");
    assert!(caller.read().contains("killed by user"));
    until("it has the write afterwards", || other.run("GET k") == "\"v\"");
}

#[test]
fn a_master_of_a_cluster_stops_a_script_that_has_not_written() {
    let node = node(&["--cluster-enabled", "yes"]);
    node.run::<()>(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).unwrap();
    until("it serves", || node.run::<()>(&["SET", "k", "v"]).is_ok());
    let error = node.run::<()>(&["EVAL", ENDLESS, "0"]).unwrap_err().to_string();
    assert!(error.contains("ran for too long"), "{error}");
}

#[test]
fn only_force_ends_a_node_whose_first_append_only_file_waits_for_a_script() {
    let mut node = node(&[]);
    let mut caller = Wire::connect(&node);
    let script = format!("redis.call('SET', 'k', 'half') {ENDLESS}");
    // A directory at the base file's path keeps the AOF from being completed.
    std::fs::create_dir_all(node.dir.path().join("appendonlydir/appendonly.aof.1.base.rdb")).unwrap();
    caller.send_bytes(format!("CONFIG SET appendonly yes\r\nEVAL \"{script}\" 0\r\n").as_bytes());
    let mut other = when_busy(&node);
    assert!(other.run("SHUTDOWN NOSAVE").starts_with("-ERR the initial AOF"));
    other.send(&["SHUTDOWN", "NOSAVE", "FORCE"]);
    node.wait_until_gone();
}
