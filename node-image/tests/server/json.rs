//! JSON documents.

use kv_testkit::pair::Pair;
use kv_testkit::tiering::{ALL_COLD, digest, until_all_cold};
use kv_testkit::wire::Wire;
use kv_testkit::{Process, Run};
use kv_types::slot::key_slot;

const DEBUG: [&str; 2] = ["--enable-debug-command", "yes"];

/// Runs lines of the form `COMMAND -> REPLY`. Quotes in replies are not escaped, and errors may be abbreviated.
#[track_caller]
fn expect(client: &mut Wire, script: &str) {
    for (command, expected) in script.lines().map(|line| line.trim().split_once(" -> ").unwrap()) {
        let reply = client.run(command).replace("\\\"", "\"");
        let is_expected = reply == expected || (expected.starts_with('-') && reply.starts_with(expected));
        assert!(is_expected, "{command:.200} -> {reply:.200}, not {expected}");
    }
}

fn records(count: usize) -> String {
    let records: Vec<_> =
        (0..count).map(|n| format!(r#""user{n}":{{"visits":{n},"tags":["a",null]}}"#)).collect();
    format!("{{{}}}", records.join(","))
}

#[test]
fn replies_depend_on_the_path_syntax_and_the_protocol() {
    let node = Process::node(&[]);
    let client = &mut Wire::connect(&node);
    expect(
        client,
        r#"JSON.SET k $.n 1 -> -ERR new objects must be created at the root
        JSON.SET k $ {"n":0,"s":"\u0041","l":[1.50,1E2],"o":{"n":true},"\u006e":1} -> +OK
        JSON.GET k -> "{"n":1,"s":"A","l":[1.5,100.0],"o":{"n":true}}"
        JSON.GET k n .s -> "{"n":1,".s":"A"}"
        JSON.GET k $..n x -> "{"$..n":[1,true],"x":[]}"
        JSON.GET k INDENT _ NEWLINE | SPACE ~ $.o -> "[|_{|__"n":~true|_}|]"
        JSON.GET k x -> -ERR Path 'x' does not exist
        JSON.MGET k none $.n -> *["[1]" $-1]
        JSON.SET k n 2 NX -> $-1
        JSON.SET k x 2 XX -> $-1
        JSON.SET k x.y 2 -> $-1
        JSON.NUMINCRBY k $..n 2 -> "[3,null]"
        JSON.NUMMULTBY k n 0.5 -> "1.5"
        JSON.TOGGLE k $..n -> *[$-1 :0]
        JSON.TOGGLE k o.n -> "true"
        JSON.STRAPPEND k s "é\n\u0001" -> :5
        JSON.STRLEN k l -> -WRONGTYPE wrong type of path value - expected string but found array
        JSON.ARRAPPEND k $['l','l'] {"a":1,"b":2} -> *[:3]
        JSON.ARRINDEX k l {"b":2,"a":1} -> :2
        JSON.ARRINDEX k l 100 -> :-1
        JSON.ARRPOP k l 1 -> "100.0"
        JSON.RESP k l -> *[+[ "1.5" *[+{ "a" :1 "b" :2]]
        JSON.OBJKEYS k $.* -> *[$-1 $-1 $-1 *["n"]]
        JSON.CLEAR k $.* -> :3
        JSON.TYPE k n -> "integer"
        SCAN 0 TYPE ReJSON-RL -> *["0" *["k"]]
        GET k -> -WRONGTYPE"#,
    );
    client.run("HELLO 3");
    expect(
        client,
        r#"JSON.NUMINCRBY k n 0.5 -> *[,0.5]
        JSON.TYPE k $.n -> *[*["number"]]
        EXPIREAT k 4000000000 -> :1
        JSON.SET k . {"a":{"a":{}}} -> +OK
        JSON.MERGE k $..a {"a":{"b":1},"b":2} -> +OK
        JSON.GET k a -> "{"a":{"a":{"b":1},"b":1},"b":2}"
        EXPIRETIME k -> :4000000000
        JSON.DEL k -> :1
        JSON.TYPE k -> *[_]"#,
    );
}

#[test]
fn a_repeated_name_keeps_its_first_position_and_its_last_value() {
    /// Returns the text with duplicates, and without them.
    fn object(random: &mut fastrand::Rng, depth: usize) -> (String, String) {
        let (mut given, mut kept) = (Vec::new(), Vec::<(char, String)>::new());
        for _ in 0..random.usize(..6) {
            let (name, number) = (random.char('a'..='c'), random.u8(..).to_string());
            let (value, canonical) = match random.u8(..3) {
                0 if depth > 0 => object(random, depth - 1),
                1 if depth > 0 => Some(object(random, depth - 1))
                    .map(|(a, b)| (format!("[{a}]"), format!("[{b}]")))
                    .unwrap(),
                _ => (number.clone(), number),
            };
            let spelling =
                if random.bool() { format!(" \"\\u00{:x}\" ", name as u8) } else { format!("\"{name}\"") };
            given.push(format!("{spelling}:{value}"));
            match kept.iter_mut().find(|(other, _)| *other == name) {
                Some(member) => member.1 = canonical,
                None => kept.push((name, canonical)),
            }
        }
        let kept: Vec<_> = kept.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
        (format!("{{{}}}", given.join(",")), format!("{{{}}}", kept.join(",")))
    }
    let (node, mut random) = (Process::node(&[]), fastrand::Rng::with_seed(1));
    let mut connection = node.connect();
    for (given, kept) in (0..500).map(|_| object(&mut random, 4)) {
        let () = connection.run(&["JSON.SET", "k", "$", &given]).unwrap();
        assert_eq!(connection.run::<String>(&["JSON.GET", "k"]).unwrap(), kept, "{given}");
    }
}

#[test]
fn a_merge_omits_null_members_except_in_arrays() {
    expect(
        &mut Wire::connect(&Process::node(&[])),
        r#"JSON.SET k $ 1 -> +OK
        JSON.MERGE k $ {"a":null,"b":null,"c":{"d":null},"e":[null,{"f":null}],"g":null,"h":{"i":"{","j":null},"k":null} -> +OK
        JSON.GET k -> "{"c":{},"e":[null,{"f":null}],"h":{"i":"{"}}""#,
    );
}

#[test]
fn filters_and_slices_select_values() {
    expect(
        &mut Wire::connect(&Process::node(&[])),
        r#"JSON.SET k $ [{"i":0,"s":"Ab","p":"^A"},{"i":1,"s":"c7","x":null},{"i":2.0},{"i":3,"x":[4]}] -> +OK
        JSON.GET k $[?(@.i>0&&@.i<=2)].i -> "[1,2.0]"
        JSON.GET k $[?@.i==2||@.s=='Ab'&&@.x].i -> "[2.0]"
        JSON.GET k $[?!@.x].i -> "[0,2.0]"
        JSON.GET k $[?@.x!=null].i -> "[0,2.0,3]"
        JSON.GET k $[?@.x[*]>$[-1].i].i -> "[3]"
        JSON.GET k $[?@.s=~"(?i)C\d"].i -> "[1]"
        JSON.GET k $[?@.s=~@.p].i -> "[0]"
        JSON.GET k $[?@.s=~"\bAb\b"&&@.s=~@.p].i -> "[0]"
        JSON.DEL k $[?@.i%2!=0] -> -ERR invalid JSON path
        JSON.DEL k $[?@.i-4!=0] -> -ERR invalid JSON path
        JSON.GET k FORMAT JSON $ -> -ERR syntax error
        JSON.GET k $[::-2,:1,9].i -> "[3,1,0]"
        JSON.GET k $[?@.s=~"("] -> -ERR invalid regular expression
        JSON.GET k $.length() -> -ERR invalid JSON path: expected '.' or '[' at offset 8"#,
    );
}

#[test]
fn a_rejected_write_changes_nothing() {
    let deep = "[".repeat(128) + &"]".repeat(128);
    let (long, parentheses) = ("x".repeat(600_000), "(".repeat(40));
    let script = format!(
        r#"JSON.SET k $ [[1],[],1,18446744073709551615] -> +OK
        JSON.NUMINCRBY k $[*] 1 -> -ERR the number is out of range
        JSON.ARRINSERT k $[*] 1 0 -> -ERR array index out of range
        JSON.MSET k $[0] 0 new $ 1 k $.a.b 1 -> -ERR Path '$.a.b' does not exist
        JSON.SET k $ [1,] -> -ERR invalid JSON
        JSON.SET k $ "\ud800" -> -ERR invalid JSON
        JSON.SET k $ 1e999 -> -ERR the number is out of range
        JSON.SET k $[*] "{long}" -> -ERR the JSON document would exceed the limit of 1048576 bytes
        JSON.SET k $[0] {deep} -> -ERR the JSON document would exceed the limit of 128 nested
        JSON.MERGE k $[0] {deep} -> -ERR the JSON document would exceed the limit of 128 nested
        JSON.ARRAPPEND k $ {deep} -> -ERR the JSON document would exceed the limit of 128 nested
        JSON.DEL k $[?{parentheses} -> -ERR the JSON path exceeds the limit
        JSON.MGET k new . -> *["[[1],[],1,18446744073709551615]" $-1]
        JSON.SET deep $ {deep} -> +OK
        JSON.DEL deep $..*..*..*..*..*..* -> -ERR the request exceeds the work limit"#
    );
    expect(&mut Wire::connect(&Process::node(&["--proto-max-bulk-len", "1mb"])), &script);
}

#[test]
fn commands_have_an_acl_category_and_module_events() {
    let node = Process::node(&["--notify-keyspace-events", "Kd"]);
    let mut subscriber = Wire::connect(&node);
    subscriber.run("SUBSCRIBE __keyspace@0__:k");
    expect(
        &mut Wire::connect(&node),
        "SET k [] -> +OK
        ACL SETUSER app on nopass ~* +@json -> +OK
        AUTH app any -> +OK
        JSON.PARSE k -> +OK
        JSON.DEL k $.none -> :0
        JSON.ARRAPPEND k . 1 -> :1
        DEL k -> -NOPERM",
    );
    for event in ["json.set", "json.arrappend"] {
        assert!(subscriber.read().contains(event));
    }
}

#[test]
fn every_rdb_encoding_is_read_and_version_3_is_written() {
    let node = Process::node(&[]);
    let payload = |version: u8, items: &[u8]| {
        let mut bytes =
            [b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c", &[version][..], items, b"\0\x09\0"].concat();
        bytes.extend(crc::Crc::<u64>::new(&crc::CRC_64_REDIS).checksum(&bytes).to_le_bytes());
        bytes
    };
    let restore = |payload| redis::cmd("RESTORE").arg(("k", 0, payload, "REPLACE")).exec(&mut node.connect());
    let cases: [(u8, &[u8], &str); 5] = [
        (
            0,
            b"\x02\x20\x02\x01\x02\x40\x80\x05\x01a\x02\x40\x40\x02\x02\x02\x08\x02\x07\x02\x10\x05\x011",
            r#"{"a":[7,true]}"#,
        ),
        (2, b"\x05\x02[]\x02\x01\x05\x01i\x05\x01k", "[]"),
        (3, b"\x05\x06[1, 2]", "[1,2]"),
        (4, b"\x05\x09\xa1\x61a\x83\x20\xf6\xf9\xbe\x00", r#"{"a":[-1,null,-1.5]}"#),
        (4, b"\x05\x0d\x82\xd8\x55\x44\0\0\xc0\x3f\xd8\x4d\x42\xfe\xff", "[[1.5],[-2]]"),
    ];
    for (version, items, text) in cases {
        restore(payload(version, items)).unwrap();
        let written = payload(3, &[&[5, text.len() as u8], text.as_bytes()].concat());
        assert_eq!(node.run::<Vec<u8>>(&["DUMP", "k"]).unwrap(), written, "{text}");
    }
    let nested = b"\x02\x40\x40\x02\x01".repeat(100_000);
    for (version, items) in
        [(0, &nested[..]), (3, b"\x05\x01["), (4, b"\x05\x02\xc7\x00"), (4, b"\x05\x03\xa1\x01\x01")]
    {
        assert!(restore(payload(version, items)).is_err());
    }
}

#[test]
fn the_digest_depends_only_on_the_content() {
    let node = Process::node(&DEBUG);
    let [first, reordered, others @ ..] =
        [r#"{"a":[1,2],"b":3}"#, r#"{"b":3, "a":[1,2]}"#, r#"{"a":[2,1],"b":3}"#, r#"{"b":[1,2],"a":3}"#]
            .map(|text| {
                node.run::<()>(&["JSON.SET", "k", "$", text]).unwrap();
                digest(&node)
            });
    assert!(first == reordered && !others.contains(&first));
}

#[test]
fn documents_are_compact_and_survive_replication_and_restarts() {
    let mut node =
        Process::node(&[&DEBUG[..], &["--appendonly", "yes", "--repl-diskless-sync-delay", "0"]].concat());
    let text = records(2000);
    node.run::<()>(&["JSON.SET", "k", "$", &text]).unwrap();
    assert!(node.run::<usize>(&["MEMORY", "USAGE", "k"]).unwrap() < text.len() * 6 / 5);
    let replica = node.start_replica(&DEBUG);
    expect(
        &mut Wire::connect(&node),
        "JSON.MSET k $..tags[1] 0.1 new $ {} new a 1 -> +OK\nJSON.DEL k $[?@.visits<500] -> :500\nWAIT 1 0 -> :1",
    );
    let expected = digest(&node);
    assert_eq!(digest(&replica), expected);
    node.stop();
    node.restart();
    assert_eq!(digest(&node), expected);
}

#[test]
fn documents_survive_a_slot_migration_in_memory_and_on_disk() {
    let documents = [("{x}small", records(9)), ("{x}large", records(30_000))];
    for tiering in [&[][..], &ALL_COLD] {
        let mut pair = Pair::with(tiering);
        for (key, text) in &documents {
            pair.nodes[0].run::<()>(&["JSON.SET", key, "$", text]).unwrap();
            pair.nodes[0].run::<()>(&["EXPIRE", key, "9999"]).unwrap();
        }
        if !tiering.is_empty() {
            until_all_cold(&pair.nodes[0]);
        }
        pair.move_slots(&[key_slot(b"x")].into_iter().collect());
        for (key, text) in &documents {
            assert!(pair.nodes[1].run::<String>(&["JSON.GET", key]).unwrap() == *text, "{key}");
            assert!(pair.nodes[1].run::<i64>(&["TTL", key]).unwrap() > 0);
        }
    }
}

mod long {
    use super::*;

    #[test]
    fn a_slow_regular_expression_is_stopped_even_in_a_large_document() {
        let node = Process::node(&[]);
        // The padding raises the work limit above the estimate for either array.
        let (padding, long, short) =
            ("x".repeat(16 << 20), ["a".repeat(200_000)], vec!["a".repeat(2000); 120]);
        let text = format!(r#"{{"long":{long:?},"short":{short:?},"padding":"{padding}"}}"#);
        node.run::<()>(&["JSON.SET", "k", "$", &text]).unwrap();
        expect(
            &mut Wire::connect(&node),
            r#"JSON.GET k $.long[?@=~"(?:a|a){400}b"] -> -ERR the request exceeds the work limit
            JSON.DEL k $.short[?@=~"(?:a|a){400}$"] -> -ERR the request exceeds the work limit
            JSON.DEL k $.short[?@=~"^a"] -> :120"#,
        );
    }
}
