//! Regression tests based on published Redis and Valkey security advisories. docs/internals/advisories.md maps advisories
//! to tests.

use kv_testkit::wire::{Wire, blocked, expect};
use kv_testkit::{Process, until};

use super::blooms::{OF_REDIS, value_of};

#[test]
fn extreme_numbers_get_ordinary_replies() {
    let script = r#"CONFIG SET proto-max-bulk-len 9223372036854775807 set-max-intset-entries 9223372036854775807 -> +OK
        SADD e 1 2 4294967296 -> :3
        CONFIG SET proto-max-bulk-len 536870912 -> +OK
        SETRANGE s 9223372036854775807 x -> -ERR string exceeds maximum allowed size (proto-max-bulk-len)
        SETBIT s 4294967296 1 -> -ERR bit offset is not an integer or out of range
        BITFIELD s GET i64 4294967295 -> *[:0]
        SORT e LIMIT 2 9223372036854775807 -> *["4294967296"]
        SORT e LIMIT 9223372036854775807 9223372036854775807 -> *[]
        HSET h f v -> :1
        ZADD z 1 m -> :1
        SRANDMEMBER e -9223372036854775808 -> -ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807
        HRANDFIELD h -9223372036854775808 -> -ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807
        HRANDFIELD h -9223372036854775807 WITHVALUES -> -ERR value is out of range
        ZRANDMEMBER z -9223372036854775807 WITHSCORES -> -ERR value is out of range
        XGROUP CREATE r g 0 MKSTREAM -> +OK
        XAUTOCLAIM r g c 0 0 COUNT 9223372036854775807 -> -ERR COUNT must be > 0
        XAUTOCLAIM r g c 0 0 COUNT 100000000000 -> *["0-0" *[] *[]]
        SETRANGE long 100000 x -> :100001
        LCS long long -> -ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len"#;
    expect(&Process::node(&[]), script);
}

#[test]
fn repeated_and_miscounted_keys_are_handled() {
    let script = r#"MSETNX k 1 k 2 -> :1
        GET k -> "2"
        COMMAND GETKEYS ZUNIONSTORE to 9223372036854775807 a -> -ERR Invalid arguments specified for command
        COMMAND GETKEYS LMPOP -1 a LEFT -> -ERR Invalid arguments specified for command
        COMMAND GETKEYSANDFLAGS SINTERCARD 3 a -> -ERR Invalid arguments specified for command"#;
    expect(&Process::node(&[]), script);
}

#[test]
fn xackdel_takes_many_ids() {
    const COUNT: usize = 1000;
    let node = Process::node(&[]);
    let mut client = Wire::connect(&node);
    let ids: Vec<_> = (1..=COUNT).map(|number| client.run(&format!("XADD r {number}-0 f v"))).collect();
    let ids = ids.join(" ").replace('"', "");
    client.run("XGROUP CREATE r g 0");
    client.run("XREADGROUP GROUP g c STREAMS r >");
    assert!(client.run(&format!("XACKDEL r g IDS {} {ids}", i64::MAX)).starts_with("-ERR"));
    let each = |reply| format!("*[{}]", [reply; COUNT].join(" "));
    assert_eq!(client.run(&format!("XACKDEL r g IDS {COUNT} {ids}")), each(":1"));
    assert_eq!(client.run(&format!("XDELEX r IDS {COUNT} {ids}")), each(":-1"));
    assert_eq!(client.run("XLEN r"), ":0");
}

/// Restores a value to an unused key, with a valid checksum.
fn restore(node: &Process, value: &[u8]) -> Result<(), String> {
    let mut payload = [value, &[10, 0]].concat();
    payload.extend(crc::Crc::<u64>::new(&crc::CRC_64_REDIS).checksum(&payload).to_le_bytes());
    let _: usize = node.run(&["DEL", "restored"]).unwrap();
    let restored = redis::cmd("RESTORE").arg("restored").arg(0).arg(payload).exec(&mut node.connect());
    restored.map_err(|error| error.detail().unwrap().to_owned())
}

fn is_refused(node: &Process, value: &[u8]) -> bool {
    restore(node, value).is_err_and(|error| error.starts_with("Bad data format"))
}

