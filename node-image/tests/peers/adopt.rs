//! Tests for a shard that replicates from an external server (`spec.source`), and for the cutover.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier, mpsc};
use std::thread;
use std::time::Duration;

use kv_protocol::continuity::{COPY_KEPT, DECISION_DIRECTIVE, Decision, copy_id};
use kv_protocol::control::{DataState, LinkState, NodeReport};
use kv_protocol::shard::ShardConfig;
use kv_testkit::peers;
use kv_testkit::shard::{Shard, accept, config, send_map};
use kv_testkit::{Process, Run, until};
use kv_types::source::{Source, Writers};
use redis::RedisResult;
use rustix::process::Signal;

const KEYS: usize = 1000;

fn source(peer: &peers::Peer) -> Process {
    let source = peer.start(&["--repl-diskless-sync-delay", "0", "--enable-debug-command", "yes"]);
    let mut connection = source.connect();
    let mut pipe = redis::pipe();
    (0..KEYS).for_each(|n| _ = pipe.cmd("SET").arg(format!("key:{n}")).arg(n).ignore());
    let () = pipe.query(&mut connection).unwrap();
    source
}

fn of(source: &Process, writers: Writers) -> Option<Source> {
    Some(Source { host: "127.0.0.1".into(), port: source.port, secret: None, tls: None, writers })
}

/// Starts a shard that follows the source, and waits until its replicas are streaming.
fn shard(source: &Process, writers: Writers, replicas: usize) -> Shard {
    Shard::with(&[], replicas, |config| config.source = of(source, writers))
}

fn follows(node: &Process) -> bool {
    let report = node.report();
    report.data == DataState::Live && report.link.is_some_and(|link| link.state == LinkState::Streaming)
}

fn cut_over(node: &Process) -> NodeReport {
    node.control(&["CUTOVER", "uid", "0", &node.report().config.unwrap().epoch.to_string()]).unwrap()
}

fn problem(node: &Process) -> String {
    node.report().source.unwrap().problem.unwrap_or_default()
}

fn is_complete(node: &Process) -> bool {
    node.report().source.unwrap().complete
}

fn get(node: &Process, key: &str) -> Option<String> {
    let mut connection = node.connect();
    let () = connection.run(&["READONLY"]).unwrap();
    // The node may have no data yet (LOADING).
    connection.run(&["GET", key]).unwrap_or_default()
}

fn set(node: &Process, key: &str) -> RedisResult<()> {
    node.run(&["SET", key, "1"])
}

fn number(node: &Process, field: &str) -> u64 {
    node.info(field).parse().unwrap()
}

#[test]
fn it_is_read_while_it_follows_and_written_once_all_is_here() {
    for peer in peers::all() {
        let source = source(&peer);
        let shard = shard(&source, Writers::Pause, 1);
        let (master, replica) = (&shard.nodes[0], &shard.nodes[1]);
        for node in [master, replica] {
            until("the data arrives", || get(node, "key:7").as_deref() == Some("7"));
            assert_eq!(node.report().keys, KEYS as u64);
        }
        let error = set(master, "ours").unwrap_err().to_string();
        assert!(
            error.contains(&format!("127.0.0.1:{}", source.port)) && error.contains("spec.source"),
            "{error}"
        );
        assert_eq!(set(master, "ours").unwrap_err().code(), Some("READONLY"));
        let () = source.run(&["SET", "late", "1"]).unwrap();
        until("what is written to the source arrives", || get(replica, "late").is_some());
        until("the lag is known", || master.report().source.unwrap().lag_bytes == Some(0));

        let mut next = ShardConfig { source: None, ..shard.config.clone() };
        next.epoch.0 += 16;
        let error = accept(master, &next).unwrap_err().to_string();
        assert!(error.contains("does not have all of"), "{error}");
        cut_over(master);
        until("all is here", || is_complete(master));
        let (sender, held) = mpsc::channel();
        let mut connection = source.connect();
        let writer = thread::spawn(move || {
            let written: RedisResult<()> = connection.run(&["SET", "too-late", "1"]);
            let _ = sender.send(written.is_ok());
        });
        let before = number(master, "sync_full");
        let report = accept(master, &next).unwrap();
        accept(replica, &next).unwrap();
        assert_eq!(report.source, None);
        set(master, "ours").unwrap();
        until("the replica goes on", || get(replica, "ours").is_some());
        assert_eq!(number(master, "sync_full"), before, "nobody was copied anew");
        assert!(held.try_recv().is_err(), "the source's writers are held still");
        assert_eq!(get(master, "too-late"), None);

        // Rollback: the source becomes a replica of the cluster.
        let () = source.run(&["CLIENT", "UNPAUSE"]).unwrap();
        assert!(held.recv_timeout(Duration::from_secs(30)).unwrap());
        writer.join().unwrap();
        let () = source.run(&["REPLICAOF", "127.0.0.1", &master.port_text()]).unwrap();
        until("the source follows", || source.run::<Option<String>>(&["GET", "ours"]).unwrap().is_some());
        assert_eq!(source.run::<Option<String>>(&["GET", "too-late"]).unwrap(), None, "{}", source.log());
    }
}

