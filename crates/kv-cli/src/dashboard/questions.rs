//! The queries that the dashboard sends to nodes and proxies, and the parts of the replies that reach the
//! page. The page receives key names but never values.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use serde_json::{Map, Value, json};

use super::scan::Scan;
use super::{Seen, clients, keys, proxy, slowlog};
use crate::Failure;
use crate::client::{Link, Reply};

/// Client name of the dashboard's connections.
pub(super) const NAME: &str = "kv-dashboard";

/// Maximum number of table rows per node.
pub(super) const MAX_ROWS: usize = 50;

/// Maximum displayed length of a name, in bytes.
const MAX_BYTES: usize = 200;

/// Maximum number of keys listed for a slow command or each database of a busy slot.
pub(super) const NAMED_KEYS: usize = 3;

/// Number of keys that a quick scan measures in a master's largest slots.
const SCAN_BUDGET: u64 = 200_000;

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

/// A kind of data that a view needs from the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topic {
    Load,
    Slow,
    Clients,
    Slots,
    BusySlots,
    KeyGroups,
    /// The largest keys and prefixes, from each master's largest slots and a sample of the others.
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
    pub const ALL: [Self; 9] = [
        Self::Load,
        Self::Slow,
        Self::Clients,
        Self::Slots,
        Self::BusySlots,
        Self::KeyGroups,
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
            Self::KeyGroups => "keyGroups",
            Self::SomeKeys => "someKeys",
            Self::AllKeys => "allKeys",
            Self::Proxies => "proxies",
        }
    }

    pub const fn is_for_masters(self) -> bool {
        matches!(self, Self::Slots | Self::BusySlots | Self::KeyGroups | Self::SomeKeys | Self::AllKeys)
    }

    /// The polling interval.
    pub const fn period(self) -> Duration {
        Duration::from_millis(match self {
            Self::SomeKeys | Self::AllKeys => 250,
            Self::Load | Self::Proxies => 2000,
            Self::Slow | Self::Clients | Self::BusySlots => 5000,
            Self::Slots | Self::KeyGroups => 10_000,
        })
    }

    pub async fn query(
        self,
        link: &mut Link,
        is_proxy: bool,
        progress: &mut Progress,
        seen: &Seen,
        hot_keys: &proxy::HotKeys,
    ) -> Result<Value, Failure> {
        match self {
            Self::Load => load(link).await,
            Self::Slow if is_proxy => slowlog::of_proxy(link).await,
            Self::Slow => slowlog::of_node(link, &mut progress.slow).await,
            Self::Clients => {
                Ok(clients::summarize(&query(link, &["CLIENT", "LIST"]).await?.text(), is_proxy))
            }
            Self::Slots => keys::slots(link).await,
            Self::BusySlots => keys::busy_slots(link, &hot_keys.names()).await,
            Self::KeyGroups => keys::groups(link).await,
            Self::SomeKeys => progress.scan.step(link, seen, Some(SCAN_BUDGET)).await,
            Self::AllKeys => progress.scan.step(link, seen, None).await,
            Self::Proxies => proxy::read(link, seen, hot_keys).await,
        }
    }
}

/// Sends a command and returns its reply. An error reply becomes an `Err`.
pub(super) async fn query(link: &mut Link, words: &[&str]) -> Result<Reply, Failure> {
    match link.query(words).await? {
        Reply::Error(why) => Err(why.into()),
        reply => Ok(reply),
    }
}

/// Formats a name for display. Invalid UTF-8 and control characters are escaped as in redis-cli.
pub(super) fn shown(bytes: &[u8]) -> String {
    let escape =
        |text: &mut String, bytes: &[u8]| bytes.iter().for_each(|byte| _ = write!(text, "\\x{byte:02x}"));
    let mut text = String::new();
    for chunk in bytes.get(..MAX_BYTES).unwrap_or(bytes).utf8_chunks() {
        for char in chunk.valid().chars() {
            match char.is_control() {
                true => escape(&mut text, char.to_string().as_bytes()),
                false => text.push(char),
            }
        }
        escape(&mut text, chunk.invalid());
    }
    text + if bytes.len() > MAX_BYTES { "…" } else { "" }
}

/// Extracts the field `name` from a string such as `calls=1,usec=2`.
pub(super) fn field<'a>(text: &'a str, separator: char, name: &str) -> Option<&'a str> {
    text.split(separator).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

pub(super) fn number(text: &str, separator: char, name: &str) -> u64 {
    field(text, separator, name).and_then(|digits| digits.parse().ok()).unwrap_or(0)
}

/// Iterates over the key-value pairs of a map reply.
pub(super) fn pairs(reply: &Reply) -> impl Iterator<Item = (&Reply, &Reply)> {
    reply.items().as_chunks::<2>().0.iter().map(|[name, value]| (name, value))
}

pub(super) fn get<'a>(reply: &'a Reply, name: &str) -> &'a Reply {
    pairs(reply).find(|(key, _)| key.bytes() == name.as_bytes()).map_or(&Reply::Nil, |(_, value)| value)
}

async fn load(link: &mut Link) -> Result<Value, Failure> {
    let info = query(link, &["INFO", "clients", "memory", "stats", "commandstats", "tiering"]).await?;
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
    let histograms = link.query(&["LATENCY", "HISTOGRAM"]).await?;
    let steps = |of: &Reply| {
        pairs(get(of, "histogram_usec"))
            .map(|(bound, calls)| json!([bound.integer(), calls.integer()]))
            .collect::<Value>()
    };
    let histograms: Map<_, _> =
        pairs(&histograms).map(|(name, of)| (name.text().into_owned(), steps(of))).collect();
    Ok(json!({ "fields": fields, "commands": commands, "histograms": histograms }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_becomes_a_short_text() {
        assert_eq!(shown(b"a\n\xff\xc3\xbc"), "a\\x0a\\xff\u{fc}");
        assert_eq!(shown(&[b'x'; 1000]).chars().count(), MAX_BYTES + 1);
    }
}
