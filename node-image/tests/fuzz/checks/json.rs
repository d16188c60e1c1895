//! JSON text, paths and RDB encodings: accepted input gives a valid document, and rejected input changes nothing.
//!
//! The input has three lines: a document, a path and a value. The whole input is also loaded in each RDB encoding.

use kv_node::keyspace::ExpiryMode;
use kv_node::resp::Protocol;
use kv_testkit::commands::reply::Reply;
use serde_json::Value;

use crate::commands::node::Node;

/// Each of these runs on a fresh copy of the document. `P` stands for the path, and `V` for the value.
const COMMANDS: &str = "GET k INDENT V P .;MGET k k P;RESP k P;TYPE k P;OBJKEYS k P;STRLEN k P;ARRINDEX k P V;\
    SET k P V;MSET k P V k P 1;MERGE k P V;DEL k P;CLEAR k P;TOGGLE k P;NUMMULTBY k P V;STRAPPEND k P V;\
    ARRAPPEND k P V V;ARRINSERT k P 0 V;ARRPOP k P 0;ARRTRIM k P 1 -2";

/// Returns `None` for an error reply.
fn run(node: &mut Node, words: &[&[u8]]) -> Option<Reply> {
    let reply = node.execute(&words.iter().map(|word| word.to_vec()).collect::<Vec<_>>(), 1).0;
    Some(reply).filter(|reply| !matches!(reply, Reply::Line(line) if line.starts_with('-')))
}

/// Returns a document's text, after checking that parsing it again gives the same text and structure.
fn checked_text(node: &mut Node, key: &[u8]) -> Option<Vec<u8>> {
    let Reply::Bulk(text) = run(node, &[b"JSON.GET", key])? else { return None };
    run(node, &[b"JSON.SET", b"again", b"$", &text]).expect("the stored text is valid");
    for command in [&b"JSON.GET"[..], b"JSON.RESP"] {
        assert_eq!(run(node, &[command, b"again"]), run(node, &[command, key]));
    }
    Some(text)
}

/// Allows for the rounding errors of serde_json's float parser.
fn is_equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_equal(a, b))
        }
        (Value::Object(a), Value::Object(b)) => {
            a.keys().eq(b.keys()) && a.values().zip(b.values()).all(|(a, b)| is_equal(a, b))
        }
        _ if left.is_f64() && right.is_f64() => {
            let (a, b) = (left.as_f64().unwrap(), right.as_f64().unwrap());
            (a - b).abs() <= a.abs() * 1e-14 + 1e-300
        }
        _ => left == right,
    }
}

fn check_encodings(node: &mut Node, data: &[u8]) {
    static CRC: crc::Crc<u64> = crc::Crc::<u64>::new(&crc::CRC_64_REDIS);
    let string = [&[5, 0x80], &(data.len() as u32).to_be_bytes()[..], data].concat();
    for (version, items) in [(0, data), (2, data), (3, &string), (4, &string)] {
        let mut payload =
            [b"\x07\x81\x45\xe2\x52\x38\xdf\x91\x2c", &[version][..], items, b"\0\x09\0"].concat();
        payload.extend(CRC.checksum(&payload).to_le_bytes());
        if run(node, &[b"RESTORE", b"restored", b"0", &payload, b"REPLACE"]).is_some() {
            checked_text(node, b"restored").unwrap();
        }
    }
}

pub fn check(data: &[u8]) {
    let protocol = if data.len().is_multiple_of(2) { Protocol::Resp2 } else { Protocol::Resp3 };
    let node = &mut Node::new(ExpiryMode::Delete, protocol, 0);
    node.settings.max_bulk = 1 << 20;
    check_encodings(node, data);
    let mut lines = data.splitn(3, |byte| *byte == b'\n');
    let [document, path, value] = [(); 3].map(|()| lines.next().unwrap_or(b"1"));
    run(node, &[b"JSON.SET", b"original", b"$", document]);
    let original = checked_text(node, b"original");
    if let Ok(expected) = serde_json::from_slice(document) {
        let stored = serde_json::from_slice(original.as_ref().expect("valid JSON is accepted"));
        assert!(is_equal(&stored.unwrap(), &expected));
    }
    for command in COMMANDS.split(';').map(|command| format!("JSON.{command}")) {
        run(node, &[b"DEL", b"k"]);
        run(node, &[b"COPY", b"original", b"k"]);
        let words = command.split(' ').map(|word| match word {
            "P" => path,
            "V" => value,
            _ => word.as_bytes(),
        });
        if run(node, &words.collect::<Vec<_>>()).is_some() && node.effects.dirty() > 0 {
            checked_text(node, b"k");
        } else {
            assert_eq!(run(node, &[b"JSON.GET", b"k"]), run(node, &[b"JSON.GET", b"original"]), "{command}");
        }
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let short = r#"{"a":{"a":[1,[2.50,-0,1e3],true],"b":"\u00e9\"]"}, "b":0,"b":[{"a":null},{}]}"#;
    let long = format!(r#"{{"a":[{short},"{}",{short}]}}"#, "x,".repeat(2100));
    let edits = [
        "$..*\n{\"a\":{\"b\":null,\"c\":1}}",
        "a['a'][-1,0:9:2,::-1]\n-1.5",
        "$..[?(@.a==null||!(@[0]>=2&&$.b)||@=~'(?i)^.+x')]\n\"\\n\"",
        ".new\n[]",
    ];
    let texts =
        [short, &long].into_iter().flat_map(|text| edits.map(|edit| format!("{text}\n{edit}").into_bytes()));
    let encodings: [&[u8]; 3] = [
        b"\x02\x20\x02\x01\x02\x40\x80\x05\x01a\x02\x40\x40\x02\x02\x02\x08\x02\x07\x02\x10\x05\x011",
        b"\x05\x02[]\x02\x01\x05\x01i\x05\x01k",
        b"\xa2\x61a\x84\x20\xf5\xf9\x3e\x00\x19\x01\x00\x61b\xd8\x55\x44\0\0\xc0\x3f",
    ];
    texts.chain(encodings.map(Vec::from)).collect()
}
