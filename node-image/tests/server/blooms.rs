//! Bloom filters.

use kv_testkit::pair::Pair;
use kv_testkit::wire::{Wire, expect};
use kv_testkit::{Process, until};
use kv_types::slot::{SlotSet, key_slot};

#[test]
fn filters_are_created_filled_and_described() {
    let script = r#"BF.EXISTS b x -> :0
        BF.INFO b -> -ERR not found
        BF.INSERT b NOCREATE ITEMS x -> -ERR not found
        BF.ADD b x -> :1
        BF.MADD b x y -> *[:0 :1]
        BF.MEXISTS b x y z -> *[:1 :1 :0]
        BF.INFO b -> *[+Capacity :100 +Size :384 +Number of filters :1 +Number of items inserted :2 +Expansion rate :2 +Error rate "0.01" +Tightening ratio "0.5" +Max scaled capacity :26214300]
        TYPE b -> +bloomfltr
        GET b -> -WRONGTYPE Operation against a key holding the wrong kind of value
        BF.RESERVE b 0.1 10 -> -ERR item exists
        BF.RESERVE c 1 10 -> -ERR (0 < error rate range < 1)
        BF.RESERVE c 0.1 0 -> -ERR (capacity should be larger than 0)
        BF.RESERVE c 1e-300 9223372036854775807 -> -ERR operation exceeds bloom object memory limit
        BF.INSERT c VALIDATESCALETO 26214301 -> -ERR provided VALIDATESCALETO causes bloom object to exceed memory limit
        BF.INSERT c CAPACITY 2 ERROR 1e-9 NONSCALING ITEMS 1 2 3 4 -> *[:1 :1 -ERR non scaling filter is full]
        BF.ADD c 5 -> -ERR non scaling filter is full
        BF.INFO c EXPANSION -> $-1
        BF.INSERT d CAPACITY 1 ERROR 1e-9 EXPANSION 3 ITEMS 1 2 3 4 5 -> *[:1 :1 :1 :1 :1]
        BF.INFO d CAPACITY -> :13
        BF.CARD d -> :5"#;
    // With a random seed, a filter this small occasionally gives a false positive.
    expect(&Process::node(&["--bf.bloom-use-random-seed", "no"]), script);
}

#[test]
fn clients_of_redisbloom_get_the_form_that_they_read() {
    let script = r#"BF.INSERT b CAPACITY 100 NONSCALING ITEMS x -> *[:1]
        CLIENT SETINFO LIB-NAME go-redis(,go1.26) -> +OK
        BF.INFO b -> *[+Capacity :100 +Size :384 +Number of filters :1 +Number of items inserted :1 +Expansion rate $-1]
        BF.INFO b capacity -> *[:100]
        BF.INFO b EXPANSION -> *[$-1]
        BF.INFO b ERROR -> "0.01"
        BF.INFO c CAPACITY -> -ERR not found
        EVAL return(redis.call('bf.info','b','items')) 0 -> :1
        CLIENT SETINFO LIB-NAME valkey-py -> +OK
        BF.INFO b CAPACITY -> :100"#;
    expect(&Process::node(&[]), script);
}

#[test]
fn the_count_of_a_long_hyperloglog_follows_every_kind_of_change() {
    let script = r#"CONFIG SET hll-sparse-max-bytes 0 -> +OK
        PFADD two a b -> :1
        PFADD p a -> :1
        PFCOUNT p -> :1
        PFCOUNT p -> :1
        PFADD p c -> :1
        PFCOUNT p -> :2
        PFMERGE p two -> +OK
        PFCOUNT p -> :3
        EVAL redis.call('set','p',redis.call('get','two')) 0 -> $-1
        PFCOUNT p -> :2
        APPEND p x -> :12305
        PFCOUNT p -> -WRONGTYPE Key is not a valid HyperLogLog string value."#;
    expect(&Process::node(&[]), script);
}

#[test]
fn directives_give_new_filters_and_hyperloglogs_their_properties() {
    let script = r#"CONFIG SET bf.bloom-capacity 7 bf.bloom-fp-rate 0.25 bf.bloom-expansion 3 bf.bloom-tightening-ratio 0.75 -> +OK
        CONFIG SET bf.bloom-memory-usage-limit 300 bf.bloom-use-random-seed no -> +OK
        BF.ADD a x -> :1
        BF.INFO a -> *[+Capacity :7 +Size :267 +Number of filters :1 +Number of items inserted :1 +Expansion rate :3 +Error rate "0.25" +Tightening ratio "0.75" +Max scaled capacity :7]
        BF.ADD b x -> :1
        BF.RESERVE c 0.01 1000 -> -ERR operation exceeds bloom object memory limit
        PFADD p a -> :1
        PFDEBUG ENCODING p -> +sparse
        CONFIG SET hll-sparse-max-bytes 20 -> +OK
        PFADD p b -> :1
        PFDEBUG ENCODING p -> +dense
        PFCOUNT p -> :2"#;
    let node = Process::node(&[]);
    expect(&node, script);
    let dump = |key| node.run::<Vec<u8>>(&["DUMP", key]).unwrap();
    assert_eq!(dump("a"), dump("b"), "both have the same seed");
}

