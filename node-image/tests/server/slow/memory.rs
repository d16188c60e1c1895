//! Tests of a node's memory footprint and its behaviour under memory pressure.

use std::time::Duration;

use kv_protocol::control::DataState;
use kv_testkit::cgroup::Group;
use kv_testkit::proxy::Proxy;
use kv_testkit::shard::{Shard, send_map_at, streaming};
use kv_testkit::wire::Wire;
use kv_testkit::{Process, Run, until};
use rustix::process::Signal;

const MB: u64 = 1 << 20;

/// Writes `megabytes` of 2 kB values, which are served by the small-object heap.
fn fill(node: &Process, name: &str, megabytes: usize) {
    let (value, mut connection) = ("x".repeat(2000), node.connect());
    for first in (0..megabytes * 500).step_by(500) {
        let mut pipe = redis::pipe();
        (first..first + 500)
            .for_each(|n| _ = pipe.cmd("SET").arg(format!("{name}:{n}")).arg(&value).ignore());
        pipe.exec(&mut connection).unwrap();
    }
}

/// Sizes chosen so that the cgroup fits the old dataset, but not a second dataset alongside it.
const OLD: usize = 40;
const LIMIT: u64 = 85 * MB;

fn said(node: &Process, text: &str) -> bool {
    node.log().contains(text)
}

const FREED: &str = "freeing the old data before loading";

#[test]
fn a_replica_frees_old_data_first_where_there_is_no_room_for_both() {
    let Some(group) = Group::with_memory(LIMIT) else { return };
    let quick = ["--appendonly", "yes", "--rdbcompression", "no", "--rdbchecksum", "no"];
    let (master, mut replica) = (Process::node(&[]), Process::node(&quick));
    group.take(replica.pid());
    fill(&master, "new", OLD);
    fill(&replica, "old", OLD);
    let slow = Proxy::slow(master.port, Duration::from_millis(2));
    let () = replica.run(&["REPLICAOF", "127.0.0.1", &slow.port_text()]).unwrap();
    until("the old data make room", || said(&replica, FREED));
    slow.stall(false, true);
    let refused = replica.run::<String>(&["GET", "old:1"]).unwrap_err();
    assert_eq!(refused.code(), Some("LOADING"), "{refused}");
    assert!(replica.run::<()>(&["SAVE"]).is_err(), "there is nothing to be saved");

    // Until the new dataset is fully loaded, the old one can be reloaded from disk, even after a restart.
    slow.cut();
    until("the old data are back", || replica.run::<String>(&["GET", "old:1"]).is_ok());
    assert_eq!(replica.info("db0").split(',').next(), Some(&*format!("keys={}", OLD * 500)));
    slow.stall(false, false);
    slow.restore();
    until("they make room again", || replica.log().matches(FREED).count() == 2);
    slow.stall(false, true);
    replica.kill();
    slow.cut();
    replica.restart();
    assert!(replica.run::<String>(&["GET", "old:1"]).is_ok());

    group.take(replica.pid());
    let () = replica.run(&["REPLICAOF", "127.0.0.1", &master.port_text()]).unwrap();
    until("the new data are there", || replica.info("master_link_status") == "up");
    assert_eq!(replica.run::<u64>(&["DBSIZE"]).unwrap(), OLD as u64 * 500);
    assert!(replica.run::<String>(&["GET", "new:1"]).is_ok());
    until("they are on the disk", || replica.info("aof_rewrite_in_progress") == "0");
    replica.stop();
    replica.restart_with(&["--replicaof", "no", "one"]);
    assert!(replica.run::<String>(&["GET", "new:1"]).is_ok());
}

