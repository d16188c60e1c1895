//! Writes that Redis 8.6 and 8.8 added for existing types. The expected replies were observed in Redis 8.8.

use kv_testkit::Process;
use kv_testkit::tiering::{ALL_COLD, ELEMENTS, LARGE, TIERED, fill_large, number};
use kv_testkit::wire::{Wire, expect};

use super::tiering::restarts::rewrite;

#[test]
fn increx_applies_bounds_and_ttls() {
    expect(
        &Process::node(&[]),
        r#"INCREX n UBOUND 0 -> *[:0 :0]
        EXISTS n -> :0
        INCREX n BYINT 5 EXAT 4102444800 -> *[:5 :5]
        INCREX n EX 9 ENX -> *[:6 :1]
        INCREX n UBOUND 6 PERSIST -> *[:6 :0]
        EXPIRETIME n -> :4102444800
        INCREX n UBOUND 3 SATURATE PERSIST -> *[:3 :-3]
        TTL n -> :-1
        INCREX n BYINT 9223372036854775807 -> *[:3 :0]
        INCREX n UBOUND -9223372036854775807 SATURATE -> -ERR applied increment would overflow
        INCREX n LBOUND 5 UBOUND 4 -> -ERR LBOUND can't be greater than UBOUND
        INCREX n PXAT 1 -> *[:4 :1]
        INCREX n BYFLOAT 0.3 -> *["0.3" "0.3"]
        INCREX n BYFLOAT 1 UBOUND 1 -> *["0.3" "0"]
        INCREX n BYFLOAT 1 UBOUND 1 SATURATE -> *["1" "0.7"]"#,
    );
}

#[test]
fn aggregate_count_and_options_after_hash_fields() {
    expect(
        &Process::node(&[]),
        r#"ZADD z 5 a 6 b -> :2
        SADD t a c -> :2
        ZUNION 2 z t WEIGHTS 2 0.5 AGGREGATE COUNT WITHSCORES -> *["c" "0.5" "b" "2" "a" "2.5"]
        ZINTER 2 z t AGGREGATE COUNT WITHSCORES -> *["a" "2"]
        HSETEX h FNX FIELDS 2 f 1 NX 2 EXAT 4102444800 -> :1
        HGETEX h FIELDS 1 NX PERSIST -> *["2"]
        HEXPIREAT h 4102444801 FIELDS 2 f NX NX -> *[:0 :1]
        HEXPIRETIME h FIELDS 2 f NX -> *[:4102444800 :4102444801]"#,
    );
}

#[test]
fn released_entries_have_no_consumer_and_can_be_claimed_immediately() {
    let node = Process::node(&[]);
    let mut client = Wire::connect(&node);
    (1..=4).for_each(|id| _ = client.run(&format!("XADD s {id} f v")));
    client.run("XGROUP CREATE s g 0");
    client.run("XREADGROUP GROUP g c COUNT 3 STREAMS s >");
    expect(
        &node,
        r#"XNACK s g FAIL IDS 2 1 x -> -ERR Invalid stream ID specified as stream command argument
        XNACK s g FAIL IDS 2 3 4 -> :1
        XNACK s g SILENT IDS 1 1 -> :1
        XNACK s g FATAL IDS 1 2 -> :1
        XNACK s g FAIL IDS 2 4 9 RETRYCOUNT 7 FORCE -> :1
        XPENDING s g -> *[:4 "1-0" "4-0" *[]]
        XPENDING s g - + 9 -> *[*["1-0" "" :-1 :0] *["2-0" "" :-1 :9223372036854775807] *["3-0" "" :-1 :1] *["4-0" "" :-1 :7]]
        XCLAIM s g d 9999999999999999 2 JUSTID -> *["2-0"]
        XAUTOCLAIM s g d 9999999999999999 4 JUSTID -> *["0-0" *["4-0"] *[]]"#,
    );
    let first_released = client.run("XREADGROUP GROUP g d COUNT 1 CLAIM 100000 STREAMS s >");
    assert!(first_released.contains("3-0"), "{first_released}");
}

#[test]
fn idempotent_ids_have_limits() {
    let node = Process::node(&[]);
    let mut client = Wire::connect(&node);
    let first = client.run("XADD s IDMP p a * f v");
    assert_ne!(client.run("XADD s IDMP q a * f v"), first);
    (1..100).for_each(|id| _ = client.run(&format!("XADD s IDMP p {id} * f v")));
    assert_eq!(client.run("XADD s IDMP p a * f other"), first);
    client.run("XADD s IDMP p 100 * f v");
    assert_ne!(client.run("XADD s IDMP p a * f v"), first);
    assert!(client.run(&format!("XADD s IDMP p {} * f v", "a".repeat(4097))).contains("at most 4096 bytes"));

    client.run("XADD old 1 f v");
    assert_eq!(client.run("XIDMPRECORD old p a 1"), "+OK");
    client.run("XADD old IDMP p a * f v");
    assert_eq!(client.run("XLEN old"), ":2", "an ID expires with the timestamp of its entry");
}

#[test]
fn retries_and_released_entries_survive_replication_and_restarts() {
    let [.., key] = LARGE;
    for (args, is_chunked) in [(&[][..], false), (&ALL_COLD, false), (&TIERED, true)] {
        let mut node = Process::node(&[args, &["--appendonly", "yes"]].concat());
        fill_large(&node, 0..if is_chunked { ELEMENTS / 2 } else { 2 });
        assert!(!is_chunked || number(&node, "tiering_keys_in_parts") == LARGE.len() as u64);
        let mut client = Wire::connect(&node);
        let writes =
            ["IDMP p a", "IDMPAUTO p MAXLEN ~ 9999"].map(|options| format!("XADD {key} {options} * f v"));
        client.run(&format!("XCFGSET {key} IDMP-DURATION 5000"));
        client.run(&format!("XGROUP CREATE {key} g 0"));
        client.run(&format!("XNACK {key} g FAIL IDS 1 1 FORCE"));
        let in_snapshot = client.run(&writes[0]);
        rewrite(&node);
        let replica = node.start_replica(&[]);
        let ids = [in_snapshot, client.run(&writes[1])];
        client.run(&writes[1]);
        client.run(&format!("XNACK {key} g FAIL IDS 1 2 FORCE"));
        assert_eq!(client.run("WAIT 1 0"), ":1");
        replica.run::<()>(&["REPLICAOF", "NO", "ONE"]).unwrap();
        node.stop();
        node.restart();
        for mut client in [&node, &replica].map(Wire::connect) {
            assert_eq!(writes.each_ref().map(|write| client.run(write)), ids);
            let info = client.run(&format!("XINFO STREAM {key} FULL COUNT 1"));
            for field in [
                r#""idmp-duration" :5000"#,
                r#""iids-added" :2 "iids-duplicates" :3"#,
                r#""nacked-count" :2"#,
            ] {
                assert!(info.contains(field), "{info}");
            }
        }
    }
}
