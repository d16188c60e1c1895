//! Stream tests: blocking reads, consumer groups, and behavior across restarts, on replicas and in scripts.

use kv_testkit::content::{assert_same, content, fill};
use kv_testkit::wire::{Wire, blocked, compare, expect, transcript};
use kv_testkit::{Process, Run, until};

#[test]
fn who_waits_gets_entries_as_in_redis() {
    compare(
        "a > XREAD BLOCK 0 STREAMS x y 0 0
         b XADD y 1-1 f v
         a <
         a > XREAD BLOCK 0 COUNT 1 STREAMS y $
         b XADD y 2-0 f v g w
         a <
         a XREAD BLOCK 10 STREAMS y $
         a XREAD STREAMS y $
         a HELLO 3
         a > XREAD BLOCK 0 STREAMS y 2
         b XADD y 3-0 f v
         a <
         a XREAD COUNT 1 STREAMS y 0
         a HELLO 2
         a > XREAD BLOCK 0 STREAMS k 0
         b SET k 1
         b DEL k
         b XGROUP CREATE k g 0 MKSTREAM
         b XADD k 1-0 f v
         a <
         a XREADGROUP GROUP g one BLOCK 0 STREAMS k >
         a > XREADGROUP GROUP g one BLOCK 0 STREAMS k >
         c > XREADGROUP GROUP g two BLOCK 0 STREAMS k >
         b XADD k 2-0 f v
         a <
         b XADD k 3-0 f v
         c <
         b XPENDING k g
         b XACK k g 1-0 2-0 2-0
         b XPENDING k g",
        &[],
    );
}

#[test]
fn wrong_arguments_are_refused_in_the_words_of_valkey_where_redis_7_has_others() {
    let script = "XREAD STREAMS s s 0 -> -ERR Unbalanced 'xread' list of streams: for each stream key an ID or '$' must be specified.
        XREADGROUP GROUP g c STREAMS s s 0 -> -ERR Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' must be specified.";
    expect(&Process::node(&[]), script);
}