#[test]
fn a_node_of_a_shard_says_that_it_has_nothing_while_its_data_make_room() {
    let Some(group) = Group::with_memory(LIMIT) else { return };
    let mut shard = Shard::with(&["--appendonly", "yes"], 1, |_| {});
    fill(shard.master(), "key", OLD);
    until("the replica has it", || shard.nodes[1].report().offset == shard.master().report().offset);
    // Make even a short disconnect require a full resync.
    let limit = ["CONFIG", "SET", "client-output-buffer-limit", "replica 1mb 1mb 1"];
    let () = shard.master().run(&limit).unwrap();
    shard.nodes[1].stop();
    fill(shard.master(), "key", 4);
    let slow = Proxy::slow(shard.master().port, Duration::from_millis(2));
    let master = shard.master().report().id;
    shard.nodes[1].spawn_again();
    group.take(shard.nodes[1].pid());
    let answers = |node: &Process| node.try_connect().is_ok_and(|mut it| it.run::<String>(&["PING"]).is_ok());
    until("it has its data", || answers(&shard.nodes[1]));
    let nodes = [&shard.nodes[0], &shard.nodes[1]];
    send_map_at(&nodes, &shard.config, &[(master, slow.port)]);
    let replica = &shard.nodes[1];
    until("the old data make room", || said(replica, FREED));
    slow.stall(false, true);
    let report = replica.report();
    assert_eq!((report.data, report.keys), (DataState::Syncing, 0));
    let mut reader = Wire::connect(replica);
    assert_eq!(reader.run("READONLY"), "+OK");
    assert!(reader.run("GET key:1").starts_with("-MOVED "));

    // When asked for an election promise, the replica restores the data from its files and reports that.
    replica.control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    let report = replica.report();
    assert_eq!((report.data, report.keys), (DataState::Restored, OLD as u64 * 500));
    slow.stall(false, false);
    shard.config.epoch.0 = 2;
    shard.master().control(&["PREPARE", "uid", "0", "2", "ENDED"]).unwrap();
    shard.accept();
    until("all data are there", || {
        streaming(&shard.nodes[1]) && shard.nodes[1].report().data == DataState::Live
    });
}

#[test]
fn memory_stats_has_the_ratios_that_libraries_parse() {
    let node = Process::node(&[]);
    let stats = Wire::connect(&node).run("MEMORY STATS");
    for name in ["allocator-fragmentation", "allocator-rss", "rss-overhead"] {
        let has = |unit| stats.contains(&format!("{name}.{unit}"));
        assert!(has("ratio") && has("bytes"), "{stats}");
    }
}

/// Reads a field of `/proc/PID/status`, in bytes.
fn status(node: &Process, name: &str) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    line.trim_matches([':', '\t', ' ', 'k', 'B']).parse::<u64>().unwrap() * 1024
}

/// Pipelines the commands, and returns how many were rejected with OOM.
fn send(node: &Process, commands: impl Iterator<Item = redis::Cmd>) -> usize {
    let (mut connection, mut commands, mut refused) = (node.connect(), commands.peekable(), 0);
    while commands.peek().is_some() {
        let packed: Vec<_> = commands.by_ref().take(50).map(|command| command.get_packed_command()).collect();
        connection.send_packed_command(&packed.concat()).unwrap();
        for _ in &packed {
            if let Err(error) = connection.recv_response().unwrap().extract_error() {
                assert_eq!(error.code(), Some("OOM"), "{error}");
                refused += 1;
            }
        }
    }
    refused
}

/// Generates `command` requests that write about `megabytes` in total, in values of about `bytes` each.
fn values(command: &str, bytes: usize, megabytes: usize) -> impl Iterator<Item = redis::Cmd> {
    let mut random = fastrand::Rng::with_seed(bytes as u64);
    (0..(megabytes << 20) / bytes).map(move |n| {
        let (mut cmd, bytes) = (redis::cmd(command), random.usize(bytes / 2..bytes * 3 / 2));
        cmd.arg(format!("{command}:{n}:{bytes}"));
        let elements = (0..=bytes / 200).map(|n| format!("{n:200}"));
        match command {
            "SET" => _ = cmd.arg("x".repeat(bytes)),
            "RPUSH" | "SADD" => elements.for_each(|element| _ = cmd.arg(element)),
            "ZADD" => elements.for_each(|element| _ = cmd.arg(1).arg(element)),
            _ => {
                cmd.arg((command == "XADD").then_some("*"));
                elements.for_each(|element| _ = cmd.arg(element).arg(1));
            }
        }
        cmd
    })
}

