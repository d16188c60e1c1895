//! Tests that snapshots finish, and are written and loaded in bounded memory, whatever happens to the data meanwhile.

use kv_protocol::backup::stream::SnapshotStart;
use kv_testkit::cgroup::Group;
use kv_testkit::shard::{Shard, long_lease, streaming};
use kv_testkit::tiering::{
    ALL_COLD, KEYS, TIERED, check, configure, damage, digest, fill_large, number, until_all_cold, write,
};
use kv_testkit::{Process, until};

use crate::shard::stream::Reader;

const MB: u64 = 1 << 20;
const COMMON: [&str; 4] = ["--repl-diskless-sync-delay", "0", "--enable-debug-command", "yes"];

fn node(args: &[&str]) -> Process {
    Process::node(&[&COMMON, args].concat())
}

fn shard(args: &[&str], replicas: usize) -> Shard {
    Shard::with(&[&COMMON, args].concat(), replicas, long_lease)
}

/// Runs commands that are separated by semicolons.
fn run(node: &Process, commands: &str) {
    let mut connection = node.connect();
    for command in commands.split(';') {
        redis::Cmd::new().arg(command.split_whitespace().collect::<Vec<_>>()).exec(&mut connection).unwrap();
    }
}

/// Runs a command `count` times, with `#` replaced by a counter and `$` by a unique value of 20 kB.
fn repeat(node: &Process, count: usize, command: &str) {
    let (mut connection, padding) = (node.connect(), "v".repeat(20_000));
    for batch in (0..count).collect::<Vec<_>>().chunks(20) {
        let mut pipe = redis::pipe();
        for n in batch {
            let word = |word: &str| {
                if word == "$" { format!("{n}{padding}") } else { word.replace('#', &n.to_string()) }
            };
            let words: Vec<_> = command.split(' ').map(word).collect();
            pipe.cmd(&words[0]).arg(&words[1..]).ignore();
        }
        pipe.exec(&mut connection).unwrap();
    }
}

/// Asserts a limit on the peak resident memory, excluding the executable.
#[track_caller]
fn assert_peak(node: &Process, megabytes: u64, what: &str) {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let field = |name| -> u64 {
        status.split_once(name).unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
    };
    let peak = (field("VmHWM:") - field("RssFile:")) / 1024;
    assert!(peak <= megabytes, "{what}: the peak is {peak} MB");
}

fn until_equal(replica: &Process, master: &Process) {
    let offset = number(master, "master_repl_offset");
    until("the replica has caught up", || {
        replica.info("master_link_status") == "up" && number(replica, "master_repl_offset") >= offset
    });
    assert_eq!(digest(replica), digest(master));
}

/// Takes a backup snapshot that is not read until `meanwhile` returns, and loads it into a node started with `args`.
fn back_up(master: &Process, args: &[&str], meanwhile: impl FnOnce()) -> Process {
    let (mut reader, mut file) = (Reader::of(master), Vec::new());
    let start: SnapshotStart = reader.json("SNAPSHOT", &[]);
    meanwhile();
    loop {
        let (is_last, bytes): (bool, Vec<u8>) = reader.query("NEXT", &start.id).unwrap();
        file.extend(bytes);
        if is_last {
            break;
        }
    }
    let mut copy = node(args);
    copy.kill();
    std::fs::write(copy.dir.path().join("dump.rdb"), file).unwrap();
    copy.restart();
    copy
}

#[test]
fn flushes_and_swaps_abort_neither_a_full_resync_nor_a_rewrite() {
    for tiering in [&[][..], &TIERED] {
        let mut master = node(&[tiering, &["--appendonly", "yes"]].concat());
        let fill = || {
            write(&master, 0..KEYS, 0);
            run(&master, "SWAPDB 0 1");
            fill_large(&master, 0..500);
            until("no rewrite is running", || master.info("aof_rewrite_in_progress") == "0");
            configure(&master, "rdb-key-save-delay", "100000000");
        };
        fill();
        let replica = node(&["--replicaof", "127.0.0.1", &master.port_text()]);
        until("a snapshot has started", || {
            master.info("rdb_bgsave_in_progress") == "1" || master.info("aof_rewrite_in_progress") == "1"
        });
        run(&master, "SWAPDB 0 1; FLUSHDB; SET new 1; CONFIG SET rdb-key-save-delay 0");
        until_equal(&replica, &master);
        assert_eq!(master.info("sync_full"), "1");

        run(&master, "FLUSHALL");
        fill();
        until("the rewrite has started", || {
            master.run::<()>(&["BGREWRITEAOF"]).is_err() && master.info("aof_rewrite_in_progress") == "1"
        });
        run(&master, "FLUSHALL; SET last 1; CONFIG SET rdb-key-save-delay 0");
        until("the rewrite has finished", || master.info("aof_rewrite_in_progress") == "0");
        assert!(!master.log().contains("aborted"), "{}", master.log());
        master.stop();
        master.restart();
        assert_eq!(master.run::<Vec<String>>(&["KEYS", "*"]).unwrap(), ["last"]);
    }
}