#[test]
fn another_node_goes_on_to_follow_where_the_master_stood() {
    for peer in peers::all() {
        let source = source(&peer);
        let mut shard = shard(&source, Writers::Pause, 2);
        until("the master is in sync", || follows(&shard.nodes[0]));
        shard.nodes[0].kill();
        let () = source.run(&["SET", "meanwhile", "1"]).unwrap();
        let next = ShardConfig {
            source: shard.config.source.clone(),
            ..config(18, &shard.nodes[1], &[&shard.nodes[2]])
        };
        send_map(&[&shard.nodes[1], &shard.nodes[2]], &next);
        for node in &shard.nodes[1..] {
            accept(node, &next).unwrap();
            until("it goes on", || get(node, "meanwhile").is_some());
            assert_eq!(node.report().full_syncs, 1, "{}", node.log());
        }
        assert_eq!(number(&source, "sync_full"), 1);
        // The old master returns as a replica, and the new master performs the cutover.
        shard.nodes[0].restart();
        let next = ShardConfig { epoch: kv_types::id::Epoch(34), ..next };
        accept(&shard.nodes[1], &next).unwrap();
        cut_over(&shard.nodes[1]);
        until("all is here", || is_complete(&shard.nodes[1]));
        let next = ShardConfig { epoch: kv_types::id::Epoch(50), source: None, ..next };
        accept(&shard.nodes[1], &next).unwrap();
        set(&shard.nodes[1], "ours").unwrap();
        assert_eq!(number(&source, "sync_full"), 1);
    }
}

fn decide(node: &Process, decision: Decision) {
    let decision = decision.encode(&[copy_id(&node.report().replid)]);
    node.control(&["CONFIG", &serde_json::json!({DECISION_DIRECTIVE: decision}).to_string()]).unwrap();
}

#[test]
fn a_source_that_has_lost_writes_replaces_the_copy_only_after_a_decision() {
    for peer in peers::all() {
        let mut source = source(&peer);
        let shard = shard(&source, Writers::Pause, 0);
        let master = shard.master();
        until("the master is in sync", || follows(master));
        let () = source.run(&["DEBUG", "CHANGE-REPL-ID"]).unwrap();
        let () = source.run(&["CLIENT", "KILL", "TYPE", "replica"]).unwrap();
        until("the resync has finished its own save", || source.run::<()>(&["SAVE"]).is_ok());
        let () = source.run(&["SET", "key:1", "unsaved"]).unwrap();
        until("the same process is followed again", || get(master, "key:1").as_deref() == Some("unsaved"));

        for _ in 0..2 {
            source.kill();
            source.spawn_again();
            until("the copy is kept", || problem(master).contains(COPY_KEPT));
            assert_eq!(get(master, "key:1").as_deref(), Some("unsaved"));
            assert_eq!(number(&source, "sync_full"), 0, "the source was asked for a snapshot");
            decide(master, Decision::Recopy);
            until("the older data arrives", || get(master, "key:1").as_deref() == Some("1"));
            let () = source.run(&["SET", "key:1", "unsaved"]).unwrap();
            until("the write arrives", || get(master, "key:1").as_deref() == Some("unsaved"));
        }

        source.kill();
        until("the link is down", || !follows(master));
        let mut next = ShardConfig { source: None, ..shard.config.clone() };
        next.epoch.0 += 16;
        assert!(accept(master, &next).is_err());
        decide(master, Decision::Abandon);
        assert_eq!(accept(master, &next).unwrap().keys, KEYS as u64);
        set(master, "ours").unwrap();
    }
}

