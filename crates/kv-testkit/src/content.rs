//! Reads a server's logical contents so that two servers can be compared, and generates data of every type
//! and encoding.

use std::collections::BTreeMap;

use redis::{Connection, Pipeline, Value};

use crate::{Process, Run};

/// Far in the future, in Unix milliseconds.
pub const LATER: &str = "4102444800123";

/// The databases to compare.
pub const DATABASES: [usize; 2] = [0, 9];

/// A key's type, its elements in canonical order, and its expiry in Unix milliseconds or -1.
pub type Item = (String, Vec<Vec<u8>>, i64);

/// A dataset, indexed by database and key.
pub type Content = BTreeMap<(usize, Vec<u8>), Item>;

/// Reads a server's entire dataset.
pub fn content(server: &Process) -> Content {
    let mut connection = server.connect();
    // Needed for the replica of a shard. Other servers reject the command.
    _ = redis::cmd("READONLY").exec(&mut connection);
    let mut content = Content::new();
    for db in DATABASES {
        let () = redis::cmd("SELECT").arg(db).query(&mut connection).unwrap();
        let keys: Vec<Vec<u8>> = connection.run(&["KEYS", "*"]).unwrap();
        for some in keys.chunks(500) {
            for (key, item) in some.iter().zip(items(&mut connection, some)) {
                // A key may expire while it is being read.
                content.extend(item.map(|item| ((db, key.clone()), item)));
            }
        }
    }
    content
}

fn items(connection: &mut Connection, keys: &[Vec<u8>]) -> Vec<Option<Item>> {
    let query = |connection: &mut Connection, command: fn(usize, &[u8], &mut Pipeline)| -> Vec<Value> {
        let mut pipe = redis::pipe();
        keys.iter().enumerate().for_each(|(index, key)| command(index, key, &mut pipe));
        pipe.query(connection).unwrap()
    };
    let kinds = query(connection, |_, key, pipe| _ = pipe.cmd("TYPE").arg(key));
    let kinds: Vec<String> = kinds.into_iter().map(|kind| redis::from_redis_value(kind).unwrap()).collect();
    let mut pipe = redis::pipe();
    for (key, kind) in keys.iter().zip(&kinds) {
        match kind.as_str() {
            "list" => pipe.cmd("LRANGE").arg(key).arg(0).arg(-1),
            "set" => pipe.cmd("SMEMBERS").arg(key),
            "hash" => pipe.cmd("HGETALL").arg(key),
            "zset" => pipe.cmd("ZRANGE").arg(key).arg(0).arg(-1).arg("WITHSCORES"),
            "stream" => pipe.cmd("XINFO").arg("STREAM").arg(key).arg("FULL").arg("COUNT").arg(0),
            "string" | "none" => pipe.cmd("GET").arg(key),
            "bloomfltr" | "ReJSON-RL" => pipe.cmd("DUMP").arg(key),
            other => panic!("{key:?} is a {other}"),
        };
    }
    let values: Vec<Value> = pipe.query(connection).unwrap();
    let expiries = query(connection, |_, key, pipe| _ = pipe.cmd("PEXPIRETIME").arg(key));
    let item = |(kind, value, expires): (String, Value, Value)| {
        let expires: i64 = redis::from_redis_value(expires).unwrap();
        let elements = match kind.as_str() {
            "string" | "bloomfltr" | "ReJSON-RL" => {
                vec![redis::from_redis_value::<Option<Vec<u8>>>(value).unwrap()?]
            }
            "list" => redis::from_redis_value(value).unwrap(),
            "set" => sorted(value, 1),
            "hash" => sorted(value, 2),
            "zset" => ranked(value),
            "stream" => of_stream(value),
            _ => return None,
        };
        (expires != -2 && !elements.is_empty()).then_some((kind, elements, expires))
    };
    kinds.into_iter().zip(values).zip(expiries).map(|((kind, value), at)| item((kind, value, at))).collect()
}