#[test]
fn saving_does_not_copy_a_huge_element() {
    save_huge_elements(&["HSET big field", "SADD big", "ZADD big 1", "RPUSH big"]);
}

fn save_huge_elements(commands: &[&str]) {
    let element = "e".repeat(20 << 20);
    for command in commands {
        let mut node = node(&[]);
        let () = node.run(&command.split(' ').chain([&*element]).collect::<Vec<_>>()).unwrap();
        until("the request has been freed", || node.resident() < 28 * MB);
        // This resets the peak.
        std::fs::write(format!("/proc/{}/clear_refs", node.pid()), "5").unwrap();
        run(&node, "SAVE; BGSAVE; RENAME big other");
        until("the snapshot has finished", || node.info("rdb_saves") == "2");
        assert_peak(&node, 38, command);
        node.kill();
        node.restart();
        assert!(node.run::<u64>(&["MEMORY", "USAGE", "big"]).unwrap() > 20 * MB);
    }
}

#[test]
fn scripts_that_modify_cold_hashes_during_a_rewrite_do_not_copy_them() {
    let node = node(&["--kv-tiering", "yes", "--maxmemory", "8mb", "--appendonly", "yes"]);
    repeat(&node, 2000, "HSET job:# data $");
    configure(&node, "rdb-key-save-delay", "100000000");
    until("a rewrite is running", || node.run::<()>(&["BGREWRITEAOF"]).is_err());
    let () = node
        .run(&["EVAL", "for n = 0, 1999 do redis.call('hset', 'job:' .. n, 'taken', 1) end", "0"])
        .unwrap();
    assert_peak(&node, 26, "rewriting");
}

#[test]
fn writes_wait_for_a_backup_snapshot_when_they_have_filled_the_volume() {
    let shard = shard(&[&TIERED[..], &["--kv-tiering-volume-size", "16mb"]].concat(), 0);
    let master = shard.master();
    write(master, 0..KEYS, 0);
    std::thread::scope(|scope| {
        let copy = back_up(master, &[], || {
            scope.spawn(|| (1..=2).for_each(|version| write(master, 0..KEYS, version)));
            until("the volume is full", || number(master, "tiering_disk_bytes") > 16 * MB / 10 * 9);
        });
        check(&copy, 0..KEYS, 0);
    });
}

