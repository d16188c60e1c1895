//! Requests that the proxy may reject even though a standalone server accepts them. docs/reference/proxy.md lists their
//! errors.

use std::collections::BTreeSet;

use kv_testkit::commands::reply::Reply;
use kv_types::slot::{Slot, key_slot};

use super::Connection;
use super::requests::{GROUP, PREFIXES, Request, Words, name, words};

const CROSS_SLOT: &str = "CROSSSLOT";
const OTHER_SHARD: &str = "non local key";
const ONE_SHARD: &str = "in a script would see only one of several shards";
const IN_TRANSACTION: &str = "not allowed inside a transaction";
const SORT: &str = "option of SORT denied";
const SWAP: &str = "SWAPDB is not allowed";

const ALL: [&str; 6] = [CROSS_SLOT, OTHER_SHARD, ONE_SHARD, IN_TRANSACTION, SORT, SWAP];

/// Commands that accept cross-slot keys outside transactions and scripts.
const SPLIT: [&str; 19] = [
    "MGET",
    "EXISTS",
    "TOUCH",
    "XREAD",
    "SINTER",
    "SUNION",
    "SDIFF",
    "SINTERCARD",
    "ZUNION",
    "ZINTER",
    "ZDIFF",
    "ZINTERCARD",
    "PFCOUNT",
    "LCS",
    "MSET",
    "JSON.MGET",
    "JSON.MSET",
    "DEL",
    "UNLINK",
];

const ON_ALL_KEYS: [&str; 7] = ["KEYS", "SCAN", "DBSIZE", "RANDOMKEY", "FLUSHDB", "FLUSHALL", "SWAPDB"];

/// Panics unless the table in the docs has exactly these errors.
pub fn check_docs() {
    let docs = include_str!("../../../../docs/reference/proxy.md");
    let (_, table) =
        docs.split_once("| refused on several shards | the error contains |").expect("the table");
    let rows = table.lines().skip(2).take_while(|line| line.starts_with('|'));
    let listed: BTreeSet<_> = rows.map(|row| row.split(" | ").nth(1).unwrap().trim_matches('`')).collect();
    assert_eq!(listed, BTreeSet::from(ALL));
}

/// Returns the kind of known rejection that `reply` matches, if any.
pub fn kind(reply: &Reply) -> Option<&'static str> {
    let Reply::Line(line) = reply else { return None };
    ALL.into_iter().find(|text| reply.is_error() && line.contains(text))
}

/// Whether the table in the docs allows this rejection of `request`. In a transaction, `together` holds all requests
/// since `WATCH` or `MULTI`.
pub fn is_allowed(kind: &str, request: &Request, together: &[Request], single: &mut Connection) -> bool {
    let (inner, is_alone) = (&request.inner, together.is_empty());
    let mut has_several_slots = |with_inner: bool| {
        let requests = together.iter().chain([request]);
        let commands = requests.flat_map(|it| [&it.sent, if with_inner { &it.inner } else { &it.sent }]);
        let keys: Vec<_> = commands.flat_map(|command| keys(command, single)).collect();
        keys.iter().any(|key| slot(key) != slot(&keys[0]))
    };
    let has_prefix =
        |word: &[u8]| PREFIXES.iter().any(|prefix| !prefix.is_empty() && word.starts_with(prefix.as_bytes()));
    match kind {
        CROSS_SLOT => {
            let is_split = SPLIT.contains(&name(&request.sent)) && !inner.contains(&b"BLOCK".to_vec());
            !(is_alone && is_split) && has_several_slots(false)
        }
        OTHER_SHARD => {
            let first = together.iter().skip_while(|it| name(&it.sent) != "MULTI").nth(1);
            let leads = together.first().is_none_or(|it| name(&it.sent) == "MULTI")
                && first.is_none_or(|it| it.sent == request.sent);
            request.is_script() && (has_several_slots(true) || (!leads && request.sent[2] == b"0"))
        }
        ONE_SHARD => {
            let is_confined = inner.last().is_some_and(|pattern| has_prefix(pattern))
                && (inner.len() == 2 || inner[inner.len() - 2] == b"MATCH")
                && inner.len().is_multiple_of(2);
            request.is_script() && ON_ALL_KEYS.contains(&name(inner)) && !(is_alone && is_confined)
        }
        IN_TRANSACTION => {
            !request.is_script() && (ON_ALL_KEYS.contains(&name(inner)) || name(inner) == "SELECT")
        }
        SWAP => name(inner) == "SWAPDB",
        _ => {
            let is_free = |pair: &[Vec<u8>]| {
                [&b"BY"[..], b"GET"].contains(&&*pair[0]) && pair[1] != b"#" && !has_prefix(&pair[1])
            };
            name(inner).starts_with("SORT") && (inner.windows(2).any(is_free) || !has_prefix(&inner[1]))
        }
    }
}

fn slot(key: &[u8]) -> Slot {
    key_slot(if key.starts_with(GROUP.as_bytes()) { GROUP.as_bytes() } else { key })
}

/// A command's keys, as reported by the single node. In a malformed command, any argument may be a key.
fn keys(command: &Words, single: &mut Connection) -> Words {
    match single.query([words(&["COMMAND", "GETKEYS"]), command.clone()].concat()) {
        Reply::Array(_, keys) => keys.iter().map(super::bytes).collect(),
        Reply::Line(error) if error.contains("no key arguments") => Vec::new(),
        _ if name(command).starts_with("EVAL") || name(command).starts_with("FCALL") => Vec::new(),
        _ => command[1..].to_vec(),
    }
}