#[test]
fn memory_goes_back_after_most_keys_were_deleted_at_random() {
    let node = Process::node(&[]);
    let mut keys = Vec::new();
    for command in ["SET", "SADD", "ZADD", "HSET", "RPUSH", "XADD"] {
        let key = |command: &redis::Cmd| match command.args_iter().nth(1) {
            Some(redis::Arg::Simple(key)) => key.to_vec(),
            _ => unreachable!(),
        };
        send(&node, values(command, 1000, 12).inspect(|command| keys.push(key(command))));
    }
    let full = node.resident();
    let mut random = fastrand::Rng::with_seed(1);
    send(&node, keys.iter().filter(|_| random.u8(..5) > 0).map(|key| redis::cmd("DEL").arg(key).clone()));
    until("most of it is given back", || node.resident() < full / 5 + 16 * MB);
}

#[test]
fn a_node_without_maxmemory_refuses_or_evicts_before_its_container_is_full() {
    for (policy, refuses) in [("noeviction", true), ("allkeys-lru", false)] {
        let Some(group) = Group::with_memory(LIMIT) else { return };
        let node = Process::node(&["--maxmemory-policy", policy]);
        group.take(node.pid());
        assert_eq!(send(&node, values("SET", 5000, 120)) > 0, refuses, "{policy}");
        let limit: u64 = node.info("kv_memory_limit").parse().unwrap();
        assert!((LIMIT * 3 / 4..LIMIT + 8 * MB).contains(&limit), "{policy}: {limit}");
        let () = node.run(&["FLUSHALL"]).unwrap();
        until("writes are taken again", || node.run::<()>(&["SET", "a", "1"]).is_ok());
    }
}

#[test]
fn clients_that_do_not_read_are_closed_before_the_container_is_full() {
    let Some(group) = Group::with_memory(LIMIT) else { return };
    let node = Process::node(&[]);
    group.take(node.pid());
    let () = node.run(&["SET", "large", &"x".repeat(500_000)]).unwrap();
    let requests = redis::cmd("GET").arg("large").get_packed_command().repeat(400);
    let mut idle: Vec<_> = (0..150).map(|_| node.connect()).collect();
    idle.iter_mut().for_each(|client| client.send_packed_command(&requests).unwrap());
    until("one is closed", || node.info("evicted_clients") != "0");
    assert_eq!(node.run::<usize>(&["STRLEN", "large"]).unwrap(), 500_000);
}

mod long {
    use super::*;

    #[test]
    fn a_master_whose_memory_is_short_goes_on_while_a_replica_gets_what_is_written_anew() {
        let Some(group) = Group::with_memory(LIMIT) else { return };
        let master = Process::node(&[]);
        group.take(master.pid());
        fill(&master, "key", OLD);
        let slow = Proxy::slow(master.port, Duration::from_millis(5));
        let replica = Process::node(&["--replicaof", "127.0.0.1", &slow.port_text()]);
        until("a snapshot begins", || said(&master, "Starting a snapshot for 1 replica"));
        // The first writes force parts of the snapshot out early. Later writes are buffered until the replica
        // reads them.
        (0..3).for_each(|_| fill(&master, "key", OLD));
        until("all data are there", || replica.info("master_link_status") == "up");
        until("and what was written", || {
            replica.info("master_repl_offset") == master.info("master_repl_offset")
        });
        assert_eq!(replica.run::<usize>(&["DBSIZE"]).unwrap(), OLD * 500);
    }

    #[test]
    fn a_master_whose_memory_is_short_waits_for_no_replica_that_hangs() {
        let Some(group) = Group::with_memory(LIMIT) else { return };
        let master = Process::node(&[]);
        let replica = master.start_replica(&[]);
        group.take(master.pid());
        replica.signal(Signal::STOP);
        (0..3).for_each(|_| fill(&master, "key", OLD));
        assert!(said(&master, "is not reading: closing its connection"));
        replica.signal(Signal::CONT);
        until("it has all data", || replica.info("master_repl_offset") == master.info("master_repl_offset"));
        assert_eq!(replica.run::<usize>(&["DBSIZE"]).unwrap(), OLD * 500);
    }

