//! Reads the slow logs of nodes and proxies. Arguments other than keys never reach the page.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::clients::{PROXY_LINK, is_internal};
use super::events::joined;
use super::questions::{NAME, NAMED_KEYS, field, query, shown};
use crate::Failure;
use crate::client::{Link, Reply};

/// Number of entries that are read from each log.
const ENTRIES: &str = "128";

/// Commands that are attributed to the cluster itself if their unnamed connection has since closed.
const CONTROL: [&str; 9] = ["auth", "cluster", "command", "config", "hello", "info", "kv", "ping", "psync"];

/// The commands whose first argument is a subcommand.
const CONTAINERS: &str = "acl client cluster command commandlog config debug function kv latency memory object pubsub script slowlog xgroup xinfo";

/// Reads a node's slow log. `known` caches the rows by entry ID.
pub(super) async fn of_node(link: &mut Link, known: &mut BTreeMap<i64, Value>) -> Result<Value, Failure> {
    let log = query(link, &["SLOWLOG", "GET", ENTRIES]).await?;
    let id = |entry: &Reply| entry.at(0).integer().unwrap_or_default();
    let mut entries: Vec<_> =
        log.items().iter().filter(|entry| entry.at(5).bytes() != NAME.as_bytes()).collect();
    known.retain(|known, _| entries.iter().any(|entry| id(entry) == *known));
    entries.retain(|entry| !known.contains_key(&id(entry)));
    // Only the node knows which arguments are keys.
    let question = |entry: &&Reply| -> Vec<Vec<u8>> {
        let words = entry.at(3).items().iter().map(|word| word.bytes().to_vec());
        [b"COMMAND".to_vec(), b"GETKEYS".to_vec()].into_iter().chain(words).collect()
    };
    let keys = link.query_all(&entries.iter().map(question).collect::<Vec<_>>()).await?;
    // The log does not record the user, so look up each connection.
    let list = if entries.is_empty() { Reply::Nil } else { link.query(&["CLIENT", "LIST"]).await? };
    let (list, addresses) =
        (list.text(), entries.iter().map(|entry| entry.at(4).bytes()).collect::<BTreeSet<_>>());
    let clients = list.lines().filter_map(|line| Some((field(line, ' ', "addr")?.as_bytes(), line)));
    let clients: BTreeMap<_, _> = clients.filter(|(address, _)| addresses.contains(address)).collect();
    for (entry, keys) in entries.into_iter().zip(&keys) {
        let origin = origin(entry, clients.get(entry.at(4).bytes()).copied());
        known.insert(id(entry), joined(slow_entry(entry, keys), json!({ "origin": origin })));
    }
    Ok(json!({ "entries": known.values().collect::<Vec<_>>() }))
}

/// Who sent a command in a node's log. `client` is the connection's `CLIENT LIST` line, if it is still open.
fn origin(entry: &Reply, client: Option<&str>) -> &'static str {
    let (command, name) = (entry.at(3).at(0).text().to_lowercase(), entry.at(5).text());
    match client {
        _ if name == PROXY_LINK && command == "hello" => "internal",
        _ if name == PROXY_LINK => "forwarded",
        _ if command == "replconf" => "internal",
        Some(line) if is_internal(line) => "internal",
        None if name.is_empty() && CONTROL.contains(&command.as_str()) => "internal",
        _ => "direct",
    }
}

fn slow_entry(entry: &Reply, keys: &Reply) -> Value {
    let word = |index| shown(entry.at(3).at(index).bytes());
    let has_subcommand = CONTAINERS.split(' ').any(|name| word(0).eq_ignore_ascii_case(name));
    let command = if has_subcommand { format!("{} {}", word(0), word(1)) } else { word(0) };
    let named: Vec<_> = keys.items().iter().take(NAMED_KEYS).map(|key| shown(key.bytes())).collect();
    json!({
        "id": entry.at(0).integer(), "time": entry.at(1).integer(), "micros": entry.at(2).integer(),
        "command": command.to_uppercase(), "keys": named, "hasMoreKeys": keys.items().len() > NAMED_KEYS,
        "address": shown(entry.at(4).bytes()), "client": shown(entry.at(5).bytes()),
    })
}

/// Reads a proxy's slow log, whose durations include the network and any wait for a node.
pub(super) async fn of_proxy(link: &mut Link) -> Result<Value, Failure> {
    let log = match link.query(&["PROXY", "SLOWLOG", ENTRIES, "WITHCLIENTS"]).await? {
        // Older releases do not record client names.
        Reply::Error(_) => query(link, &["PROXY", "SLOWLOG", ENTRIES]).await?,
        log => log,
    };
    let row = |(id, entry): (usize, &Reply)| {
        let key = Some(entry.at(3)).filter(|key| !matches!(key, Reply::Nil)).map(|key| shown(key.bytes()));
        json!({
            "id": id, "time": entry.at(0).integer(), "micros": entry.at(1).integer(),
            "command": entry.at(2).text().replace('|', " ").to_uppercase(), "keys": key.as_slice(), "hasMoreKeys": false,
            "address": shown(entry.at(5).bytes()), "client": shown(entry.at(6).bytes()), "origin": "proxy",
        })
    };
    let entries = log.items().iter().rev().filter(|entry| entry.at(6).bytes() != NAME.as_bytes());
    Ok(json!({ "entries": entries.enumerate().map(row).collect::<Value>() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bulks(words: &[&str]) -> Reply {
        Reply::Array(words.iter().map(|word| Reply::Bulk(word.as_bytes().to_vec())).collect())
    }

    #[test]
    fn a_slow_command_is_shown_with_its_keys_and_no_other_argument() {
        for (words, keys, command) in [
            (&["set", "k", "PLANTED"][..], &["k"][..], "SET"),
            (&["config", "set", "a", "PLANTED"], &[], "CONFIG SET"),
            (&["echo", "PLANTED"], &[], "ECHO"),
        ] {
            let entry =
                Reply::Array(vec![Reply::Integer(1), Reply::Integer(2), Reply::Integer(3), bulks(words)]);
            let row = slow_entry(&entry, &bulks(keys));
            assert_eq!((&row["command"], &row["keys"]), (&json!(command), &json!(keys)));
            assert!(!row.to_string().contains("PLANTED"), "{row}");
        }
    }
}
