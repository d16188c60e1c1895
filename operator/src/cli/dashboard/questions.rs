//! The queries that the dashboard sends to nodes and proxies, and the parts of the replies that reach the
//! page. The page receives key names but never values.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use serde_json::{Map, Value, json};

use super::Seen;
use super::scan::Scan;
use crate::cli::Failure;
use crate::cli::client::{Link, Reply};
use crate::cli::reach::Node;

/// Client name of the dashboard's connections.
pub(super) const NAME: &str = "kv-dashboard";

/// Maximum number of table rows per node.
const MOST_ROWS: usize = 50;

/// Maximum displayed length of a name, in bytes.
const MOST_BYTES: usize = 200;

/// Maximum number of keys listed for a slow command or a busy slot.
const NAMED_KEYS: usize = 3;

/// `INFO` fields that the page shows, in addition to the `INFO tiering` section.
const FIELDS: [&str; 11] = [
    "used_memory",
    "maxmemory",
    "keyspace_hits",
    "keyspace_misses",
    "kv_estimated_hits_half",
    "kv_estimated_hits_2x",
    "kv_estimated_hits_4x",
    "evicted_keys",
    "expired_keys",
    "connected_clients",
    "blocked_clients",
];

/// The commands whose first argument is a subcommand.
const CONTAINERS: &str = "acl client cluster command commandlog config debug function kv latency memory object pubsub script slowlog xgroup xinfo";

/// A kind of data that a view needs from the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topic {
    Load,
    Slow,
    Clients,
    Slots,
    BusySlots,
    /// The largest keys in a sample from each master.
    SomeKeys,
    AllKeys,
    Proxies,
}

/// Per-connection state that is kept between polls.
#[derive(Default)]
pub(super) struct Progress {
    pub scan: Scan,
    /// The displayed slow log entries, keyed by ID.
    slow: BTreeMap<i64, Value>,
}

impl Topic {
    pub const ALL: [Self; 8] = [
        Self::Load,
        Self::Slow,
        Self::Clients,
        Self::Slots,
        Self::BusySlots,
        Self::SomeKeys,
        Self::AllKeys,
        Self::Proxies,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Load => "load",
            Self::Slow => "slow",
            Self::Clients => "clients",
            Self::Slots => "slots",
            Self::BusySlots => "busySlots",
            Self::SomeKeys => "someKeys",
            Self::AllKeys => "allKeys",
            Self::Proxies => "proxies",
        }
    }

    pub const fn is_for_masters(self) -> bool {
        matches!(self, Self::Slots | Self::BusySlots | Self::SomeKeys | Self::AllKeys)
    }

    /// The polling interval.
    pub const fn period(self) -> Duration {
        Duration::from_millis(match self {
            Self::SomeKeys | Self::AllKeys => 250,
            Self::Load | Self::Proxies => 2000,
            Self::Slow | Self::Clients | Self::BusySlots => 5000,
            Self::Slots => 10_000,
        })
    }

    pub async fn ask(self, link: &mut Link, progress: &mut Progress, seen: &Seen) -> Result<Value, Failure> {
        match self {
            Self::Load => load(link).await,
            Self::Slow => slow(link, &mut progress.slow).await,
            Self::Clients => Ok(clients(&ask(link, &["CLIENT", "LIST"]).await?.text())),
            Self::Slots => slots(link).await,
            Self::BusySlots => busy_slots(link).await,
            Self::SomeKeys | Self::AllKeys => progress.scan.go_on(link, self == Self::AllKeys).await,
            Self::Proxies => proxy(link, seen).await,
        }
    }
}

/// Sends a command and returns its reply. An error reply becomes an `Err`.
pub(super) async fn ask(link: &mut Link, words: &[&str]) -> Result<Reply, Failure> {
    match link.ask(words).await? {
        Reply::Error(why) => Err(why.into()),
        reply => Ok(reply),
    }
}

/// Formats a name for display. Invalid UTF-8 and control characters are escaped as in redis-cli.
pub(super) fn shown(bytes: &[u8]) -> String {
    let escape =
        |text: &mut String, bytes: &[u8]| bytes.iter().for_each(|byte| _ = write!(text, "\\x{byte:02x}"));
    let mut text = String::new();
    for chunk in bytes.get(..MOST_BYTES).unwrap_or(bytes).utf8_chunks() {
        for char in chunk.valid().chars() {
            match char.is_control() {
                true => escape(&mut text, char.to_string().as_bytes()),
                false => text.push(char),
            }
        }
        escape(&mut text, chunk.invalid());
    }
    text + if bytes.len() > MOST_BYTES { "…" } else { "" }
}

