//! Tests of a node that has neither a container limit nor `maxmemory`. A mount namespace replaces `/proc/meminfo`.

use std::process::Command;

use kv_testkit::shard::{accept, config, long_lease, send_map, streaming};
use kv_testkit::{Process, Run as _, eventually, until};
use rustix::process::Signal;

const MOUNT: [&str; 5] =
    ["--map-root-user", "--mount", "sh", "-c", r#"mount --bind "$0" /proc/meminfo && exec "$@""#];

fn set_available(node: &Process, megabytes: u64) {
    std::fs::write(node.dir.path().join("meminfo"), format!("MemAvailable: {} kB\n", megabytes << 10))
        .unwrap();
}

/// Restarts a node on a host that always has 4 MB available, so the node reaches its limit at a size of 36 MB.
fn on_full_host(mut node: Process) -> Option<Process> {
    set_available(&node, 4);
    let file = node.dir.path().join("meminfo").display().to_string();
    let args = [&MOUNT[..], &[&file]].concat();
    let can_mount = Command::new("unshare").args(&args).arg("true").status().is_ok_and(|it| it.success());
    if !can_mount || kv_cgroup::memory(std::path::Path::new("/")).is_some() {
        kv_testkit::skip("it needs a mount namespace, and a cgroup without a memory limit");
        return None;
    }
    node.kill();
    node.spawn_again_through("unshare", &args);
    until("the node answers", || node.try_connect().is_ok());
    Some(node)
}

/// Adds 100 MB, and stops at the first error.
fn fill(node: &Process) -> redis::RedisResult<()> {
    let (value, mut connection) = ("x".repeat(20_000), node.connect());
    let first: u64 = connection.run(&["DBSIZE"])?;
    (first..first + 5000).try_for_each(|number| connection.run(&["SET", &number.to_string(), &value]))
}

fn used_megabytes(node: &Process) -> u64 {
    node.info("used_memory").parse::<u64>().unwrap() >> 20
}

#[test]
fn writes_are_rejected_until_the_host_has_free_memory_again() {
    let Some(node) = on_full_host(Process::node(&[])) else { return };
    // The node may stop early until it reads the file again, because a real host would have had less memory left.
    until("the node is full", || {
        let error = fill(&node).unwrap_err().to_string();
        assert!(error.contains("OOM") && error.contains("the host is almost out of memory"), "{error}");
        used_megabytes(&node) >= 20
    });
    assert!(used_megabytes(&node) < 50, "{}", used_megabytes(&node));
    assert_eq!(node.run::<usize>(&["STRLEN", "0"]), Ok(20_000));
    assert_eq!(node.run::<usize>(&["DEL", "0"]), Ok(1));
    set_available(&node, 1000);
    until("writes are accepted", || fill(&node).is_ok());
}

#[test]
fn a_cache_evicts_keys_instead() {
    let Some(node) = on_full_host(Process::node(&["--maxmemory-policy", "allkeys-lru"])) else { return };
    fill(&node).unwrap();
    assert!(node.info("evicted_keys") != "0" && used_megabytes(&node) < 50, "{}", used_megabytes(&node));
}

#[test]
fn maxmemory_overrides_the_limit_of_the_host() {
    let Some(node) = on_full_host(Process::node(&["--maxmemory", "200mb"])) else { return };
    fill(&node).unwrap();
}

#[test]
fn the_host_of_a_cascading_replica_limits_the_master() {
    let Some(small) = on_full_host(Process::managed("s-0-2", &[])) else { return };
    let (master, middle) = (Process::managed("s-0-0", &[]), Process::managed("s-0-1", &[]));
    let (mut chain, nodes) = (config(1, &master, &[&middle, &small]), [&master, &middle, &small]);
    chain.members[2].parent = Some(middle.report().id);
    for node in nodes {
        accept(node, &chain).unwrap();
    }
    send_map(&nodes, &chain);
    until("the replicas are in sync", || streaming(&middle) && streaming(&small));
    let value = "x".repeat(10 << 20);
    // On a slow host, the replica's report may expire while the data grows.
    let error = eventually("the master stops at the limit", || {
        master.run::<()>(&["FLUSHALL"]).unwrap();
        master.run::<()>(&["SET", "first", &value]).unwrap();
        until("the master has a limit", || master.info("kv_memory_limit") != "0");
        fill(&master).err().filter(|_| used_megabytes(&master) < 50)
    });
    assert!(error.to_string().contains("the host of s-0-1, or of a node"), "{error}");
    assert!(master.log().contains("The host of s-0-1"));
    set_available(&small, 1000);
    until("the limit is lifted", || master.info("kv_memory_limit") == "0");
    fill(&master).unwrap();
}

#[test]
fn a_shortage_on_the_host_of_a_replica_does_not_shrink_a_cache_and_an_unresponsive_replica_sets_no_limit() {
    let Some(replica) = on_full_host(Process::managed("s-0-1", &[])) else { return };
    set_available(&replica, 1000);
    let master = Process::managed("s-0-0", &["--maxmemory-policy", "allkeys-lru"]);
    let (mut pair, nodes) = (config(1, &master, &[&replica]), [&master, &replica]);
    long_lease(&mut pair);
    for node in nodes {
        accept(node, &pair).unwrap();
    }
    send_map(&nodes, &pair);
    until("the replica is in sync", || streaming(&replica));
    until("the master has no limit", || master.info("kv_memory_limit") == "0");
    fill(&master).unwrap();
    until("the replica has the data", || replica.report().offset == master.report().offset);
    set_available(&replica, 1);
    let limit = eventually("the master has a limit", || {
        master.info("kv_memory_limit").parse::<u64>().ok().filter(|limit| *limit > 0)
    });
    for _ in 0..20 {
        master.run::<()>(&["SET", "large", &"x".repeat(1 << 20)]).unwrap();
        master.run::<()>(&["DEL", "large"]).unwrap();
    }
    assert!(limit >= 100_000_000, "{limit}");
    assert!(master.run::<usize>(&["DBSIZE"]).unwrap() > 4700);
    replica.signal(Signal::STOP);
    until("the limit is lifted", || master.info("kv_memory_limit") == "0");
    assert_eq!(master.info("connected_slaves"), "1");
}

#[test]
fn a_full_resync_stops_before_it_exhausts_the_host_and_is_retried() {
    let Some(replica) = on_full_host(Process::node(&[])) else { return };
    let master = Process::node(&["--repl-diskless-sync-delay", "0"]);
    fill(&master).unwrap();
    set_available(&replica, 1);
    replica.run::<()>(&["REPLICAOF", "127.0.0.1", &master.port_text()]).unwrap();
    until("the resync fails", || replica.log().contains("this host has too little memory"));
    assert_eq!(replica.run::<usize>(&["DBSIZE"]), Ok(0));
    set_available(&replica, 1000);
    until("the data arrives", || replica.run::<usize>(&["DBSIZE"]) == Ok(5000));
}
