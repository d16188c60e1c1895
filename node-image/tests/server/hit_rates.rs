//! The estimated hit rates for other values of `maxmemory`, compared with real runs.

use redis::Connection;

use crate::support::Process;

const KEYS: usize = 40_000;
const REQUESTS: usize = 100_000;
const BATCH: usize = 100;

/// Reads skewed keys and writes those that are missing.
fn use_as_cache(connection: &mut Connection) {
    let (mut random, value) = (fastrand::Rng::with_seed(1), "x".repeat(500));
    for _ in 0..REQUESTS / BATCH {
        let keys = Vec::from_iter((0..BATCH).map(|_| (random.f64().powi(4) * KEYS as f64) as usize));
        let found: Vec<Option<String>> = redis::cmd("MGET").arg(&keys).query(connection).unwrap();
        let missing = keys.iter().zip(found).filter(|(_, found)| found.is_none());
        let pairs = Vec::from_iter(missing.map(|(key, _)| (key, &value)));
        if !pairs.is_empty() {
            redis::cmd("MSET").arg(pairs).exec(connection).unwrap();
        }
    }
}

/// Returns a cache that has served the workload, and its hit rate.
fn run(policy: &str, maxmemory: &str) -> (Process, f64) {
    let node = Process::node(&["--maxmemory", maxmemory, "--maxmemory-policy", policy]);
    use_as_cache(&mut node.connect());
    let rate = node.info("keyspace_hits").parse::<f64>().unwrap() / REQUESTS as f64;
    (node, rate)
}

#[test]
fn the_estimate_for_twice_the_memory_is_near_a_real_run() {
    for policy in ["allkeys-lru", "allkeys-lfu"] {
        let ((node, actual), (_, doubled)) = (run(policy, "2mb"), run(policy, "4mb"));
        let [half, twice, four_times] = ["half", "2x", "4x"]
            .map(|size| node.info(&format!("kv_estimated_hit_rate_{size}")).parse::<f64>().unwrap());
        let rates = format!("{policy}: {half} {actual} {twice} {four_times}, and {doubled} in a real run");
        assert!(doubled > actual + 0.06 && (twice - doubled).abs() < 0.03, "{rates}");
        assert!(half < actual && twice < four_times && four_times < 1.0, "{rates}");
    }
}

#[test]
fn more_memory_gains_nothing_for_keys_that_were_deleted_or_have_expired() {
    let node = Process::node(&["--maxmemory", "1mb", "--maxmemory-policy", "allkeys-lru"]);
    let (mut connection, value) = (node.connect(), "x".repeat(500));
    let mut for_each_key = |words: &[&str]| {
        let mut pipe = redis::pipe();
        (0..4000).for_each(|key| _ = pipe.cmd(words[0]).arg(key).arg(&words[1..]).ignore());
        pipe.exec(&mut connection).unwrap();
    };
    for_each_key(&["SET", &value]);
    for_each_key(&["DEL"]);
    for_each_key(&["GET"]);
    assert_eq!(node.info("kv_estimated_hits_4x"), "0");
    for_each_key(&["SET", &value, "PX", "1000"]);
    crate::support::until("all keys expire", || node.run::<usize>(&["DBSIZE"]).unwrap() == 0);
    for_each_key(&["GET"]);
    assert_eq!(node.info("kv_estimated_hits_4x"), "0");
    for_each_key(&["SET", &value]);
    let () = node.run(&["FLUSHALL"]).unwrap();
    for_each_key(&["GET"]);
    assert_eq!(node.info("kv_estimated_hits_4x"), "0");
    for_each_key(&["SET", &value]);
    for_each_key(&["GET"]);
    assert!(node.info("kv_estimated_hits_4x").parse::<usize>().unwrap() > 3600);
    let () = node.run(&["CONFIG", "RESETSTAT"]).unwrap();
    assert_eq!(node.info("kv_estimated_hits_4x"), "0");
}

#[test]
fn the_idle_time_is_an_error_unless_it_is_recorded() {
    let node = Process::node(&[]);
    let idle = || node.run::<u64>(&["OBJECT", "IDLETIME", "k"]).map_err(|error| error.to_string());
    let () = node.run(&["SET", "k", "v"]).unwrap();
    assert!(idle().unwrap_err().contains("not tracked"));
    let () = node.run(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]).unwrap();
    assert!(idle().is_err(), "the key has not been used since");
    let () = node.run(&["APPEND", "k", "v"]).unwrap();
    assert!(idle().unwrap() < 60);
    let _: u8 = node.run(&["COPY", "k", "copy"]).unwrap();
    assert!(node.run::<u64>(&["OBJECT", "IDLETIME", "copy"]).unwrap() < 60);

    let () = node.run(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]).unwrap();
    let _: String = node.run(&["GET", "k"]).unwrap();
    let () = node.run(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]).unwrap();
    crate::support::until("the last recorded access is out of date", || idle().is_err());
}

#[test]
fn misses_on_a_key_that_never_existed_are_no_gain() {
    let (node, _) = run("allkeys-lru", "2mb");
    let before = node.info("kv_estimated_hits_4x").parse::<usize>().unwrap();
    let mut connection = node.connect();
    for key in 0..200 {
        redis::cmd("MGET").arg(["absent"; 100].as_slice()).arg(key * 100).exec(&mut connection).unwrap();
    }
    assert!(node.info("kv_estimated_hits_4x").parse::<usize>().unwrap() < before + 1000);
}

#[test]
fn an_edit_counts_as_one_access() {
    let node = Process::node(&[
        "--maxmemory-policy",
        "allkeys-lfu",
        "--lfu-log-factor",
        "0",
        "--lfu-decay-time",
        "0",
    ]);
    let () = node.run(&["SET", "k", "v"]).unwrap();
    for edit in [
        &["APPEND", "k", "v"][..],
        &["SETRANGE", "k", "0", "w"],
        &["BITFIELD", "k", "INCRBY", "u8", "0", "1"],
    ] {
        let _: redis::Value = node.run(edit).unwrap();
    }
    assert_eq!(node.run::<u8>(&["OBJECT", "FREQ", "k"]).unwrap(), 8);
}
