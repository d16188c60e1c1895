//! Tests that a restarted replica resumes from the offset in its files.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kv_protocol::control::DataState;
use kv_testkit::shard::{Shard, accept, config, send_map, streaming};
use kv_testkit::{Process, Run, until};

const DURABLE: [&str; 2] = ["--appendonly", "yes"];

/// Writes to the master until the returned closure is called.
fn writes(port: u16) -> impl FnOnce() -> u64 {
    let stop = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&stop);
    let writer = std::thread::spawn(move || {
        let mut connection = redis::Client::open(("127.0.0.1", port)).unwrap().get_connection().unwrap();
        let mut count = 0;
        while !seen.load(Ordering::Relaxed) {
            let value = "x".repeat(1000);
            let mut pipe = redis::pipe();
            for n in 0..20 {
                pipe.cmd("SET").arg(format!("key:{}", (count + n) % 5000)).arg(&value).ignore();
            }
            pipe.exec(&mut connection).unwrap();
            count += 20;
            std::thread::sleep(std::time::Duration::from_millis(2)); // throttles the load
        }
        count
    });
    move || {
        stop.store(true, Ordering::Relaxed);
        writer.join().unwrap()
    }
}

fn assert_same(master: &Process, replica: &Process) {
    until("the replica has everything", || master.report().offset == replica.report().offset);
    let digest = |node: &Process| node.run::<String>(&["DEBUG", "DIGEST"]).unwrap();
    assert_eq!(digest(master), digest(replica));
}

#[test]
fn a_replica_of_a_shard_goes_on_where_it_stood_while_others_write() {
    // The backlog is smaller than the data in flight to the replica at any time.
    let args = ["--enable-debug-command", "yes", "--repl-backlog-size", "16kb"];
    let mut shard = Shard::with(&[&DURABLE[..], &args].concat(), 1, |_| {});
    let stop = writes(shard.master().port);
    for killed in [false, true] {
        until("there is something to lose", || shard.nodes[1].report().keys > 100);
        if killed {
            shard.nodes[1].kill()
        } else {
            shard.nodes[1].stop()
        }
        shard.nodes[1].restart();
        until("it follows again", || streaming(&shard.nodes[1]));
        let report = shard.nodes[1].report();
        assert_eq!((report.full_syncs, report.partial_syncs), (0, 1), "{}", shard.nodes[1].log());
        until("its data count in an election again", || shard.nodes[1].report().data == DataState::Live);
    }
    assert!(stop() > 0);
    assert_same(&shard.nodes[0], &shard.nodes[1]);
}

#[test]
fn a_master_that_comes_back_as_a_replica_goes_on_unless_it_wrote_what_nobody_got() {
    let args = [&DURABLE[..], &["--enable-debug-command", "yes"]].concat();
    let Shard { mut nodes, .. } = Shard::with(&args, 1, |_| {});
    let () = nodes[0].run(&["SET", "a", "1"]).unwrap();
    until("the write arrives", || nodes[1].report().offset == nodes[0].report().offset);
    for (epoch, tail) in [(2, false), (3, true)] {
        let (old, new) = if epoch == 2 { (0, 1) } else { (1, 0) };
        if tail {
            nodes[new].kill();
            let () = nodes[old].run(&["SET", "tail", "lost"]).unwrap();
        }
        nodes[old].kill();
        if tail {
            nodes[new].restart(); // no running node has the last write
        }
        nodes[new].control(&["PREPARE", "uid", "0", &epoch.to_string(), "ENDED"]).unwrap();
        nodes[old].restart();
        nodes[old].control(&["PREPARE", "uid", "0", &epoch.to_string(), "ENDED"]).unwrap();
        let next = config(epoch, &nodes[new], &[&nodes[old]]);
        accept(&nodes[new], &next).unwrap();
        accept(&nodes[old], &next).unwrap();
        send_map(&[&nodes[0], &nodes[1]], &next);
        until("the old master follows", || streaming(&nodes[old]));
        let () = nodes[new].run(&["SET", "b", &epoch.to_string()]).unwrap();
        assert_same(&nodes[new], &nodes[old]);
        if !tail {
            assert_eq!(nodes[old].report().full_syncs, 0, "{}", nodes[old].log());
        }
    }
}