    #[test]
    fn a_master_whose_memory_is_short_waits_for_no_tool_that_stops_reading_its_snapshot() {
        let Some(group) = Group::with_memory(LIMIT) else { return };
        let master = Process::node(&["--repl-diskless-sync-delay", "0"]);
        group.take(master.pid());
        fill(&master, "key", OLD);
        let mut tool = Wire::connect(&master);
        assert_eq!(tool.run("REPLCONF capa eof"), "+OK");
        tool.send(&["SYNC"]);
        until("the snapshot has begun", || master.log().contains("Starting a snapshot"));
        (0..2).for_each(|_| fill(&master, "key", OLD));
        assert!(said(&master, "is not reading: closing its connection"));
    }

    #[test]
    fn master_and_replica_stay_near_maxmemory_while_sizes_and_types_shift() {
        const MAX: u64 = 48 * MB;
        // Random eviction fragments the whole heap.
        let limit =
            ["--maxmemory", "48mb", "--maxmemory-policy", "allkeys-random", "--enable-debug-command", "yes"];
        let (master, replica) = (Process::node(&limit), Process::node(&limit));
        let () = replica.run(&["REPLICAOF", "127.0.0.1", &master.port_text()]).unwrap();
        until("it streams", || replica.info("master_link_status") == "up");
        let (empty, mapped) = (status(&master, "RssAnon"), status(&master, "RssFile"));
        assert_eq!(send(&master, values("SET", 500, 48)), 0);
        for (command, bytes) in [
            ("SET", 20_000),
            ("ZADD", 4000),
            ("SET", 150_000),
            ("HSET", 9000),
            ("XADD", 2000),
            ("RPUSH", 30_000),
        ] {
            for part in 0..8 {
                // Write in batches to keep the replication buffer small.
                assert_eq!(send(&master, values(command, bytes + part, 3)), 0);
                assert_eq!(master.run::<u64>(&["WAIT", "1", "0"]).unwrap(), 1);
            }
        }
        for node in [&master, &replica] {
            // The kernel decides how much of the executable is resident.
            let peak = status(node, "VmHWM") - status(node, "RssFile").max(mapped);
            assert!(
                peak < empty + MAX * 115 / 100 + 10 * MB,
                "{} MB, of which {} MB at the start",
                peak / MB,
                empty / MB
            );
            assert!(node.info("active_defrag_hits") != "0");
        }
        assert!(master.info("used_memory").parse::<u64>().unwrap() > MAX * 95 / 100, "the cache is full");
        let digest = |node: &Process| node.run::<String>(&["DEBUG", "DIGEST"]).unwrap();
        until("both have the same data", || digest(&master) == digest(&replica));
    }

    #[test]
    fn a_full_cache_lives_through_a_slow_snapshot_while_large_values_replace_small_ones() {
        let Some(group) = Group::with_memory(LIMIT) else { return };
        let master = Process::node(&[
            "--maxmemory",
            "60mb",
            "--maxmemory-policy",
            "allkeys-random",
            "--rdbcompression",
            "no",
        ]);
        group.take(master.pid());
        assert_eq!(send(&master, values("SET", 500, 60)), 0);
        let slow = Proxy::slow(master.port, Duration::from_millis(2));
        let replica = Process::node(&["--replicaof", "127.0.0.1", &slow.port_text()]);
        until("a snapshot begins", || said(&master, "Starting a snapshot for 1 replica"));
        // Each write evicts hundreds of keys, and each eviction forces a page into the snapshot.
        assert_eq!(send(&master, values("SET", 100_000, 20)), 0);
        until("the replica has it all", || {
            replica.info("master_repl_offset") == master.info("master_repl_offset")
        });
    }
}