/// Extracts the field `name` from a string such as `calls=1,usec=2`.
pub(super) fn field<'a>(text: &'a str, separator: char, name: &str) -> Option<&'a str> {
    text.split(separator).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

fn number(text: &str, separator: char, name: &str) -> u64 {
    field(text, separator, name).and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

/// Iterates over the key-value pairs of a map reply.
fn pairs(reply: &Reply) -> impl Iterator<Item = (&Reply, &Reply)> {
    reply.items().as_chunks::<2>().0.iter().map(|[name, value]| (name, value))
}

fn get<'a>(reply: &'a Reply, name: &str) -> &'a Reply {
    pairs(reply).find(|(key, _)| key.bytes() == name.as_bytes()).map_or(&Reply::Nil, |(_, value)| value)
}

async fn load(link: &mut Link) -> Result<Value, Failure> {
    let info = ask(link, &["INFO", "clients", "memory", "stats", "commandstats", "tiering"]).await?;
    let (mut fields, mut commands) = (Map::new(), Map::new());
    for (name, value) in info.text().lines().filter_map(|line| line.split_once(':')) {
        if let Some(command) = name.strip_prefix("cmdstat_") {
            let counts =
                ["calls", "usec", "failed_calls", "rejected_calls"].map(|name| number(value, ',', name));
            commands.insert(command.to_owned(), json!(counts));
        } else if (FIELDS.contains(&name) || name.starts_with("tiering_"))
            && let Ok(value) = value.parse::<u64>()
        {
            fields.insert(name.to_owned(), value.into());
        }
    }
    // If the user may not run this command, the latency chart is simply omitted.
    let histograms = link.ask(&["LATENCY", "HISTOGRAM"]).await?;
    let steps = |of: &Reply| {
        pairs(get(of, "histogram_usec"))
            .map(|(bound, calls)| json!([bound.integer(), calls.integer()]))
            .collect::<Value>()
    };
    let histograms: Map<_, _> =
        pairs(&histograms).map(|(name, of)| (name.text().into_owned(), steps(of))).collect();
    Ok(json!({ "fields": fields, "commands": commands, "histograms": histograms }))
}

async fn slow(link: &mut Link, known: &mut BTreeMap<i64, Value>) -> Result<Value, Failure> {
    let log = ask(link, &["SLOWLOG", "GET", "128"]).await?;
    let id = |entry: &Reply| entry.at(0).integer().unwrap_or_default();
    let mut entries: Vec<_> =
        log.items().iter().filter(|entry| entry.at(5).bytes() != NAME.as_bytes()).take(MOST_ROWS).collect();
    known.retain(|known, _| entries.iter().any(|entry| id(entry) == *known));
    entries.retain(|entry| !known.contains_key(&id(entry)));
    // Only the node knows which arguments are keys.
    let question = |entry: &&Reply| -> Vec<Vec<u8>> {
        let words = entry.at(3).items().iter().map(|word| word.bytes().to_vec());
        [b"COMMAND".to_vec(), b"GETKEYS".to_vec()].into_iter().chain(words).collect()
    };
    let keys = link.ask_all(&entries.iter().map(question).collect::<Vec<_>>()).await?;
    known.extend(entries.into_iter().zip(&keys).map(|(entry, keys)| (id(entry), slow_entry(entry, keys))));
    Ok(json!({ "entries": known.values().collect::<Vec<_>>() }))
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

/// Groups connections by host, name, user and library, largest group first.
fn clients(list: &str) -> Value {
    #[derive(Default)]
    struct Group<'a> {
        connections: u64,
        blocked: u64,
        bytes: u64,
        /// Idle time in seconds and last command of the most recently used connection.
        last: Option<(u64, &'a str)>,
    }
    let mut groups = BTreeMap::<[&str; 4], Group<'_>>::new();
    for line in list.lines() {
        let text = |name| field(line, ' ', name).unwrap_or_default();
        let host = text("addr").rsplit_once(':').map_or("", |(host, _)| host);
        let group = groups.entry([host, text("name"), text("user"), text("lib-name")]).or_default();
        group.connections += 1;
        group.blocked += u64::from(text("flags").contains('b'));
        group.bytes += number(line, ' ', "tot-mem");
        group.last = group.last.into_iter().chain([(number(line, ' ', "idle"), text("cmd"))]).min();
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, group)| Reverse(group.connections));
    let row = |(names, group): &([&str; 4], Group<'_>)| {
        let [host, name, user, library] = names.map(|name| shown(name.as_bytes()));
        let (idle, command) = group.last.unwrap_or_default();
        json!({
            "host": host, "name": name, "user": user, "library": library, "connections": group.connections,
            "blocked": group.blocked, "bytes": group.bytes, "idle": idle, "command": command,
        })
    };
    json!({ "groups": groups.iter().take(MOST_ROWS).map(row).collect::<Value>(), "connections": list.lines().count() })
}

