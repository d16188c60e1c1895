//! Loading and snapshots of an element that is larger than a full node's free memory.

use std::io;

use kv_testkit::{Process, until};

use super::shard::{FULL, MB, Shard};

/// Comma-separated requests that create a value in `k`. `@` is the huge element.
const VALUES: [&str; 10] = [
    "SET k @",
    "HSET k a 1 f @ b 2",
    "HSET k a 1 f @, HEXPIRE k 9999 FIELDS 1 a",
    "HSET k a 1 @ v b 2",
    "RPUSH k a @ b",
    "SADD k 1 @ b",
    "ZADD k 1 a 2 @ 3 b",
    "XADD k 1-1 f @",
    "BF.RESERVE k 0.01 20000000, BF.ADD k a",
    r#"SET k ["\n@",1], JSON.PARSE k"#,
];

fn run_all(shard: &Shard, requests: &str) -> io::Result<()> {
    let (mut client, element) = (shard.client()?, "x".repeat(20 * MB));
    for request in requests.split(", ") {
        client.require(&request.replace('@', &element))?;
    }
    shard.sync()
}

/// Loads a value on a full node in every way. Returns a description of the step that failed.
fn load(directives: &str, value: &str) -> Result<(), String> {
    let Some(mut shard) = Shard::start(&format!("--auto-aof-rewrite-percentage 0 {directives}")) else {
        return Ok(());
    };
    let failed = |step: &'static str| move |error| format!("{value} ({directives}): {step}: {error}");
    // Database 1 is loaded last, when the least memory is free.
    run_all(&shard, &format!("SELECT 1, {value}")).map_err(failed("write"))?;
    let bytes = if directives.is_empty() { FULL } else { 2 * FULL };
    shard.fill_to(bytes).and_then(|()| shard.sync()).map_err(failed("fill"))?;
    let assert_complete = |shard: &Shard| {
        for db in ["db0", "db1"] {
            assert_eq!(shard.replica.info(db), shard.master.info(db), "{value}");
        }
    };
    shard.restart_replica().map_err(failed("replay"))?;
    assert_complete(&shard);
    shard.rewrite_replica().and_then(|()| shard.restart_replica()).map_err(failed("load"))?;
    assert_complete(&shard);
    shard.resync().map_err(failed("resync"))?;
    assert_complete(&shard);
    Ok(())
}