/// Sorts the elements of an unordered collection, in groups of `width`.
fn sorted(reply: Value, width: usize) -> Vec<Vec<u8>> {
    let elements: Vec<Vec<u8>> = redis::from_redis_value(reply).unwrap();
    let mut groups: Vec<_> = elements.chunks(width).map(<[_]>::to_vec).collect();
    groups.sort();
    groups.concat()
}

/// Members with normalized scores, because servers differ in how many digits they print.
fn ranked(reply: Value) -> Vec<Vec<u8>> {
    let pairs: Vec<(Vec<u8>, f64)> = redis::from_redis_value(reply).unwrap();
    pairs.into_iter().flat_map(|(member, score)| [member, score.to_string().into_bytes()]).collect()
}

/// Extracts a stream's entries and group state from `XINFO STREAM key FULL COUNT 0`, ignoring internal layout
/// and consumer timestamps.
pub fn of_stream(reply: Value) -> Vec<Vec<u8>> {
    let mut texts = Vec::new();
    let mut fields = fields(reply);
    for name in ["length", "last-generated-id", "max-deleted-entry-id", "entries-added", "entries"] {
        flatten(fields.remove(name), &mut texts);
    }
    let groups: Vec<Value> = redis::from_redis_value(fields.remove("groups").unwrap()).unwrap();
    for group in groups {
        let mut group = self::fields(group);
        for name in ["name", "last-delivered-id", "entries-read", "pending"] {
            flatten(group.remove(name), &mut texts);
        }
    }
    texts
}

fn fields(reply: Value) -> BTreeMap<String, Value> {
    let flat: Vec<Value> = redis::from_redis_value(reply).unwrap();
    let pairs =
        flat.chunks(2).map(|pair| (redis::from_redis_value(pair[0].clone()).unwrap(), pair[1].clone()));
    pairs.collect()
}

fn flatten(value: Option<Value>, texts: &mut Vec<Vec<u8>>) {
    match value {
        Some(Value::Array(items)) => items.into_iter().for_each(|item| flatten(Some(item), texts)),
        Some(Value::BulkString(bytes)) => texts.push(bytes),
        Some(other) => texts.push(format!("{other:?}").into_bytes()),
        None => {}
    }
}

/// Rounds expiry times. They drift slightly because Redis sends relative TTLs when it migrates keys.
pub fn rounded(content: Content) -> Content {
    let round = |(at, (kind, elements, expires)): (_, Item)| (at, (kind, elements, expires / 10_000));
    content.into_iter().map(round).collect()
}

/// Summarizes an item, with a few elements from the first position at which it differs from `other`.
fn describe((kind, elements, expires): &Item, other: &Item) -> String {
    let same = elements.iter().zip(&other.1).take_while(|(a, b)| a == b).count();
    let shorten = |element: &Vec<u8>| format!("{:.40}", element.escape_ascii().to_string());
    let shown: Vec<_> = elements.iter().skip(same).take(4).map(shorten).collect();
    format!("a {kind} of {} elements with expiry {expires} and {shown:?} at index {same}", elements.len())
}

/// The first difference, if there is any.
pub fn difference(found: &Content, expected: &Content) -> Option<String> {
    for (at @ (db, key), value) in expected {
        let key = String::from_utf8_lossy(key);
        match found.get(at) {
            Some(other) if other == value => {}
            Some(other) => {
                let (found, expected) = (describe(other, value), describe(value, other));
                return Some(format!("{key} of database {db} is {found} instead of {expected}"));
            }
            None => return Some(format!("{key} of database {db} is missing")),
        }
    }
    let more = found.keys().find(|at| !expected.contains_key(*at))?;
    Some(format!("{} of database {} is too many", String::from_utf8_lossy(&more.1), more.0))
}

pub fn assert_same(found: &Content, expected: &Content, what: &str) {
    if let Some(difference) = difference(found, expected) {
        panic!("{what}: {difference}");
    }
}