#[test]
fn a_replica_by_replicaof_goes_on_too_in_the_database_that_the_stream_is_in() {
    let master = Process::node(&["--enable-debug-command", "yes"]);
    let mut args = vec!["--replicaof", "127.0.0.1"];
    let port = master.port_text();
    args.extend([port.as_str(), "--enable-debug-command", "yes"]);
    args.extend(DURABLE);
    let mut replica = Process::node(&args);
    let mut client = master.connect();
    let () = client.run(&["SELECT", "3"]).unwrap();
    let () = client.run(&["SET", "a", "1"]).unwrap();
    until("the write arrives", || replica.info("db3").starts_with("keys=1,"));
    replica.stop();
    let () = client.run(&["SET", "b", "1"]).unwrap();
    replica.restart();
    until("the next one does", || replica.info("db3").starts_with("keys=2,"));
    assert_eq!((replica.info("kv_full_syncs"), replica.info("kv_partial_syncs")), ("0".into(), "1".into()));
}

/// The first AOF is created from a snapshot, so it does not start in the stream's selected database.
#[test]
fn a_replica_that_begins_an_append_only_file_stays_in_its_database() {
    let master = Process::node(&[]);
    let mut replica = Process::node(&["--replicaof", "127.0.0.1", &master.port_text()]);
    let mut client = master.connect();
    let () = client.run(&["SELECT", "3"]).unwrap();
    let mut keys = 0;
    let mut write = |replica: &Process| {
        keys += 1;
        let () = client.run(&["SET", &format!("key:{keys}"), "1"]).unwrap();
        let expected = format!("keys={keys},");
        until("the write arrives in its database", || replica.info("db3").starts_with(&expected));
    };
    write(&replica);
    let () = replica.run(&["SAVE"]).unwrap();
    for _ in 0..2 {
        replica.stop();
        replica.restart_with(&DURABLE);
        write(&replica);
        assert_eq!((replica.info("kv_full_syncs"), replica.info("db0")), ("0".into(), String::new()));
    }
}

#[test]
fn a_rewrite_without_appendonly_writes_the_data_of_its_moment() {
    let mut node = Process::node(&[]);
    for rewrites in ["1", "2"] {
        let () = node.run(&["SET", "k", rewrites]).unwrap();
        let () = node.run(&["BGREWRITEAOF"]).unwrap();
        let () = node.run(&["SET", "k", "later"]).unwrap();
        until("the files are written", || node.info("aof_rewrites") == rewrites);
    }
    assert_eq!([node.info("aof_enabled"), node.info("aof_rewrite_in_progress")], ["0", "0"]);
    node.kill();
    node.restart_with(&["--appendonly", "yes"]);
    assert_eq!(node.run::<String>(&["GET", "k"]).unwrap(), "2");
}

mod long {
    use super::*;

    #[test]
    fn the_more_data_there_are_the_more_a_replica_may_miss_as_far_as_it_is_fed_then() {
        let value = "x".repeat(1 << 20);
        let limits = ["--repl-backlog-size", "16kb", "--client-output-buffer-limit", "replica 3mb 1mb 60"];
        let mut shard = Shard::with(&[&DURABLE[..], &limits].concat(), 1, |_| {});
        let mut master = shard.master().connect();
        let write = |master: &mut redis::Connection, keys: u32| {
            for key in 0..keys {
                let () = redis::cmd("SET").arg(key).arg(&value).query(master).unwrap();
            }
        };
        // One sixteenth of this dataset is 4 MB, which exceeds the hard output buffer limit.
        write(&mut master, 64);
        for (missed, is_full) in [(2, false), (4, true)] {
            until("the master knows that the replica has everything on its disk", || {
                let wait = redis::cmd("WAITAOF").arg(&[0, 1, 1000]).query::<[u64; 2]>(&mut master);
                wait.unwrap()[1] == 1
            });
            shard.nodes[1].stop();
            write(&mut master, missed);
            shard.nodes[1].restart();
            until("it follows again", || streaming(&shard.nodes[1]));
            let report = shard.nodes[1].report();
            assert_eq!(report.full_syncs > 0, is_full, "{missed} MB were missed: {}", shard.nodes[1].log());
        }
    }
}
