//! The estimated hit rates for other values of `maxmemory`, compared with real runs.

use kv_testkit::Process;
use redis::Connection;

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
    kv_testkit::until("all keys expire", || node.run::<usize>(&["DBSIZE"]).unwrap() == 0);
    for_each_key(&["GET"]);
    assert_eq!(node.info("kv_estimated_hits_4x"), "0");
    for_each_key(&["SET", &value]);
    let () = node.run(&["FLUSHALL"]).unwrap();
    for_each_key(&["GET"]);
    assert_eq!(node.info("kv_estimated_hits_4x"), "0");
    for_each_key(&["SET", &value]);
    let mut other = node.connect();
    redis::pipe().cmd("SELECT").arg(5).set("other", 1).cmd("FLUSHDB").exec(&mut other).unwrap();
    for_each_key(&["GET"]);
    assert!(node.info("kv_estimated_hits_4x").parse::<usize>().unwrap() > 3600);
    let () = node.run(&["CONFIG", "RESETSTAT"]).unwrap();
    assert!(!node.run::<String>(&["INFO", "stats"]).unwrap().contains("kv_estimated_hit_rate"));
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
    kv_testkit::until("the last recorded access is out of date", || idle().is_err());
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
fn a_command_counts_as_one_access() {
    let node = Process::node(&[
        "--maxmemory-policy",
        "allkeys-lfu",
        "--lfu-log-factor",
        "0",
        "--lfu-decay-time",
        "0",
    ]);
    let run = |line: &str| node.run::<redis::Value>(&Vec::from_iter(line.split(' '))).unwrap();
    let cases = [
        ("SET k 1", "APPEND k 1, SETRANGE k 0 2, INCR k, INCRBYFLOAT k 1, BITFIELD k INCRBY u8 0 1, SET k v"),
        ("SET k v", "SET k v NX, SET k v XX, SET k v GET, SETNX k v, MSETNX k v, COPY k copy, EXPIRE k 900"),
        ("RPUSH k a b c d e f g h", "LPOP k, RPOP k 1, BLPOP k 1, LMPOP 1 k LEFT, LTRIM k 0 9, LREM k 1 z"),
        ("RPUSH k a b c", "LPUSHX k a, LSET k 0 a, LINSERT k BEFORE a z, LMOVE k list LEFT LEFT"),
        ("HSET k a 1 b 2", "HDEL k b, HINCRBY k a 1, HSETEX k EX 900 FIELDS 1 c 1, HEXPIRE k 900 FIELDS 1 a"),
        ("SADD k a b c d", "SREM k a, SMOVE k set b, SPOP k, SUNIONSTORE k set"),
        ("ZADD k 1 a 2 b 3 c 4 d 5 e", "ZREM k a, ZPOPMIN k, ZREMRANGEBYRANK k 0 0, ZUNIONSTORE k 1 set"),
        ("XGROUP CREATE k g 0 MKSTREAM", "XADD k MAXLEN 9 * a 1, XTRIM k MAXLEN 9, XAUTOCLAIM k g c 0 0"),
        ("PFADD k a", "PFADD k b, PFCOUNT k"),
    ];
    for (creation, commands) in cases {
        run("DEL k");
        for (line, count) in [creation].into_iter().chain(commands.split(", ")).zip(5..) {
            run(line);
            assert_eq!(run("OBJECT FREQ k"), redis::Value::Int(count), "after {line}");
        }
    }
    // The frequency belongs to the key, and follows a rename.
    for (commands, count) in [
        ("SET old v, GET old, GET old, RENAME old k", 8),
        ("SET old v, RENAME old k", 6),
        ("CLIENT NO-TOUCH ON, SUNIONSTORE k set, CLIENT NO-TOUCH OFF", 6),
        ("MOVE k 1, SELECT 1, MOVE k 0", 8),
    ] {
        let mut pipeline = redis::pipe();
        for line in commands.split(", ") {
            pipeline.add_command(redis::Cmd::new().arg(Vec::from_iter(line.split(' '))).clone());
        }
        pipeline.exec(&mut node.connect()).unwrap();
        assert_eq!(run("OBJECT FREQ k"), redis::Value::Int(count), "after {commands}");
    }
}