#[test]
fn a_full_resync_near_the_output_limit_throttles_writes_without_stopping_them() {
    let mut shard =
        shard(&["--client-output-buffer-limit", "replica 4mb 0 0", "--repl-backlog-size", "1mb"], 1);
    shard.nodes[1].kill();
    write(shard.master(), 0..10, 0);
    shard.master().control(&["CONFIG", r#"{"rdb-key-save-delay": "100000000"}"#]).unwrap();
    shard.nodes[1].restart();
    let master = shard.master();
    until("the resync has started", || master.info("rdb_bgsave_in_progress") == "1");
    let resyncs = master.info("sync_full");
    let () = master.run(&["SET", "large", &"v".repeat(3_500_000)]).unwrap();
    until("writes are throttled", || number(master, "paused_replica_lag_milliseconds") > 0);
    run(master, "SET first 1; SET second 2");
    master.control(&["CONFIG", r#"{"rdb-key-save-delay": "0"}"#]).unwrap();
    until_equal(&shard.nodes[1], master);
    assert_eq!(master.info("sync_full"), resyncs);
}

#[test]
fn a_failed_snapshot_names_all_damaged_keys_and_deleting_them_heals_the_node() {
    let node = node(&[&ALL_COLD[..], &["--save", "3600 1"]].concat());
    write(&node, 0..10, 0);
    until_all_cold(&node);
    [3, 7].into_iter().for_each(|n| damage(&node, n, 0));
    run(&node, "BGSAVE");
    until("the snapshot fails", || node.info("rdb_last_bgsave_status") == "err");
    let error = node.run::<()>(&["SET", "other", "1"]).unwrap_err().to_string();
    assert!(error.contains(r#"delete "key:3" in database 0, "key:7" in database 0"#), "{error}");
    run(&node, "DEL key:3; DEL key:7; SAVE; SET other 1");
}

#[test]
fn a_replica_without_disk_space_keeps_the_only_other_copy() {
    let master = node(&[]);
    let replica = node(&[&TIERED[..], &["--appendonly", "yes"]].concat());
    write(&master, 0..KEYS, 1);
    write(&replica, 0..KEYS, 0);
    run(&replica, &format!("CONFIG SET kv-tiering-volume-size 12mb; REPLICAOF 127.0.0.1 {}", master.port));
    until("the resync is refused", || replica.info("kv_link_error").contains("expand the volume"));
    check(&replica, (0..KEYS).step_by(50), 0);
    configure(&replica, "kv-tiering-volume-size", "100mb");
    until_equal(&replica, &master);
}

#[test]
fn the_only_replica_of_a_healthy_master_resyncs_on_a_volume_of_twice_the_data() {
    let mut shard = shard(&[&TIERED[..], &["--appendonly", "yes"]].concat(), 1);
    write(shard.master(), 0..KEYS, 0);
    until_equal(&shard.nodes[1], shard.master());
    shard.nodes[1].stop();
    configure(shard.master(), "client-output-buffer-limit", "replica 1mb 0 0");
    write(shard.master(), 0..KEYS, 1);
    shard.nodes[1].restart_with(&["--kv-tiering-volume-size", "13mb"]);
    let replica = &shard.nodes[1];
    until_equal(replica, shard.master());
    assert!(replica.log().contains("deleting the old data first"), "{}", replica.log());
}

#[test]
fn a_node_that_missed_the_switch_to_tiering_starts_in_a_smaller_container() {
    let Some(group) = Group::with_memory(48 * MB) else { return };
    let mut shard = shard(&["--appendonly", "yes", "--auto-aof-rewrite-percentage", "0"], 1);
    repeat(shard.master(), 3000, "SET # $");
    until("the replica has caught up", || shard.nodes[1].report().keys == 3000);
    shard.nodes[1].stop();
    shard.master().control(&["CONFIG", r#"{"kv-tiering": "yes", "maxmemory": "16mb"}"#]).unwrap();
    until("the master has spilled", || number(shard.master(), "used_memory_dataset") < 16 * MB);
    shard.nodes[1].spawn_again();
    let replica = &shard.nodes[1];
    group.take(replica.pid());
    until("it has loaded its data", || {
        replica.try_connect().is_ok() && replica.run::<()>(&["PING"]).is_ok() && streaming(replica)
    });
    assert_eq!(replica.info("tiering_enabled"), "1");
    until("it has all keys", || replica.report().keys == 3000);
    assert!(replica.log().contains("loaded from append only file: 3000 keys"), "{}", replica.log());
}

mod long {
    use super::*;

    #[test]
    fn a_stalled_snapshot_does_not_keep_replaced_data_in_memory() {
        for (fill, change, refill) in [
            ("SET # $", "FLUSHDB", "SET new# $"),
            ("HSET big # $", "PING", "HSET big # new"),
            ("HSET big # $", "DEL big", "SET # $"),
            ("RPUSH big $", "LTRIM big 0 1", "SET # $"),
            ("XADD big * field $", "FLUSHALL", "SET # $"),
            ("SETRANGE big 16000000 old", "SETRANGE big 15000000 new", "PING"),
        ] {
            let shard = shard(&["--maxmemory", "20mb"], 0);
            let master = shard.master();
            repeat(master, 800, fill);
            let before = digest(master);
            let copy = back_up(master, &[], || {
                run(master, change);
                repeat(master, 800, refill);
            });
            assert_peak(master, 31, &format!("{fill}, {change}, {refill}"));
            assert_peak(&copy, 27, &format!("loading {fill}"));
            assert_eq!(digest(&copy), before, "{fill}, {change}, {refill}");
        }
    }

    /// Needs an optimised build: a debug node's peak is either 24 or 39 MB, depending on timing.
    #[test]
    fn saving_does_not_copy_a_huge_stream_entry_at_scale() {
        save_huge_elements(&["XADD big * field"]);
    }

    #[test]
    fn a_flushed_tiered_database_is_backed_up_and_loaded_in_bounded_memory() {
        let shard = shard(&TIERED, 0);
        let master = shard.master();
        repeat(master, 1500, "HSET big # $");
        write(master, 0..KEYS, 0);
        let copy = back_up(master, &TIERED, || run(master, "FLUSHDB"));
        assert_peak(master, 20, "saving");
        assert_peak(&copy, 20, "loading");
        check(&copy, 0..KEYS, 0);
        assert_eq!(copy.run::<u64>(&["HLEN", "big"]).unwrap(), 1500);
        until("the disk space is reclaimed", || number(master, "tiering_disk_bytes") < MB);
    }
}
