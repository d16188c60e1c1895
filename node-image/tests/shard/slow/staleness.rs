//! `replica-max-staleness`: a replica with stale data redirects readers to the master.

use std::time::{Duration, Instant};

use kv_testkit::shard::Shard;
use kv_testkit::wire::Wire;
use kv_testkit::{Process, Run, until};
use redis::RedisResult;
use rustix::process::Signal;

const BOUND: &[&str] = &["--replica-max-staleness", "2000"];

fn get(node: &Process) -> RedisResult<Option<String>> {
    let mut connection = node.connect();
    // Ignore errors, since a standalone node does not need READONLY.
    let _: RedisResult<()> = connection.run(&["READONLY"]);
    connection.run(&["GET", "a"])
}

fn code(node: &Process) -> Option<String> {
    get(node).err().and_then(|error| error.code().map(str::to_owned))
}

#[test]
fn clients_of_a_cluster_are_sent_to_the_master() {
    let shard = Shard::with(BOUND, 2, |_| {});
    let () = shard.master().run(&["SET", "a", "1"]).unwrap();
    until("the replica answers", || get(&shard.nodes[1]).is_ok_and(|found| found.as_deref() == Some("1")));
    // Even without writes, the replica's data counts as fresh.
    let age = || shard.nodes[1].info("kv_data_age_ms").parse::<u64>().unwrap();
    until("idle for longer than the bound", || shard.nodes[1].report().uptime_ms > 4000);
    let mut fresh_since = Instant::now();
    until("its data stay new enough for longer than the bound", || {
        if age() >= 2000 || get(&shard.nodes[1]).is_err() {
            fresh_since = Instant::now();
        }
        fresh_since.elapsed() > Duration::from_secs(3)
    });

    shard.signal(&[0], Signal::STOP);
    let mut client = Wire::connect(&shard.nodes[1]);
    assert_eq!(client.run("READONLY"), "+OK");
    until("it is too old", || client.run("GET a").starts_with("-MOVED 15495 127.0.0.1:"));
    assert!(client.run("DBSIZE").starts_with("-MASTERDOWN "));
    assert!(client.run("SUBSCRIBE c").contains("subscribe"), "messages are no reads");
    shard.signal(&[0], Signal::CONT);
    until("it has caught up", || get(&shard.nodes[1]).is_ok());
    assert_eq!(shard.master().info("kv_data_age_ms"), "", "a master has no age");
}

#[test]
fn a_replica_by_replicaof_goes_by_its_parent_s_pings() {
    let master = Process::node(&["--repl-ping-replica-period", "1"]);
    let port = master.port_text();
    let args = [&["--replicaof", "127.0.0.1", &port], BOUND].concat();
    let replica = Process::node(&args);
    let () = master.run(&["SET", "a", "1"]).unwrap();
    until("it answers", || get(&replica).is_ok_and(|found| found.is_some()));
    master.signal(Signal::STOP);
    until("it is too old", || code(&replica).as_deref() == Some("MASTERDOWN"));
    let () = replica.run(&["CONFIG", "SET", "replica-max-staleness", "0"]).unwrap();
    assert!(get(&replica).is_ok(), "without a bound it answers");
    let () = replica.run(&["CONFIG", "SET", "replica-max-staleness", "2000"]).unwrap();
    assert_eq!(code(&replica).as_deref(), Some("MASTERDOWN"));
    master.signal(Signal::CONT);
    until("it answers again", || get(&replica).is_ok());
}