fn load_every_type(directives: &str) {
    let failures: Vec<_> = VALUES.into_iter().filter_map(|value| load(directives, value).err()).collect();
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn a_full_node_restarts_and_resyncs() {
    load("", VALUES[1]).unwrap();
}

#[test]
fn a_key_name_is_limited_to_what_a_full_node_can_load() {
    let longest = "n".repeat(MB);
    load("", &format!("SET {longest} v")).unwrap();
    let Some(shard) = Shard::start("") else { return };
    let mut client = shard.client().unwrap();
    client.require("SET k v").unwrap();
    let script = format!("EVAL return(redis.call('SET',ARGV[1]:rep({}),'v')) 0 n", MB + 1);
    for request in ["SET @ v", "RENAME k @", "MSET a 1 @ 2", "RPUSH @ v", "JSON.SET @ $ 1", &script] {
        let reply = client.run(&request.replace('@', &format!("{longest}n"))).unwrap();
        assert!(reply.contains("the maximum is 1048576 bytes"), "{request}: {reply:.200}");
    }
    assert_eq!(client.run("DBSIZE").unwrap(), ":1");
    assert_eq!(client.run(&format!("DEL {longest}n")).unwrap(), ":0");
    let read = format!("EVAL return(redis.call('EXISTS',KEYS[1])) 1 {longest}n");
    assert_eq!(client.run(&read).unwrap(), ":0");
}

#[test]
fn a_resync_frees_the_old_data_before_it_reads_the_first_value() {
    let Some(shard) = Shard::start("") else { return };
    shard.fill_to(FULL).and_then(|()| shard.sync()).unwrap();
    let () = shard.replica.run(&["REPLICAOF", "NO", "ONE"]).unwrap();
    for request in ["FLUSHALL SYNC", "SETRANGE k 30000000 x"] {
        shard.client().unwrap().require(request).unwrap();
    }
    shard.resync().unwrap();
    assert_eq!(shard.replica.run::<usize>(&["STRLEN", "k"]).unwrap(), 30_000_001);
}

#[test]
fn a_snapshot_does_not_copy_an_element_that_is_removed() {
    for (value, usage, removal) in [
        ("ZADD k 1 @", 54 * MB, "ZREMRANGEBYSCORE k 0 inf"),
        ("RPUSH k a @ b", FULL, "LREM k 0 none, LINSERT k AFTER a c, LTRIM k 0 0"),
        ("RPUSH k a @ b", FULL, "LSET k 1 c"),
    ] {
        let Some(shard) = Shard::start("") else { return };
        run_all(&shard, value).and_then(|()| shard.fill_to(usage)).unwrap();
        shard.sync().and_then(|()| shard.start_slow_snapshots()).unwrap();
        run_all(&shard, removal).expect(removal);
    }
}

#[test]
fn long_elements_are_loaded_unchanged() {
    let long: Vec<u8> = (0..3 * MB).map(|n| b'a' + (n % 23) as u8).collect();
    let long = String::from_utf8(long).unwrap();
    for master in [Process::node, Process::redis].map(|start| start(&["--repl-diskless-sync-delay", "0"])) {
        let cases = [
            ("RPUSH list 1 @ @2 b", "LRANGE list 0 -1"),
            ("HSET hash a 1 f @ @ v b 2", "HMGET hash a f @ b"),
            ("SADD set 1 @ b", "SORT_RO set ALPHA"),
            ("ZADD zset 1 a 1 @ 1 b", "ZRANGE zset 0 -1 WITHSCORES"),
            ("XADD stream 1-1 f @", "XRANGE stream - +"),
        ];
        let run = |node: &Process, request: &str| {
            node.run::<redis::Value>(&request.replace('@', &long).split(' ').collect::<Vec<_>>()).unwrap()
        };
        cases.iter().for_each(|(write, _)| _ = run(&master, write));
        let replica = master.start_replica(&[]);
        for (_, read) in cases {
            assert!(run(&replica, read) == run(&master, read), "{read}");
        }
    }
}

#[test]
fn a_long_json_document_is_loaded_unchanged() {
    let node = Process::node(&[]);
    let numbers: String = (0..400_000).map(|n| format!("{n},")).collect();
    let document = format!(r#"{{"a":[{numbers}"\n{numbers}"],"b":1}}"#);
    let () = node.run(&["JSON.SET", "k", "$", &document]).unwrap();
    let payload: Vec<u8> = node.run(&["DUMP", "k"]).unwrap();
    redis::cmd("RESTORE").arg("l").arg(0).arg(payload).exec(&mut node.connect()).unwrap();
    assert!(node.run::<String>(&["JSON.GET", "l"]).unwrap() == document);
    assert_eq!(node.run::<String>(&["JSON.GET", "l", "$.a[399999]"]).unwrap(), "[399999]");
}

mod long {
    use super::*;

    #[test]
    fn a_full_node_loads_every_type_at_scale() {
        load_every_type("");
    }

    #[test]
    fn a_full_tiered_node_loads_every_type_at_scale() {
        load_every_type("--kv-tiering yes");
    }

    #[test]
    fn a_tiered_node_with_a_full_volume_keeps_memory_to_read_its_longest_record_at_scale() {
        let Some(shard) = Shard::start("--kv-tiering yes --kv-tiering-volume-size 400mb") else { return };
        run_all(&shard, "HSET k f @").unwrap();
        let mut client = shard.client().unwrap();
        let refusal = (0..).find_map(|n| client.require(&format!("SETRANGE {n} 60000 x")).err()).unwrap();
        assert!(refusal.to_string().contains("OOM"), "{refusal}");
        let replica = Process::node(&["--replicaof", "127.0.0.1", &shard.master.port_text()]);
        until("a new replica has all keys", || {
            replica.run::<usize>(&["DBSIZE"]) == Ok(shard.master.run(&["DBSIZE"]).unwrap())
        });
    }
}