/// Creates keys of every type and encoding under `prefix`.
pub fn fill(connection: &mut Connection, prefix: &str) {
    let mut run = |command: &str, key: &str, args: &[&str]| {
        let key = format!("{prefix}:{key}");
        let () = redis::cmd(command).arg(key).arg(args).query(connection).unwrap();
    };
    let (long, longer) = ("d".repeat(100), "c".repeat(9000));
    let numbers: Vec<String> = (0..1000).map(|n| (n * 37 - 500).to_string()).collect();
    let many: Vec<&str> = numbers.iter().map(String::as_str).collect();
    let scored: Vec<String> = (0..1000).map(|n| format!("{:e}", f64::from(n) / 7.0 - 30.0)).collect();
    let pairs: Vec<&str> =
        scored.iter().map(String::as_str).zip(many.iter().copied()).flat_map(|(a, b)| [a, b]).collect();
    for (name, value) in [
        ("text", "hello"),
        ("empty", ""),
        ("i8", "-5"),
        ("i16", "-3000"),
        ("i32", "2000000000"),
        ("i64", "9000000000000000000"),
        ("zeros", "007"),
        ("repeating", &longer),
        ("varied", &numbers.join(" ")),
    ] {
        run("SET", name, &[value]);
    }
    run("SET", "expiring", &["v", "PXAT", LATER]);
    run("APPEND", "raw", &["appended"]);
    run(
        "RPUSH",
        "list:packed",
        &["a", "1", "-1", "5000", "-70000", "3000000000", "9000000000000000000", &long],
    );
    run("RPUSH", "list:long", &many);
    run("RPUSH", "list:plain", &[&longer, "d"]);
    run("SADD", "set:i16", &["-3", "1", "300"]);
    run("SADD", "set:i32", &["1", "100000"]);
    run("SADD", "set:i64", &["1", "10000000000"]);
    run("SADD", "set:packed", &["a", "b", "3"]);
    run("SADD", "set:table", &[&long, "x"]);
    run("SADD", "set:many", &many);
    run("HSET", "hash:packed", &["f", "v", "g", "2", "empty", ""]);
    run("HSET", "hash:table", &["f", &long, "g", "2"]);
    run("HSET", "hash:many", &many);
    run("ZADD", "zset:packed", &["1", "one", "-inf", "low", "2.5", "two", "+inf", "high", "0.1", "tenth"]);
    run("ZADD", "zset:table", &["1", &long, "0.1", "b"]);
    run("ZADD", "zset:many", &pairs);
    for n in 1..=300 {
        let fields = ["n", &numbers[n], "text", if n % 50 == 0 { &long } else { "x" }];
        run("XADD", "stream:long", &[&[&*format!("{n}-{}", n % 3)], &fields[..2 + n % 2 * 2]].concat());
    }
    run("XADD", "stream:groups", &["5-0", "f", "v"]);
    run("XADD", "stream:groups", &["5-1", "f", "v", "g", ""]);
    run("XADD", "stream:groups", &["6-0", "h", "7"]);
    run("XDEL", "stream:groups", &["5-1"]);
    for key in ["list:long", "set:many", "hash:many", "zset:many", "stream:long"] {
        run("PEXPIREAT", key, &[LATER]);
    }
    let groups = format!("{prefix}:stream:groups");
    let () = connection.run(&["XGROUP", "CREATE", &groups, "new", "$"]).unwrap();
    let () = connection.run(&["XGROUP", "CREATE", &groups, "busy", "0"]).unwrap();
    let read = ["XREADGROUP", "GROUP", "busy", "one", "COUNT", "1", "STREAMS", &groups, ">"];
    let _: Value = connection.run(&read).unwrap();
    let () = connection.run(&["SELECT", "9"]).unwrap();
    let () = connection.run(&["SET", &format!("{prefix}:other"), "db"]).unwrap();
    let () = connection.run(&["SELECT", "0"]).unwrap();
}
