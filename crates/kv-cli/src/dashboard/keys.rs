//! Queries a master about its databases, slots and key groups.

use kv_wire::info_field;
use serde_json::{Value, json};

use super::questions::{NAMED_KEYS, get, number, query, shown};
use crate::Failure;
use crate::client::{Link, Reply};

/// A slot's totals across all databases.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotStats {
    pub slot: u64,
    pub keys: u64,
    /// `None` if the node was not asked for sizes, or is too old to report them.
    pub bytes: Option<u64>,
    pub commands_per_minute: u64,
}

impl SlotStats {
    fn parse(row: &Reply) -> Self {
        let metric = |name| unsigned(get(row.at(1), name));
        Self {
            slot: unsigned(row.at(0)).unwrap_or(0),
            keys: metric("key-count").unwrap_or(0),
            bytes: metric("memory-bytes"),
            commands_per_minute: metric("commands-per-minute").unwrap_or(0),
        }
    }

    /// All slots of a master, largest first.
    pub async fn read(link: &mut Link) -> Result<Vec<Self>, Failure> {
        let stats = match link.query(&["CLUSTER", "SLOT-STATS", "ORDERBY", "memory-bytes"]).await? {
            Reply::Error(_) => query(link, &["CLUSTER", "SLOT-STATS", "ORDERBY", "key-count"]).await?,
            stats => stats,
        };
        Ok(stats.items().iter().map(Self::parse).collect())
    }
}

pub(super) fn unsigned(reply: &Reply) -> Option<u64> {
    reply.integer()?.try_into().ok()
}

/// Builds a command from space-separated words and a final argument, which may be binary.
pub(super) fn command(words: &str, last: impl AsRef<[u8]>) -> Vec<Vec<u8>> {
    words.split(' ').map(str::as_bytes).chain([last.as_ref()]).map(<[u8]>::to_vec).collect()
}

/// The databases that contain keys, in ascending order.
pub(super) async fn databases(link: &mut Link) -> Result<Vec<u32>, Failure> {
    Ok(key_counts(&query(link, &["INFO", "keyspace"]).await?.text()).into_iter().map(|(db, _)| db).collect())
}

/// The databases in `INFO keyspace`, with their key counts.
pub(super) fn key_counts(info: &str) -> Vec<(u32, u64)> {
    let lines = info.lines().filter_map(|line| line.strip_prefix("db")?.split_once(':'));
    lines.filter_map(|(db, fields)| Some((db.parse().ok()?, number(fields, ',', "keys")))).collect()
}

/// Pipelines commands in a database, and then returns to database 0. A user who only has keys in database 0
/// needs no permission for `SELECT`.
pub(super) async fn query_in(
    link: &mut Link,
    db: u32,
    commands: impl IntoIterator<Item = Vec<Vec<u8>>>,
) -> Result<Vec<Reply>, Failure> {
    let select = |target: u32| (db != 0).then(|| command("SELECT", target.to_string()));
    let mut commands = commands.into_iter().peekable();
    if commands.peek().is_none() {
        return Ok(Vec::new());
    }
    let all: Vec<_> = select(db).into_iter().chain(commands).chain(select(0)).collect();
    let mut replies = link.query_all(&all).await?;
    if db != 0 {
        for reply in [replies.pop(), Some(replies.remove(0))] {
            if let Some(Reply::Error(why)) = reply {
                return Err(why.into());
            }
        }
    }
    Ok(replies)
}

/// Returns each slot's number, key count, size in bytes and commands per minute.
pub(super) async fn slots(link: &mut Link) -> Result<Value, Failure> {
    let row = |stats: &SlotStats| json!([stats.slot, stats.keys, stats.bytes, stats.commands_per_minute]);
    Ok(json!({ "slots": SlotStats::read(link).await?.iter().map(row).collect::<Value>() }))
}

/// Returns the busiest slots, each with its `hot` keys and a few keys from every database.
pub(super) async fn busy_slots(link: &mut Link, hot: &[Vec<u8>]) -> Result<Value, Failure> {
    let stats =
        query(link, &["CLUSTER", "SLOT-STATS", "ORDERBY", "commands-per-minute", "LIMIT", "10"]).await?;
    let busy: Vec<_> =
        stats.items().iter().map(SlotStats::parse).filter(|it| it.commands_per_minute > 0).collect();
    let mut keys = vec![Vec::new(); busy.len()];
    let list =
        |stats: &SlotStats| command(&format!("CLUSTER GETKEYSINSLOT {}", stats.slot), NAMED_KEYS.to_string());
    for db in databases(link).await? {
        for (keys, found) in keys.iter_mut().zip(query_in(link, db, busy.iter().map(list)).await?) {
            keys.extend(found.items().iter().map(|key| json!({ "key": shown(key.bytes()), "db": db })));
        }
    }
    let hot_slots = query_in(link, 0, hot.iter().map(|key| command("CLUSTER KEYSLOT", key))).await?;
    let rows = busy.iter().zip(keys).map(|(stats, keys)| {
        let hot = hot.iter().zip(&hot_slots).filter(|(_, slot)| unsigned(slot) == Some(stats.slot));
        json!({
            "slot": stats.slot, "commandsPerMinute": stats.commands_per_minute, "keyCount": stats.keys, "keys": keys,
            "hot": hot.map(|(key, _)| shown(key)).collect::<Value>(),
        })
    });
    Ok(json!({ "slots": rows.collect::<Value>() }))
}

/// Returns the key groups in effect with their slots, and the size of each slot that this master owns.
pub(super) async fn groups(link: &mut Link) -> Result<Value, Failure> {
    let info = query(link, &["INFO", "cluster"]).await?;
    let groups: Vec<Value> = serde_json::from_str(info_field(&info.text(), "kv_key_groups").unwrap_or("[]"))?;
    let prefixes: Vec<_> = groups.iter().filter_map(|group| group.get("prefix")?.as_str()).collect();
    let slots = query_in(link, 0, prefixes.iter().map(|prefix| command("CLUSTER KEYSLOT", prefix))).await?;
    let owned = if groups.is_empty() { Vec::new() } else { SlotStats::read(link).await? };
    let mut rows = Vec::new();
    for (prefix, slot) in prefixes.iter().zip(&slots) {
        let slot = unsigned(slot).ok_or(slot.error().unwrap_or("unexpected reply to CLUSTER KEYSLOT"))?;
        let size = owned
            .iter()
            .find(|stats| stats.slot == slot)
            .map(|stats| json!({ "keys": stats.keys, "bytes": stats.bytes }));
        rows.push(json!({ "prefix": shown(prefix.as_bytes()), "slot": slot, "size": size }));
    }
    Ok(json!({ "groups": rows }))
}
