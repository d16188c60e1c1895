//! Tests for commands and options that are newer than the reference Redis used by the other tests.

use kv_testkit::wire::{Wire, expect, transcript};
use kv_testkit::{Process, until};

#[test]
fn they_do_what_valkey_9_and_redis_8_say() {
    let script = "a SET lock mine IFEQ other -> $-1
        a SET lock mine NX -> +OK
        a SET lock theirs IFEQ other -> $-1
        a SET lock again IFEQ mine GET PX 100000 -> \"mine\"
        a SET lock x IFEQ again NX -> -ERR syntax error
        a DELIFEQ lock mine -> :0
        a DELIFEQ lock again -> :1
        a DELIFEQ lock again -> :0
        a HSET h a 1 b 2 c 3 -> :3
        a DELIFEQ h a -> -WRONGTYPE Operation against a key holding the wrong kind of value
        a HSCAN h 0 NOVALUES -> *[\"0\" *[\"a\" \"b\" \"c\"]]
        a HGETDEL h FIELDS 2 a none -> *[\"1\" $-1]
        a HGETDEL h FIELDS 3 a b -> -ERR numfields should be greater than 0 and match the provided number of fields
        a HGETDEL h FIELDS 2 b c -> *[\"2\" \"3\"]
        a EXISTS h -> :0
        a ZADD z 1 a 2 b -> :2
        a ZSCAN z 0 NOSCORES COUNT 5 -> *[\"0\" *[\"a\" \"b\"]]
        a SSCAN z 0 NOSCORES -> -WRONGTYPE Operation against a key holding the wrong kind of value
        a BITCOUNT none 0 -> :0
        a MSETEX 2 m1 a m2 b XX -> :0
        a MSETEX 2 m1 a m2 b NX PXAT 4102444800000 -> :1
        a MSETEX 1 m1 c NX -> :0
        a MSETEX 1 m1 c KEEPTTL -> :1
        a PEXPIRETIME m1 -> :4102444800000
        a MSETEX 2 m1 c m2 -> -ERR syntax error
        a MSETEX 1 m1 c GET -> -ERR syntax error
        a MSETEX 0 m1 c -> -ERR invalid numkeys value or out of range
        a COMMAND GETKEYS MSETEX 2 m1 c m2 d EX 10 -> *[\"m1\" \"m2\"]
        a CONFIG SET maxmemory 0 maxmemory 1 -> -ERR CONFIG SET failed (possibly related to argument 'maxmemory') - duplicate parameter
        b CLIENT SETNAME me -> +OK
        a CLIENT KILL NAME other NAME me NOT-NAME x -> :1";
    let expected: Vec<_> = script.lines().map(str::trim).collect();
    let commands: Vec<_> = expected.iter().map(|line| line.split_once(" -> ").unwrap().0).collect();
    assert_eq!(transcript(&Process::node(&[]), &commands.join("\n")), expected);
}

#[test]
fn additions_of_redis_8_and_valkey_9_are_replicated_as_older_commands() {
    let script = r#"SET a 3 -> +OK
        SET b 6 -> +OK
        SET c 55 -> +OK
        BITOP DIFF d a b -> :1
        BITCOUNT d -> :1
        BITOP DIFF1 d a b c -> :2
        GET d -> "\x045"
        BITOP ANDOR d a b -> :1
        GET d -> "2"
        BITOP ONE d a b c -> :2
        GET d -> "\x005"
        BITOP DIFF d a -> -ERR BITOP DIFF must be called with at least two source keys.
        SET a 4 IFNE 3 -> $-1
        SET new 1 IFNE 3 -> +OK
        DELEX a IFNE 3 -> :0
        DELEX a IFEQ 3 -> :1
        DELEX b -> :1
        SET x x -> +OK
        DIGEST x -> "eaf06c6480b2cd11"
        DIGEST none -> $-1
        SET x y IFDEQ eaf0 GET -> -ERR must be exactly 16 hexadecimal characters
        SET x y IFDNE eaf06c6480b2cd11 -> $-1
        SET x y IFDEQ EAF06C6480B2CD11 -> +OK
        DELEX x IFDEQ eaf06c6480b2cd11 -> :0
        DELEX x IFDNE eaf06c6480b2cd11 -> :1
        XADD t 1 f v -> "1-0"
        XADD t 2 f v -> "2-0"
        XADD t 3 f v -> "3-0"
        XADD t 4 f v -> "4-0"
        XGROUP CREATE t g 0 -> +OK
        XREADGROUP GROUP g c COUNT 1 NOACK CLAIM 0 STREAMS t > -> *[*["t" *[*["1-0" *["f" "v"] :0 :0]]]]
        XREADGROUP GROUP g c COUNT 2 STREAMS t > -> *[*["t" *[*["2-0" *["f" "v"]] *["3-0" *["f" "v"]]]]]
        XACK t g 3 -> :1
        XTRIM t MAXLEN 0 ACKED -> :2
        XRANGE t - + -> *[*["2-0" *["f" "v"]] *["4-0" *["f" "v"]]]
        XADD t DELREF MINID 3 5 f v -> "5-0"
        XPENDING t g - + 9 -> *[]
        XLEN t -> :2
        XADD s 1 f v -> "1-0"
        XADD s 2 f v -> "2-0"
        XADD s KEEPREF MAXLEN ~ 9 3 f v -> "3-0"
        XGROUP CREATE s g 0 -> +OK
        XGROUP CREATE s h 2 -> +OK
        XREADGROUP GROUP g c COUNT 2 STREAMS s > -> *[*["s" *[*["1-0" *["f" "v"]] *["2-0" *["f" "v"]]]]]
        XDELEX s ACKED IDS 2 1 3 -> *[:2 :2]
        XACKDEL s g ACKED IDS 2 1 3 -> *[:1 :-1]
        XDELEX s DELREF IDS 2 2 2 -> *[:1 :-1]
        XPENDING s g - + 9 -> *[]
        GEOADD places 10 50 in 12 50 out 10.5 50.5 far -> :3
        GEOSEARCH places BYPOLYGON 3 9 49 11.5 49 10.5 51 ASC -> *["in" "far"]
        GEOSEARCHSTORE found places BYPOLYGON 4 -180 -85 180 -85 180 85 -180 85 -> :3
        GEOADD square 9.2 48.2 sw 11.8 48.2 se 9.2 50.8 nw 11.8 50.8 ne 10.5 49.5 mid -> :5
        GEOSEARCH square BYPOLYGON 4 9 48 12 48 12 51 9 51 -> *["sw" "mid" "nw" "se" "ne"]
        GEOSEARCH places BYPOLYGON 3 9 49 11 49 -> -ERR GEOSEARCH BYPOLYGON must have at least 3 vertices
        PFADD p a -> :1
        PFDEBUG DECODE p -> "Z:12711 v:2,1 Z:3672"
        DEL p -> :1
        PFSELFTEST -> +OK
        SADD e c a b -> :3
        EVAL return(redis.call('sort','e','by','nosort')) 0 -> *["a" "b" "c"]
        SCRIPT LOAD return(1) -> "930269f31393d0be681588b6ab08dccee7d6bb67"
        SCRIPT SHOW 930269f31393d0be681588b6ab08dccee7d6bb67 -> "return(1)""#;
    let debug = ["--enable-debug-command", "yes"];
    let node = Process::node(&debug);
    let redis = Process::redis(&[&debug[..], &["--replicaof", "127.0.0.1", &node.port_text()]].concat());
    until("Redis follows", || redis.info("master_link_status") == "up");
    expect(&node, script);
    let digest = |server| Wire::connect(server).run("DEBUG DIGEST");
    until("Redis has the same", || digest(&redis) == digest(&node));
}

#[test]
fn a_reader_that_waits_claims_an_entry_when_it_has_been_pending_long_enough() {
    let node = Process::node(&[]);
    let (mut first, mut second) = (Wire::connect(&node), Wire::connect(&node));
    first.run("XGROUP CREATE s g 0 MKSTREAM");
    first.run("XADD s 1 f v");
    first.run("XREADGROUP GROUP g first STREAMS s >");
    assert_eq!(second.run("XREADGROUP GROUP g second BLOCK 1 CLAIM 100000000 STREAMS s >"), "*-1");
    let reply = second.run("XREADGROUP GROUP g second BLOCK 0 CLAIM 200 STREAMS s >");
    let idle =
        reply.strip_prefix(r#"*[*["s" *[*["1-0" *["f" "v"] :"#).and_then(|rest| rest.strip_suffix(" :1]]]]"));
    assert!(idle.is_some_and(|idle| idle.parse::<u64>().unwrap() >= 200), "{reply}");
    assert_eq!(first.run("XPENDING s g"), r#"*[:1 "1-0" "1-0" *[*["second" "1"]]]"#);
}

#[test]
fn large_requests_and_replies_are_logged() {
    let node =
        Process::node(&["--commandlog-request-larger-than", "100", "--commandlog-reply-larger-than", "100"]);
    let mut client = Wire::connect(&node);
    client.run(&format!("SET k {}", "v".repeat(100)));
    client.run("GET k");
    client.run("STRLEN k");
    assert_eq!(
        [client.run("COMMANDLOG LEN large-request"), client.run("COMMANDLOG LEN large-reply")],
        [":1", ":1"]
    );
    assert!(client.run("COMMANDLOG GET 1 large-reply").contains(r#" :108 *["GET" "k"] "#));
    assert!(client.run("COMMANDLOG GET -1 large-request").contains(r#" :128 *["SET" "k" "#));
    assert_eq!(
        [client.run("COMMANDLOG RESET large-request"), client.run("COMMANDLOG LEN large-request")],
        ["+OK", ":0"]
    );
}
