//! Looks up one key's type, TTL, size and shard in all databases. The value is never requested.

use futures::future::select_ok;
use kv_api::ShardStatus;
use kv_types::slot::{Slot, SlotSet};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::change::find;
use super::keys::{command, databases, query_in};
use super::questions::{NAME, shown};
use super::{App, Backend};
use crate::Failure;
use crate::annotated::shards;
use crate::client::{ANSWER_WITHIN, Link, Reply};

/// Number of masters that are asked for the key's slot, so that one unresponsive master causes no delay.
const QUERIED_MASTERS: usize = 3;

/// A lookup request from the page.
#[derive(Deserialize)]
pub(super) struct Lookup {
    cluster: String,
    key: String,
}

/// Returns the key's slot and shard, and its details in each database that contains it.
pub(super) async fn look_up<B: Backend>(app: &App<B>, request: Lookup) -> Result<Value, Failure> {
    let (seen, key) = (find(app, &request.cluster)?, unescape(&request.key));
    let reach = app.backend.reach(&seen)?;
    let login = app.who.login_silently(&reach, &seen.cluster).await?;
    let connect = async |shard: &ShardStatus| -> Result<Link, Failure> {
        let master = seen.processes.iter().find(|process| shard.master.as_ref() == Some(&process.node.name));
        let mut link =
            Link::open(&reach, &master.ok_or("the master is not running")?.node, &login, &[]).await?;
        link.query(&["CLIENT", "SETNAME", NAME]).await?;
        Ok(link)
    };
    // Only the nodes know which key groups are in effect.
    let slot_at = async |shard: &ShardStatus| -> Result<Slot, Failure> {
        let [slot] = query_key(&mut connect(shard).await?, 0, ["CLUSTER KEYSLOT"], &key).await?;
        Ok(slot.integer().ok_or("unexpected reply to CLUSTER KEYSLOT")?.try_into()?)
    };
    let attempts: Vec<_> =
        shards(&seen.cluster).take(QUERIED_MASTERS).map(|shard| Box::pin(slot_at(shard))).collect();
    if attempts.is_empty() {
        return Err("no shard has started yet".into());
    }
    let late = |_| format!("no reply within {} s", ANSWER_WITHIN.as_secs());
    let (slot, _) = timeout(ANSWER_WITHIN, select_ok(attempts)).await.map_err(late)??;
    let owns =
        |shard: &&ShardStatus| SlotSet::try_from(shard.slots.clone()).is_ok_and(|slots| slots.contains(slot));
    let owner = shards(&seen.cluster).find(owns);
    let owner = owner
        .ok_or_else(|| format!("slot {slot} has no known owner; try again when the cluster is Ready"))?;
    let found = timeout(ANSWER_WITHIN, async { details(&mut connect(owner).await?, &key).await }).await;
    let found = found
        .unwrap_or_else(|elapsed| Err(late(elapsed).into()))
        .map_err(|why| format!("cannot query slot {slot} on shard {}: {why}", owner.index))?;
    Ok(
        json!({ "key": shown(&key), "slot": slot, "shard": owner.index, "master": owner.master, "found": found }),
    )
}

async fn details(link: &mut Link, key: &[u8]) -> Result<Vec<Value>, Failure> {
    let mut found = Vec::new();
    // Database 0 is queried even if it is empty, so that a node that no longer owns the slot says so.
    for db in std::iter::once(0).chain(databases(link).await?.into_iter().filter(|db| *db != 0)) {
        let [kind, ttl, bytes] = query_key(link, db, ["TYPE", "PTTL", "MEMORY USAGE"], key).await?;
        if let Some(bytes) = bytes.integer().filter(|_| kind.bytes() != b"none") {
            let ttl = ttl.integer().filter(|ms| *ms >= 0);
            found.push(json!({ "db": db, "type": kind.text(), "ttlMs": ttl, "bytes": bytes }));
        }
    }
    Ok(found)
}

/// Runs commands that each take the key as their last argument. Fails if any of them does.
async fn query_key<const N: usize>(
    link: &mut Link,
    db: u32,
    commands: [&str; N],
    key: &[u8],
) -> Result<[Reply; N], Failure> {
    let replies = query_in(link, db, commands.map(|words| command(words, key))).await?;
    match replies.iter().find_map(Reply::error) {
        Some(why) if why.starts_with("MOVED ") => {
            Err("the slot has a new master; try again in a few seconds".into())
        }
        Some(why) => Err(why.into()),
        None => replies.try_into().map_err(|_| "a reply is missing".into()),
    }
}

/// Decodes the `\xNN` escapes with which the page displays binary names.
fn unescape(text: &str) -> Vec<u8> {
    let mut parts = text.split("\\x");
    let mut key = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let digits = part.get(..2).filter(|digits| digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
        match digits.and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => key.extend(std::iter::once(byte).chain(part.bytes().skip(2))),
            None => key.extend("\\x".bytes().chain(part.bytes())),
        }
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_displayed_name_can_be_looked_up() {
        for key in [&b""[..], b"a\n\xff\xc3\xbc", b"App\\xml\\x", b"\\x+1"] {
            assert_eq!(unescape(&shown(key)), key);
        }
    }
}