#[test]
fn a_filter_is_loaded_from_the_form_that_valkey_bloom_writes_to_its_files() {
    // These are the bits that the bloomfilter crate produces for this seed and four items.
    let seed: Vec<u8> = (0..32).map(|index| b'a' + index % 26).collect();
    let bits = [0, 12, 129, 15, 200, 8, 128, 4, 1, 8, 3, 28];
    let array = [&[1][..], &12_u64.to_le_bytes(), &7_u32.to_le_bytes(), &seed, &bits].concat();
    let head =
        [&[1][..], &2_u32.to_le_bytes(), &0.01_f64.to_le_bytes(), &0.5_f64.to_le_bytes(), &[0]].concat();
    let numbers = |numbers: [u64; 2]| numbers.map(u64::to_le_bytes).concat();
    let whole = [head, numbers([1, array.len() as u64]), array, numbers([4, 10])].concat();
    let node = Process::node(&[]);
    let mut connection = node.connect();
    let mut load = |bytes: &[u8]| redis::cmd("BF.LOAD").arg("b").arg(bytes).exec(&mut connection);
    assert!((0..whole.len()).all(|len| load(&whole[..len]).is_err()), "a part is no filter");
    load(&whole).unwrap();
    assert_eq!(load(&whole).unwrap_err().code(), Some("BUSYKEY"));
    expect(&node, "BF.MEXISTS b one eight..8 two -> *[:1 :1 :0]\nBF.CARD b -> :4\nBF.INFO b CAPACITY -> :10");
}

/// The `DUMP` payload from RedisBloom in Redis 8.8 after `BF.RESERVE b 0.01 2` and `BF.MADD b one two three`.
pub const OF_REDIS: &[u8] = b"\x07\x810\x16\xe5\xa2\x89\xbe\xf8\x04\x02\x03\x02\x02\x02\x05\x02\x02\x02\x02\x04{\x14\xaeG\xe1zt?\x02\x08\
    \x04\xe9\x86/\xb25\x0e&@\x02@@\x02\x00\x05\x08\x10\x01a\x12D$\x88\x82\x02\x02\x02\x04\x04{\x14\xaeG\xe1zd?\x02\t\x04J\xf7\xd4\x9e\
    \xde\xf0(@\x02@@\x02\x00\x05\x08\x00\x00\x00\x00 \x00\x00\x00\x02\x01\x00\x0e\x00\xb1\xac\x12\xd9\x93\xaf~\xbd";

/// A key's `DUMP` payload without the version and checksum.
pub fn value_of(node: &Process, key: &str) -> Vec<u8> {
    let payload: Vec<u8> = node.run(&["DUMP", key]).unwrap();
    payload[..payload.len() - 10].to_vec()
}