/// Acts as a master until the start of the RDB transfer, then waits at the barrier and closes the connection.
fn break_off(mut stream: TcpStream, cut: &Barrier) {
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = stream.read(&mut buffer) {
        let request = String::from_utf8_lossy(&buffer[..count]).to_uppercase();
        if request.contains("\r\nPSYNC\r\n") {
            let replid = "a".repeat(40);
            stream.write_all(format!("+FULLRESYNC {replid} 1\r\n$1000\r\nREDIS0009").as_bytes()).unwrap();
            cut.wait();
            return;
        }
        let commands = request.lines().filter(|line| line.starts_with('*')).count();
        stream.write_all("+OK\r\n".repeat(commands).as_bytes()).unwrap();
    }
}

#[test]
fn a_copy_that_breaks_off_leaves_what_was_there() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let cut = Arc::new(Barrier::new(2));
    let of_master = Arc::clone(&cut);
    thread::spawn(move || {
        for stream in listener.incoming() {
            let cut = Arc::clone(&of_master);
            thread::spawn(move || break_off(stream.unwrap(), &cut));
        }
    });
    let shard = Shard::with(&[], 0, |config| {
        config.source = Some(Source {
            host: "127.0.0.1".into(),
            port,
            secret: None,
            tls: None,
            writers: Writers::Stopped,
        });
    });
    let node = &shard.nodes[0];
    until("a copy begins", || node.report().data == DataState::Syncing);
    cut.wait();
    until("it is as before", || node.report().data == DataState::Empty);
}

#[test]
fn all_databases_are_adopted_and_count_as_keys_outside_the_slots() {
    for peer in peers::all() {
        let source = source(&peer);
        let mut connection = source.connect();
        let () = connection.run(&["FLUSHALL"]).unwrap();
        let () = connection.run(&["SELECT", "3"]).unwrap();
        let () = connection.run(&["MSET", "{x}copied", "1", "stray", "1"]).unwrap();
        let shard = Shard::with(&[], 0, |config| {
            config.source = of(&source, Writers::Pause);
            config.slots = [kv_types::slot::key_slot(b"x")].into_iter().collect();
        });
        let master = &shard.nodes[0];
        until("it counts the key", || problem(master).contains("1 key from the source is outside"));
        let () = connection.run(&["DEL", "stray"]).unwrap();
        let () = connection.run(&["SET", "{x}streamed", "2"]).unwrap();
        until("all is here", || cut_over(master).source.unwrap().complete);
        let mut ours = master.connect();
        let () = ours.run(&["SELECT", "3"]).unwrap();
        assert_eq!(ours.run::<(u8, u8)>(&["MGET", "{x}copied", "{x}streamed"]).unwrap(), (1, 2));
    }
}

