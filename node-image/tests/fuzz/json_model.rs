//! Compares random edits of documents that span many blocks with the same edits of a `serde_json::Value`.

use fastrand::Rng;
use kv_node::keyspace::ExpiryMode;
use kv_node::resp::Protocol;
use kv_testkit::commands::reply::Reply;
use serde_json::{Value, json};

use crate::commands::node::Node;

/// A value of roughly `bytes` bytes.
fn value(random: &mut Rng, bytes: usize) -> Value {
    let count = random.choice([1, 3, 8, bytes / 20]).unwrap();
    match (bytes > 30, random.u8(..7)) {
        (true, 0..3) => (0..count).map(|_| value(random, bytes / count)).collect(),
        (true, 3..6) => (0..count).map(|name| (format!("k{name}"), value(random, bytes / count))).collect(),
        (_, 6) => "],\"k1\":\\é{".repeat(bytes / 12).into(),
        (_, 0..2) => random.choice([json!(null), json!(true), json!([]), json!({})]).unwrap(),
        _ => random.i32(..).into(),
    }
}

/// Walks to a random value, and appends the steps to `path`.
fn descend<'a>(random: &mut Rng, node: &'a mut Value, path: &mut String) -> &'a mut Value {
    let len = node.as_array().map(Vec::len).or(node.as_object().map(|it| it.len())).unwrap_or(0);
    if len == 0 || random.u8(..3) == 0 {
        return node;
    }
    let index = random.usize(..len);
    let (step, child) = match node {
        Value::Object(members) => {
            members.iter_mut().nth(index).map(|(name, it)| (format!(".{name}"), it)).unwrap()
        }
        array => {
            (format!("[{}]", index as i64 - if random.bool() { len as i64 } else { 0 }), &mut array[index])
        }
    };
    path.push_str(&step);
    descend(random, child, path)
}

fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(changes) = patch else { return *target = patch.clone() };
    if !target.is_object() {
        *target = json!({});
    }
    for (name, change) in changes {
        match change {
            Value::Null => _ = target.as_object_mut().unwrap().remove(name),
            _ => merge(&mut target[name], change),
        }
    }
}

/// Changes the value at `path`, and returns the equivalent command.
fn edit(random: &mut Rng, target: &mut Value, path: &str) -> String {
    let bytes = random.choice([10, 10, 200, 6000, 20_000]).unwrap();
    let (new, number) = (value(random, bytes), random.usize(..1000));
    match (target, random.u8(..5)) {
        (Value::Array(items), 0 | 1) => {
            let index = number % (items.len() + 1);
            items.insert(index, new.clone());
            format!("JSON.ARRINSERT k {path} {index} {new}")
        }
        (Value::Array(items), 2) => {
            let (start, step, mut indexes) = (number % 4, 1 + number % 3, 0..);
            items.retain(|_| {
                indexes.next().is_some_and(|at| !(start..number).contains(&at) || (at - start) % step != 0)
            });
            format!("JSON.DEL k {path}[{start}:{number}:{step}]")
        }
        (Value::Array(items), 3) => {
            *items = items.drain(..).take(number + 1).skip(number % 3).collect();
            format!("JSON.ARRTRIM k {path} {} {number}", number % 3)
        }
        (Value::Object(members), 0 | 1) => {
            members.insert(format!("k{number}"), new.clone());
            format!("JSON.SET k {path}.k{number} {new}")
        }
        (Value::Object(members), 2) => {
            members.retain(|name, member| name != "k0" && member.as_i64().is_none_or(|it| it <= 0));
            format!("JSON.DEL k {path}[?@>0,'k0']")
        }
        (Value::String(text), 0..3) => {
            let suffix = "\"x".repeat(number);
            text.push_str(&suffix);
            format!("JSON.STRAPPEND k {path} {}", json!(suffix))
        }
        (target, _) => {
            merge(target, &new);
            format!("JSON.MERGE k {path} {new}")
        }
    }
}

#[test]
fn edits_of_long_documents_match_the_model() {
    let count = kv_testkit::short_or_long(8, 500);
    for seed in
        std::env::var("SEED").map(|seed| seed.parse().unwrap()).map_or(0..count, |seed| seed..seed + 1)
    {
        let (random, mut node) =
            (&mut Rng::with_seed(seed), Node::new(ExpiryMode::Delete, Protocol::Resp2, 0));
        let mut run =
            |line: &str| match node.execute(&line.split(' ').map(Vec::from).collect::<Vec<_>>(), 1).0 {
                Reply::Bulk(text) => serde_json::from_slice(&text).unwrap(),
                other => Value::from(format!("{other:?}")),
            };
        let mut model = value(random, 40_000);
        run(&format!("JSON.SET k $ {model}"));
        for _ in 0..40 {
            let mut path = String::from("$");
            let target = descend(random, &mut model, &mut path);
            assert!(run(&format!("JSON.GET k {path}"))[0] == *target, "SEED={seed}: {path}");
            let command = edit(random, target, &path);
            let reply = run(&command);
            assert!(run("JSON.GET k") == model, "SEED={seed}: {command:.200} -> {reply}");
        }
    }
}