#[test]
fn filters_of_redis_are_read_and_built_from_its_commands_bit_for_bit() {
    let mut node = Process::node(&[]);
    node.kill();
    // RedisBloom logs commands verbatim, even those that it rejects.
    let commands = [
        "BF.RESERVE b 0.01 2",
        "BF.MADD b one two three",
        "BF.RESERVE c 0.01 1 NONSCALING",
        "BF.ADD c 1",
        "BF.ADD c 2",
    ];
    let mut file = Vec::new();
    for command in commands {
        kv_node::resp::encode(&mut file, &command.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }
    std::fs::write(std::path::Path::new(node.arg("--dir")).join("appendonly.aof"), file).unwrap();
    node.restart_with(&["--appendonly", "yes"]);
    redis::cmd("RESTORE").arg("restored").arg(0).arg(OF_REDIS).exec(&mut node.connect()).unwrap();
    expect(&node, "BF.MEXISTS restored one two three four -> *[:1 :1 :1 :0]\nBF.CARD c -> :1");
    for key in ["b", "restored"] {
        assert_eq!(value_of(&node, key), OF_REDIS[..OF_REDIS.len() - 10], "{key}");
    }
}

#[test]
fn filters_of_both_kinds_are_copied_in_chunks() {
    let node = Process::node(&[]);
    let mut connection = node.connect();
    redis::cmd("RESTORE").arg("theirs").arg(0).arg(OF_REDIS).exec(&mut connection).unwrap();
    let () = node
        .run(&["BF.INSERT", "ours", "CAPACITY", "1", "TIGHTENING", "0.3", "ITEMS", "1", "2", "3"])
        .unwrap();
    for (key, copy) in [("theirs", "first"), ("ours", "second")] {
        let mut position = 0;
        while let (next @ 1.., chunk) =
            node.run::<(u64, Vec<u8>)>(&["BF.SCANDUMP", key, &position.to_string()]).unwrap()
        {
            let mut load = |chunk: &[u8]| {
                redis::cmd("BF.LOADCHUNK").arg(copy).arg(next).arg(chunk).exec(&mut connection)
            };
            assert!(load(&[&chunk[..], b"x"].concat()).is_err(), "a chunk that is too long");
            load(&chunk).unwrap();
            position = next;
        }
        assert_eq!(value_of(&node, copy), value_of(&node, key));
    }
}

/// Creates a filter that has grown, a full filter, and a filter large enough to be snapshotted incrementally. `name` is
/// the key prefix.
fn fill(node: &Process, name: &str) {
    let mut client = Wire::connect(node);
    let items: String = (0..500).map(|n| format!(" item{n}")).collect();
    client.run(&format!("BF.RESERVE {name}full 0.01 50 NONSCALING"));
    client.run(&format!("BF.RESERVE {name}large 0.001 100000"));
    for key in ["grown", "full", "large"] {
        assert!(client.run(&format!("BF.MADD {name}{key}{items}")).starts_with("*[:1"));
    }
}

fn digest(node: &Process) -> String {
    Wire::connect(node).run("DEBUG DIGEST")
}

const DEBUG: [&str; 2] = ["--enable-debug-command", "yes"];

#[test]
fn replicas_and_files_have_the_same_bits() {
    let mut master =
        Process::node(&[&DEBUG[..], &["--appendonly", "yes", "--appendfsync", "always"]].concat());
    fill(&master, "in-the-snapshot-");
    let replica = master.start_replica(&DEBUG);
    fill(&master, "in-the-stream-");
    let expected = digest(&master);
    until("the replica has the same", || digest(&replica) == expected);
    master.kill();
    master.restart();
    assert_eq!(digest(&master), expected);
    assert_eq!(Wire::connect(&master).run("DEBUG RELOAD"), "+OK");
    assert_eq!(digest(&master), expected);
}

#[test]
fn filters_move_with_their_slot() {
    let mut pair = Pair::with(&DEBUG);
    fill(&pair.nodes[0], "{k}");
    let expected = digest(&pair.nodes[0]);
    pair.move_slots(&SlotSet::from_iter([key_slot(b"k")]));
    assert_eq!(digest(&pair.nodes[1]), expected);
}

#[test]
fn limits_hold_by_every_way_in_but_not_against_a_master() {
    let limits = ["--bf.bloom-memory-usage-limit", "1mb", "--proto-max-bulk-len", "2mb"];
    let (free, limited) = (Process::node(&["--repl-diskless-sync-delay", "0"]), Process::node(&limits));
    // Redis compresses its payloads, so they fit into a request.
    let redis = Process::redis(&[]);
    let restore = |node: &Process, key: &str| {
        let payload: Vec<u8> = if key == "bloom" { &free } else { &redis }.run(&["DUMP", key]).unwrap();
        redis::cmd("RESTORE").arg(format!("{key}2")).arg(0).arg(payload).query::<()>(&mut node.connect())
    };
    let push = ["EVAL", "return redis.call('rpush', KEYS[1], string.rep('x', 3e6))", "1", "list"];
    for words in
        [&["BF.RESERVE", "bloom", "0.01", "1000000"][..], &["SETRANGE", "text", "3000000", "x"], &push]
    {
        free.run::<()>(words).unwrap();
        assert!(redis.run::<()>(words).is_ok() || words[1] == "bloom");
        assert!(limited.run::<()>(words).is_err(), "{words:?}");
    }
    let values = [("bloom", "memory limit"), ("text", "proto-max-bulk-len"), ("list", "proto-max-bulk-len")];
    for (key, limit) in values {
        let error = restore(&limited, key).unwrap_err().to_string();
        assert!(error.contains(limit), "{key}: {error}");
    }
    assert_eq!(limited.run::<u64>(&["DBSIZE"]).unwrap(), 0);

    limited.run::<()>(&["REPLICAOF", "127.0.0.1", &free.port_text()]).unwrap();
    until("the snapshot is loaded", || limited.info("master_link_status") == "up");
    values.iter().for_each(|(key, _)| restore(&free, key).unwrap());
    free.run::<()>(&["COPY", "bloom", "bloom3"]).unwrap();
    until("the stream is applied", || limited.run::<u64>(&["DBSIZE"]).is_ok_and(|keys| keys == 7));
    assert_eq!(free.info("sync_full"), "1");
    limited.run::<()>(&["REPLICAOF", "NO", "ONE"]).unwrap();
    assert!(limited.run::<()>(&["COPY", "bloom", "bloom4"]).is_err());
}
