//! The content of a keyspace in a form that tests can compare.

use std::collections::BTreeMap;

use crate::keyspace::Keyspace;
use crate::value::stream::StreamId;
use crate::value::{Stream, Value};

/// All entries of a keyspace, in a fixed order.
pub fn content(keyspace: &Keyspace) -> BTreeMap<(usize, String), (String, u64)> {
    let mut content = BTreeMap::new();
    for db in 0..keyspace.databases() {
        let mut from = 0;
        while let Some(slot) = keyspace.next_occupied_slot(db, from) {
            for entry in keyspace.iter_slot(db, slot) {
                let key = String::from_utf8_lossy(entry.key).into_owned();
                content
                    .insert((db, key), (shown(&entry.value.resident().unwrap().to_value()), entry.expire_at));
            }
            from = slot + 1;
        }
    }
    content
}

/// Formats a value as text.
pub fn shown(value: &Value) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let sorted = |mut items: Vec<String>| {
        items.sort();
        items.join(" ")
    };
    match value {
        Value::Str(value) => text(value.bytes()),
        Value::List(value) => value.iter().map(|item| text(&item)).collect::<Vec<_>>().join(" "),
        Value::Set(value) => sorted(value.iter().map(|member| text(&member)).collect()),
        Value::Hash(value) => {
            sorted(value.iter().map(|(f, v)| format!("{}={}", text(&f), text(&v))).collect())
        }
        Value::ZSet(value) => value
            .iter()
            .map(|(score, member)| format!("{score}:{}", text(&member)))
            .collect::<Vec<_>>()
            .join(" "),
        Value::Stream(value) => format_stream(value),
        Value::Module(value) => format!("{value:?}"),
    }
}

/// Formats a stream's entries, metadata and groups. Consumer timestamps are omitted.
fn format_stream(stream: &Stream) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut all: Vec<_> = stream
        .entries(StreamId::MIN, StreamId::MAX)
        .map(|entry| {
            let fields = entry.fields().map(|(field, value)| format!(" {}={}", text(&field), text(&value)));
            format!("{}{}", entry.id, fields.collect::<String>())
        })
        .collect();
    all.push(format!("{:?}", stream.marks()));
    for (name, group) in stream.groups() {
        let pending = group.pending().iter();
        let pending: Vec<_> =
            pending.map(|(id, one)| format!("{id}:{}:{}", text(&one.consumer), one.deliveries)).collect();
        let consumers: Vec<_> = group.consumers().map(|(name, _)| text(name)).collect();
        all.push(format!("{} {} {:?} {pending:?} {consumers:?}", text(name), group.last, group.read));
        all.extend(group.released_from(0).map(|id| format!("released {id}")));
    }
    all.extend(stream.idempotence().map(|state| format!("{state:?}")));
    all.join("; ")
}