#[test]
fn it_logs_in_and_says_what_it_may_not_do() {
    for peer in peers::all() {
        let source = source(&peer);
        let () =
            source.run(&["ACL", "SETUSER", "copy", "on", ">secret", "+psync", "+replconf", "+ping"]).unwrap();
        let shard = Shard::with(&[], 0, |config| config.source = of(&source, Writers::Pause));
        let master = &shard.nodes[0];
        let tell = |text: &str| master.control(&["CONFIG", text]).unwrap();
        tell(r#"{"masteruser":"copy","masterauth":"wrong"}"#);
        let () = source.run(&["CONFIG", "SET", "requirepass", "closed"]).unwrap();
        master.control(&["REPORT"]).unwrap();
        let mut admin = source.connect();
        let () = admin.run(&["AUTH", "closed"]).unwrap();
        let () = admin.run(&["CLIENT", "KILL", "TYPE", "replica"]).unwrap();
        until("it says that it cannot log in", || problem(master).contains("WRONGPASS"));
        tell(r#"{"masteruser":"copy","masterauth":"secret"}"#);
        until("it follows", || follows(master));
        until("it says that it does not know how far it is", || problem(master).contains("(INFO)"));
        let () = admin.run(&["ACL", "SETUSER", "copy", "+info"]).unwrap();
        until("it knows", || master.report().source.unwrap().lag_bytes.is_some());
        cut_over(master);
        until("it says that it may not hold writers", || problem(master).contains("CLIENT PAUSE"));
        let () = admin.run(&["ACL", "SETUSER", "copy", "+client"]).unwrap();
        until("all is here", || {
            cut_over(master);
            is_complete(master)
        });
        let () = admin.run(&["ACL", "SETUSER", "copy", ">other"]).unwrap();
        tell(r#"{"masteruser":"copy","masterauth":"other"}"#);
        until("the writers are let go, and so is the cut-over", || {
            problem(master).contains("changed during the cutover")
        });
        assert!(!is_complete(master));
        let shown: Vec<String> = master.run(&["CONFIG", "GET", "masterauth"]).unwrap();
        assert_eq!(shown, ["masterauth", ""], "clients are not told the source's password");
    }
}

#[test]
fn there_is_no_cut_over_while_keys_are_outside_the_slots() {
    let source = Process::node(&["--repl-diskless-sync-delay", "0"]);
    // Only b is in the lower half of the slots.
    let () = source.run(&["MSET", "a", "1", "b", "1", "d", "1"]).unwrap();
    let shard = Shard::with(&[], 0, |config| {
        (config.source, config.slots) = (of(&source, Writers::Pause), (0..8192).collect());
    });
    let master = shard.master();
    until("they are counted", || {
        problem(master).contains("2 keys from the source are outside the slots 0-8191")
    });
    assert_eq!(master.info("kv_follows_source"), "1");
    assert!(!cut_over(master).source.unwrap().cutting_over, "writers are held in vain");
    let mut next = ShardConfig { source: None, ..shard.config.clone() };
    next.epoch.0 += 16;
    assert!(accept(master, &next).is_err());

    let () = source.run(&["DEL", "a", "d"]).unwrap();
    until("all is here", || cut_over(master).source.unwrap().complete);
    accept(master, &next).unwrap();
    assert_eq!(get(master, "b").as_deref(), Some("1"));
}

#[test]
fn the_sentinels_of_the_source_cannot_find_the_node_or_disconnect_its_clients() {
    for peer in peers::all() {
        let source = source(&peer);
        let shard = shard(&source, Writers::Stopped, 0);
        until("the source lists its replica", || {
            source.run::<String>(&["INFO", "replication"]).unwrap().contains("state=online")
        });
        assert!(source.info("slave0").contains(",port=0,"), "{}", source.info("slave0"));

        // A Sentinel may know the node from an earlier release.
        let mut client = shard.master().connect();
        let mut sentinel = shard.master().connect();
        for command in [&["MULTI"][..], &["SLAVEOF", "127.0.0.1", "1"], &["CLIENT", "KILL", "TYPE", "normal"]]
        {
            let () = sentinel.run(command).unwrap();
        }
        let error = sentinel.run::<()>(&["EXEC"]).unwrap_err().to_string();
        assert!(error.contains("REPLICAOF not allowed"), "{error}");
        let () = client.run(&["PING"]).unwrap();
    }
}

#[test]
fn a_copy_stops_at_maxmemory_and_continues_when_that_is_raised() {
    let source = source(&peers::all()[0]);
    let () = source.run(&["DEBUG", "POPULATE", "3000", "large", "10000"]).unwrap();
    let shard =
        Shard::with(&["--maxmemory", "10mb"], 0, |config| config.source = of(&source, Writers::Pause));
    let master = shard.master();
    let limit = |size: &str| master.control(&["CONFIG", &format!(r#"{{"maxmemory":"{size}"}}"#)]).unwrap();
    until("the snapshot is rejected", || problem(master).contains("no space"));
    let connections = number(&source, "total_connections_received");
    until("the node has tried again", || {
        problem(master).starts_with("this node has no space")
            && number(&source, "total_connections_received") > connections
    });
    assert_eq!((master.report().keys, number(&source, "sync_full")), (0, 1));

    limit("40mb");
    until("the snapshot is loaded", || follows(master));
    let value = "v".repeat(10_000);
    let mut connection = source.connect();
    (0..4000).for_each(|n| connection.run::<()>(&["SET", &format!("more:{n}"), &value]).unwrap());
    until("the stream is interrupted", || problem(master).contains("no space"));
    assert!(master.report().usage.used_bytes < 50 << 20, "{:?}", master.report().usage);
    assert_eq!(get(master, "key:1").as_deref(), Some("1"));

    limit("200mb");
    until("the rest arrives", || master.report().keys == KEYS as u64 + 7000);
}

/// Starts a shard with a `maxmemory` of 10 MB, and waits until it has copied 5 MB from the source.
fn half_full_shard(source: &Process) -> Shard {
    let () = source.run(&["DEBUG", "POPULATE", "500", "large", "10000"]).unwrap();
    let shard = Shard::with(&["--maxmemory", "10mb"], 0, |config| config.source = of(source, Writers::Pause));
    until("the snapshot is loaded", || follows(shard.master()));
    shard
}

/// The planner restarts the nodes for this advice, which can discard their copy.
fn advises_restart(node: &Process) -> bool {
    problem(node).contains("raise the memory limit")
}

fn full_shard(source: &Process) -> Shard {
    let shard = half_full_shard(source);
    let () = source.run(&["SETRANGE", "filler", "12000000", "x"]).unwrap();
    until("the node is full", || advises_restart(shard.master()));
    shard
}

#[test]
fn a_full_node_reports_a_source_that_is_down_or_has_lost_its_data() {
    let mut source = source(&peers::all()[0]);
    let shard = full_shard(&source);
    let (master, keys) = (shard.master(), shard.master().report().keys);
    source.kill();
    until("the outage is reported", || problem(master).contains("cannot connect"));
    source.restart();
    until("the empty source is reported", || problem(master).contains(COPY_KEPT));
    assert_eq!(master.report().keys, keys);
}

#[test]
fn a_full_node_advises_no_restart_while_its_source_is_unresponsive() {
    let source = source(&peers::all()[0]);
    let shard = full_shard(&source);
    shard.master().control(&["CONFIG", r#"{"repl-timeout":"3600"}"#]).unwrap();
    source.signal(Signal::STOP);
    until("the advice is withdrawn", || !advises_restart(shard.master()));
    source.signal(Signal::CONT);
    until("the advice returns", || advises_restart(shard.master()));
}

#[test]
fn a_full_node_advises_no_restart_if_it_cannot_check_its_source() {
    let source = source(&peers::all()[0]);
    let shard = full_shard(&source);
    let () = source.run(&["ACL", "SETUSER", "default", "-info"]).unwrap();
    until("the missing permission is reported", || problem(shard.master()).contains("to run INFO"));
    assert!(!advises_restart(shard.master()));
}

#[test]
fn the_buffer_of_a_transaction_does_not_count_as_data() {
    let source = source(&peers::all()[0]);
    let shard = half_full_shard(&source);
    let script = "for i = 0, 1499 do redis.call('SET', 'large:' .. i % 500, string.rep('x', 10000)) end";
    let () = source.run(&["CONFIG", "SET", "repl-backlog-size", "64mb"]).unwrap();
    let () = source.run(&["EVAL", script, "0"]).unwrap();
    set(&source, "marker").unwrap();
    until("the transaction is applied", || get(shard.master(), "marker").is_some());
    assert_eq!((number(&source, "sync_full"), number(&source, "sync_partial_ok")), (1, 0));
}

mod slow {
    use super::*;

    #[test]
    fn published_messages_and_expirations_do_not_count_as_writes() {
        for peer in peers::all() {
            let source = source(&peer);
            let shard = shard(&source, Writers::Stopped, 0);
            let master = shard.master();
            until("the master is in sync", || follows(master));
            let script = "for i = 1, 20000 do redis.call('SET', 'volatile' .. i, 1, 'PX', 50 * i) end";
            let () = source.run(&["EVAL", script, "0"]).unwrap();
            until("the copy is complete", || {
                let () = source.run(&["PUBLISH", "__sentinel__:hello", "hello"]).unwrap();
                cut_over(master).source.unwrap().complete
            });
        }
    }

    #[test]
    fn what_has_no_place_here_is_named() {
        for peer in peers::all() {
            let source = source(&peer);
            let mut connection = source.connect();
            let () = connection.run(&["SELECT", "3"]).unwrap();
            let () = connection.run(&["SET", "elsewhere", "1"]).unwrap();
            let shard =
                Shard::with(&["--databases", "3"], 0, |config| config.source = of(&source, Writers::Pause));
            let master = &shard.nodes[0];
            until("it names the database", || problem(master).contains("database 3"));
            let error = master.run::<Option<String>>(&["GET", "key:1"]).unwrap_err();
            assert_eq!(error.code(), Some("LOADING"), "{error}");
            let () = connection.run(&["FLUSHDB"]).unwrap();
            until("it goes on by itself", || get(master, "key:1").is_some());
            // The same problem again, this time in the replication stream.
            let () = connection.run(&["SET", "elsewhere", "1"]).unwrap();
            until("it names the database again", || problem(master).contains("database 3"));
            assert_eq!(get(master, "key:1").as_deref(), Some("1"), "what it holds stays readable");
            assert!(!is_complete(master));
        }
    }

    #[test]
    fn a_source_that_is_written_to_is_not_cut_over_from_if_its_writers_are_said_to_be_stopped() {
        for peer in peers::all() {
            let source = source(&peer);
            let shard = shard(&source, Writers::Stopped, 0);
            let master = &shard.nodes[0];
            until("it follows", || follows(master));
            let stop = AtomicBool::new(false);
            thread::scope(|scope| {
                let mut connection = source.connect();
                let stop = &stop;
                scope.spawn(move || {
                    while !stop.load(Ordering::SeqCst) && connection.run::<u64>(&["INCR", "count"]).is_ok() {}
                });
                cut_over(master);
                let told = std::panic::catch_unwind(|| {
                    until("it says why it goes on", || problem(master).contains("still receiving writes"));
                });
                stop.store(true, Ordering::SeqCst);
                assert!(told.is_ok() && !is_complete(master), "{}", master.log());
            });
            until("the cut-over is made when nothing is written", || {
                cut_over(master);
                is_complete(master)
            });
        }
    }

    #[test]
    fn a_library_that_does_not_load_prevents_the_cutover_until_it_is_deleted() {
        let source = source(&peers::all()[0]);
        let shard = shard(&source, Writers::Pause, 0);
        let master = shard.master();
        until("the master is in sync", || follows(master));
        let library = format!(
            "#!lua name=picky\nif redis.REDIS_VERSION == '{}' then redis.register_function('f', function() end) end",
            source.info("redis_version")
        );
        let () = source.run(&["FUNCTION", "LOAD", &library]).unwrap();
        until("first the stream and then a snapshot are rejected", || {
            problem(master).starts_with("The function library picky does not load")
        });
        assert!(problem(master).contains("spec.source.exclude.functions"));
        assert!(!follows(master));
        let () = source.run(&["FUNCTION", "DELETE", "picky"]).unwrap();
        until("the master is in sync again", || follows(master));
        cut_over(master);
        until("the copy is complete", || is_complete(master));
    }
}