#[test]
fn wrong_arguments_are_refused_as_in_redis() {
    compare(
        "a XADD s 1-1 f
         a XADD s 0-0 f v
         a XADD s 5-5 f v
         a XADD s 5-5 f v
         a XADD s 5-* f v
         a XADD s x f v
         a XADD s MAXLEN -1 * f v
         a XADD s MAXLEN = 5 LIMIT 5 * f v
         a XADD s LIMIT 5 * f v
         a XADD s MAXLEN 5 MINID 3 * f v
         a XADD none NOMKSTREAM * f v
         a XTRIM s
         a XTRIM s MAXLEN
         a XTRIM s LIMIT 5
         a XRANGE s ( +
         a XRANGE s - + COUNT
         a XRANGE s - + COUNT 0
         a XREAD STREAMS s
         a XREAD BLOCK -1 STREAMS s 0
         a XREAD BLOCK x STREAMS s 0
         a XREAD GROUP g c STREAMS s 0
         a XREAD STREAMS s >
         a XREADGROUP GROUP g c STREAMS s >
         a XREADGROUP COUNT 1 COUNT 2 STREAMS s 0
         a XGROUP CREATE none g 0
         a XGROUP CREATE s g $
         a XGROUP CREATE s g $
         a XGROUP CREATE s h $ ENTRIESREAD -2
         a XGROUP CREATE s
         a XGROUP DESTROY s g more
         a XGROUP SETID s none 0
         a XGROUP NONE s g
         a XREADGROUP GROUP g c STREAMS s $
         a XCLAIM s g c x 0
         a XCLAIM s g c 0 0-1 WRONG
         a XCLAIM s none c 0 0-1
         a XAUTOCLAIM s g c 0 0 COUNT 0
         a XPENDING s g - +
         a XPENDING s none
         a XSETID s 1-1
         a XSETID s 9-9 ENTRIESADDED 0
         a XSETID none 9-9
         a XINFO STREAM none
         a XINFO CONSUMERS s none
         a XINFO STREAM s HALF
         a XINFO GROUPS
         a SET text 1
         a XADD text * f v
         a XLEN text
         a XREAD STREAMS text 0",
        &[],
    );
}

/// Matches Redis 7.2 and later. Older versions word the error differently.
#[test]
fn who_waits_for_a_group_is_told_when_it_goes() {
    let node = Process::node(&[]);
    let script = "a XGROUP CREATE s g 0 MKSTREAM -> +OK
        a > XREADGROUP GROUP g c BLOCK 0 STREAMS s > -> blocked
        b DEL s -> :1
        a < -> -NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP option
        a XGROUP CREATE s g 0 MKSTREAM -> +OK
        a > XREADGROUP GROUP g c BLOCK 0 STREAMS s > -> blocked
        b XGROUP DESTROY s g -> :1
        a < -> -NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP option
        a XGROUP CREATE s g 0 -> +OK
        a > XREADGROUP GROUP g c BLOCK 0 STREAMS s > -> blocked
        b SET s text -> +OK
        a < -> -WRONGTYPE Operation against a key holding the wrong kind of value
        a > XREAD BLOCK 0 STREAMS y y 100 5 -> blocked
        b XADD y 50-0 f v -> \"50-0\"
        a < -> *[*[\"y\" *[*[\"50-0\" *[\"f\" \"v\"]]]]]
        a EVAL return{redis.pcall('XREAD','BLOCK','0','STREAMS','t','0')} 0 -> *[$-1]
        a XADD d 1-1 f v -> \"1-1\"
        a XADD d 1-3 f v -> \"1-3\"
        a XDEL d 1-3 -> :1
        a XSETID d 1-2 -> -ERR The ID specified in XSETID is smaller than current max_deleted_entry_id
        a EVAL return{redis.pcall('XREAD','STREAMS','t','0')} 0 -> *[$-1]";
    let expected: Vec<_> = script.lines().map(str::trim_start).collect();
    let commands: Vec<_> = expected.iter().map(|line| line.split_once(" -> ").unwrap().0).collect();
    assert_eq!(transcript(&node, &commands.join("\n")), expected);
}

#[test]
fn everything_stays_after_a_restart_and_arrives_at_a_replica() {
    for options in [&["--appendonly", "yes"][..], &["--save", "3600 1"]] {
        let mut node = Process::node(options);
        fill(&mut node.connect(), "all");
        let before = content(&node);
        let replica = node.start_replica(&[]);
        assert_same(&content(&replica), &before, "the replica");
        // Deliveries and delivery counts are replicated too.
        let groups = "all:stream:groups";
        for from in ["0", "0", ">"] {
            let args = ["XREADGROUP", "GROUP", "busy", "one", "STREAMS", groups, from];
            let _: redis::Value = node.run(&args).unwrap();
        }
        let after = content(&node);
        assert_ne!(after, before);
        until("the replica knows", || content(&replica) == after);
        node.stop();
        node.restart();
        assert_same(&content(&node), &after, "after a restart");
    }
}

#[test]
fn a_replica_serves_who_waits() {
    let node = Process::node(&[]);
    let replica = node.start_replica(&[]);
    let mut reader = Wire::connect(&replica);
    reader.send(&["XREAD", "BLOCK", "0", "STREAMS", "s", "$"]);
    until("it waits", || blocked(&replica) == 1);
    let () = node.run(&["XADD", "s", "7-7", "f", "v"]).unwrap();
    assert_eq!(reader.read(), "*[*[\"s\" *[*[\"7-7\" *[\"f\" \"v\"]]]]]");
}

/// RDB readers parse the blocks directly, including their element counts.
#[test]
fn blocks_are_byte_for_byte_those_of_redis() {
    let dumped = |server: &Process| -> Vec<u8> { server.run(&["DUMP", "s"]).unwrap() };
    // Strip the trailing format version and checksum.
    let value = |dump: Vec<u8>| dump[..dump.len() - 10].to_vec();
    let mut servers =
        [Process::redis(&["--rdbcompression", "no"]), Process::node(&["--rdbcompression", "no"])];
    for server in &servers {
        let mut client = server.connect();
        for n in 1..=250 {
            let (id, text) = (format!("{n}-1"), "x".repeat(n % 70));
            let fields = if n % 7 == 0 { vec!["c", &id] } else { vec!["a", &id, "b", &text] };
            let () = client.run(&[&["XADD", "s", &id][..], &fields].concat()).unwrap();
        }
        for n in 10..60 {
            let () = client.run(&["XDEL", "s", &format!("{n}-1")]).unwrap();
        }
        let () = client.run(&["SAVE"]).unwrap();
    }
    let [redis, node] = &mut servers;
    let expected = value(dumped(redis));
    assert!(expected.len() > 5000 && value(dumped(node)) == expected);
    node.stop();
    node.restart();
    assert!(value(dumped(node)) == expected, "after it was loaded");
}

#[test]
fn a_payload_in_the_dialect_of_valkey_keeps_when_consumers_last_got_an_entry() {
    let node = Process::node(&["--kv-rdb-dialect", "valkey"]);
    expect(&node, "XGROUP CREATE s g $ MKSTREAM -> +OK\nXGROUP CREATECONSUMER s g never -> :1");
    let payload: Vec<u8> = node.run(&["DUMP", "s"]).unwrap();
    let () = redis::cmd("RESTORE").arg("copy").arg(0).arg(payload).query(&mut node.connect()).unwrap();
    let consumers = Wire::connect(&node).run("XINFO CONSUMERS copy g");
    assert!(consumers.contains(r#""inactive" :-1"#), "{consumers}");
}
