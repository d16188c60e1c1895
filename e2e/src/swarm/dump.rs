//! Reads all data of a cluster. Each value is requested whole, however large it is.

use std::collections::BTreeSet;

use redis::Value;

use super::client::{Client, Reply, Route};
use super::data::{Content, EXPIRATION, Key, Kind};
use super::failure::{Failure, Result, pending};
use super::model::Dump;
use super::now;
use super::site::Endpoint;

/// Reads the first `databases` databases. Only a cluster that `is_full` may refuse a read with `OOM`.
pub(super) async fn read(endpoint: &Endpoint, route: Route, databases: u8, is_full: bool) -> Result<Dump> {
    let (mut client, mut dump, began) = (Client::new(endpoint, route), Dump::default(), now());
    let keys = scan(endpoint, if route == Route::Proxy { Route::Masters } else { route }, databases).await?;
    for batch in keys.chunks(128) {
        let requests =
            batch.iter().flat_map(|key| [(key, key.read()), (key, key.command("PEXPIRETIME", None::<u8>))]);
        let replies = client.send(requests.collect()).await?;
        for (key, [value, expires]) in batch.iter().zip(replies.as_chunks().0) {
            if is_full && value.is_oom() {
                dump.refused.insert(key.clone());
            } else {
                add(&mut dump, key, value, expires)?;
            }
        }
    }
    dump.read = began..now();
    Ok(dump)
}

async fn scan(endpoint: &Endpoint, route: Route, databases: u8) -> Result<Vec<Key>> {
    let (mut client, mut all) = (Client::new(endpoint, route), BTreeSet::new());
    for (port, db) in client.discover()?.into_iter().flat_map(|port| (0..databases).map(move |db| (port, db)))
    {
        let (mut cursor, mut names) = ("0".to_owned(), BTreeSet::new());
        loop {
            let page: Vec<String>;
            (cursor, page) = client.query(port, db, &["SCAN", &cursor, "COUNT", "500"]).await?;
            names.extend(page);
            if cursor == "0" {
                break;
            }
        }
        for name in names {
            let key = Key::parse(db, &name)
                .ok_or_else(|| Failure::Data(format!("nobody wrote the key {name:?}")))?;
            if let Some(key) = all.replace(key) {
                return Err(Failure::Data(format!("{key} is in two shards")));
            }
        }
    }
    Ok(all.into_iter().collect())
}

fn add(dump: &mut Dump, key: &Key, value: &Reply, expires: &Reply) -> Result<()> {
    let wrong = |what: &str| Failure::Data(format!("{key} {what}"));
    let value = value.value().map_err(|why| pending(format!("{key}: {why}")))?;
    let elements = key.decode(value).ok_or_else(|| wrong("is corrupt"))?;
    let expires = match expires.value()? {
        Value::Int(-2) => return Ok(()),
        Value::Int(time_ms) => u64::try_from(*time_ms).ok(),
        other => return Err(Failure::Reply(format!("{other:?} to PEXPIRETIME"))),
    };
    if matches!(key.kind, Kind::List | Kind::Stream) {
        dump.sequences.push(elements.iter().map(|(element, _)| key.item(*element)).collect());
    }
    for (element, content) in elements {
        if key.kind == Kind::String && content.expires != expires {
            return Err(wrong(&format!("expires at {expires:?} instead of {:?}", content.expires)));
        }
        if dump.items.insert(key.item(element), content).is_some() {
            return Err(wrong(&format!("contains element {element} twice")));
        }
    }
    if let Some(time_ms) = expires.filter(|_| key.kind != Kind::String) {
        dump.items.insert(key.item(EXPIRATION), Content::expiration(time_ms));
    }
    Ok(())
}