#[test]
fn malformed_payloads_are_refused() {
    let node = Process::node(&[]);
    let zipmap = |body: &[u8]| [&[9, body.len() as u8], body].concat();
    assert_eq!(restore(&node, &zipmap(b"\x01\x01f\x01\0v\xff")), Ok(()));
    // In turn, the field, the value and the free bytes extend past the end.
    for body in
        [&b"\x01\xfe\xff\xff\xff\x7ff\x01\0v\xff"[..], b"\x01\x01f\x70\0v\xff", b"\x01\x01f\x01\x70v\xff"]
    {
        assert!(is_refused(&node, &zipmap(body)), "{}", body.escape_ascii());
    }

    let script = r#"XADD r 1-1 f v -> "1-1"
        XADD r 2-2 f v -> "2-2"
        XGROUP CREATE r g 0 -> +OK
        XREADGROUP GROUP g a COUNT 1 STREAMS r > -> *[*["r" *[*["1-1" *["f" "v"]]]]]
        XREADGROUP GROUP g b COUNT 1 STREAMS r > -> *[*["r" *[*["2-2" *["f" "v"]]]]]"#;
    expect(&node, script);
    let stream = value_of(&node, "r");
    assert_eq!(restore(&node, &stream), Ok(()));
    // The value ends with the second consumer's pending entries: a count and one ID. Add the first consumer's
    // ID to them.
    let (head, own) = (&stream[..stream.len() - 17], &stream[stream.len() - 16..]);
    assert!(is_refused(&node, &[head, &[2], &1_u64.to_be_bytes().repeat(2), own].concat()));
}

#[test]
fn damaged_bloom_filters_are_refused_or_work() {
    let node = Process::node(&[]);
    let mut client = Wire::connect(&node);
    client.run("BF.INSERT b CAPACITY 1 ERROR 0.000001 ITEMS one two three");
    for value in [&value_of(&node, "b"), &OF_REDIS[..OF_REDIS.len() - 10]] {
        assert_eq!(restore(&node, value), Ok(()));
        for at in 1..value.len() {
            assert!(is_refused(&node, &value[..at]), "cut at {at}");
            for byte in [0, 0x3f, 0x81, 0xff] {
                if !is_refused(&node, &[&value[..at], &[byte], &value[at + 1..]].concat()) {
                    let is_full = client.run("BF.ADD restored new").starts_with("-ERR");
                    assert!(is_full || client.run("BF.EXISTS restored new") == ":1", "{byte} at {at}");
                    assert!(client.run("BF.INFO restored").starts_with("*["), "{byte} at {at}");
                }
            }
        }
    }
}

#[test]
fn values_of_other_modules_are_refused() {
    let node = Process::node(&[]);
    const LETTERS: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    for name in ["TSDB-TYPE", "CMSk-TYPE", "TopK-TYPE", "TDIS-TYPE", "MBbloomCF"] {
        let id = name.chars().fold(0, |id, letter| id << 6 | LETTERS.find(letter).unwrap() as u64) << 10;
        let error = restore(&node, &[&[7, 0x81], &id.to_be_bytes()[..], &[0]].concat()).unwrap_err();
        assert!(error.ends_with("is not supported"), "{name}: {error}");
    }
}

#[test]
fn slot_sizes_in_a_snapshot_are_skipped() {
    let mut node = Process::node(&[]);
    node.kill();
    // A size record for slot 2^32 - 1, followed by a key.
    let file = b"REDIS0012\xfe\0\xf4\x80\xff\xff\xff\xff\x01\0\0\x01k\x01v\xff\0\0\0\0\0\0\0\0";
    std::fs::write(std::path::Path::new(node.arg("--dir")).join("dump.rdb"), file).unwrap();
    node.restart();
    expect(&node, r#"GET k -> "v""#);
}

#[test]
fn a_blocked_client_can_be_evicted() {
    let node = Process::node(&[]);
    let (mut waiting, mut admin) = (Wire::connect(&node), Wire::connect(&node));
    admin.run("CLIENT NO-EVICT ON");
    waiting.send(&["BLPOP", "l", &"k".repeat(4 << 20), "0"]);
    until("it waits", || blocked(&node) == 1);
    admin.run("CONFIG SET maxmemory-clients 1mb");
    assert!(waiting.is_closed());
    assert_eq!([admin.run("RPUSH l x"), admin.run("LLEN l")], [":1", ":1"]);
}

#[test]
fn clients_are_served_after_accept_has_failed() {
    let node = Process::node(&["--loglevel", "verbose"]);
    let mut present = Wire::connect(&node);
    assert_eq!(present.run("PING"), "+PONG");
    node.limit_open_files(Some(3));
    let mut waiting = Wire::connect(&node);
    waiting.send(&["PING"]);
    until("accept fails", || node.log().contains("Error accepting"));
    assert_eq!(present.run("PING"), "+PONG");
    node.limit_open_files(None);
    assert_eq!(waiting.read(), "+PONG");
}