/// Returns each slot's number, key count, size in bytes and commands per minute. Nodes from older releases do
/// not report the size.
async fn slots(link: &mut Link) -> Result<Value, Failure> {
    let stats = match link.ask(&["CLUSTER", "SLOT-STATS", "ORDERBY", "memory-bytes"]).await? {
        Reply::Error(_) => ask(link, &["CLUSTER", "SLOT-STATS", "ORDERBY", "key-count"]).await?,
        stats => stats,
    };
    let row = |slot: &Reply| {
        let [keys, bytes, commands] =
            ["key-count", "memory-bytes", "commands-per-minute"].map(|name| get(slot.at(1), name).integer());
        json!([slot.at(0).integer(), keys, bytes, commands])
    };
    Ok(json!({ "slots": stats.items().iter().map(row).collect::<Value>() }))
}

async fn busy_slots(link: &mut Link) -> Result<Value, Failure> {
    let stats = ask(link, &["CLUSTER", "SLOT-STATS", "ORDERBY", "commands-per-minute", "LIMIT", "5"]).await?;
    let mut rows = Vec::new();
    for entry in stats.items() {
        let slot = entry.at(0).integer().unwrap_or_default();
        let [count, commands] =
            ["key-count", "commands-per-minute"].map(|name| get(entry.at(1), name).integer());
        if commands > Some(0) {
            let keys =
                link.ask(&["CLUSTER", "GETKEYSINSLOT", &slot.to_string(), &NAMED_KEYS.to_string()]).await?;
            let keys: Vec<_> = keys.items().iter().map(|key| shown(key.bytes())).collect();
            rows.push(
                json!({ "slot": slot, "commandsPerMinute": commands, "keyCount": count, "keys": keys }),
            );
        }
    }
    Ok(json!({ "slots": rows }))
}

/// Returns a proxy's replica weights, keyed by node name, and its hot keys.
async fn proxy(link: &mut Link, seen: &Seen) -> Result<Value, Failure> {
    let info = ask(link, &["PROXY", "INFO"]).await?;
    // Pods are identified by name or address, and local nodes by port.
    let (mut by_host, mut by_port) = (BTreeMap::<&str, &Node>::new(), BTreeMap::<u16, &Node>::new());
    for node in seen.processes.iter().map(|process| &process.node) {
        by_host.extend(node.ips.iter().chain([&node.name]).map(|host| (host.as_str(), node)));
        by_port.extend(node.ips.is_empty().then_some((node.port, node)));
    }
    let weight = |line: &str| {
        let (_, fields) = line.split_once(':')?;
        let percent: u64 = field(fields, ',', "weight")?.parse().ok()?;
        let (host, port) = field(fields, ',', "address")?.rsplit_once(':')?;
        let (host, port) = (host.trim_matches(['[', ']']), port.parse::<u16>().ok()?);
        let node = by_host.get(host).or(by_host.get(host.split('.').next()?)).or(by_port.get(&port))?;
        Some((node.name.clone(), json!({ "percent": percent, "reason": field(fields, ',', "reason") })))
    };
    let weights: Map<_, _> = info.text().lines().filter_map(weight).collect();
    let hot = ask(link, &["PROXY", "HOTKEYS", "20"]).await?;
    let hot: Value = pairs(&hot)
        .map(|(key, rate)| json!({ "key": shown(key.bytes()), "perSecond": rate.integer() }))
        .collect();
    Ok(json!({ "weights": weights, "hotKeys": hot }))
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

    #[test]
    fn any_name_becomes_a_short_text() {
        assert_eq!(shown(b"a\n\xff\xc3\xbc"), "a\\x0a\\xff\u{fc}");
        assert_eq!(shown(&[b'x'; 1000]).chars().count(), MOST_BYTES + 1);
    }

    #[test]
    fn connections_of_one_program_share_a_row() {
        let list = "addr=10.0.0.1:1 name=web idle=9 flags=b tot-mem=5 cmd=blpop\naddr=10.0.0.2:1 name=web idle=0 flags=N tot-mem=1 cmd=get\n\
                    addr=10.0.0.1:2 name=web idle=2 flags=N tot-mem=6 cmd=set\n";
        let expected = json!({
            "host": "10.0.0.1", "name": "web", "user": "", "library": "", "connections": 2, "blocked": 1, "bytes": 11, "idle": 2, "command": "set",
        });
        assert_eq!(clients(list)["groups"][0], expected);
    }
}
