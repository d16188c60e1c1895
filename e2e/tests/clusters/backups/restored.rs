//! Performs restores and reads back their data.

use std::path::PathBuf;

use k8s_openapi::jiff::Timestamp;
use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Programs, Result, patient_manifest};
use kv_e2e::peer::servers::{Program, Server};
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_e2e::store::Store;
use redis::Connection;
use serde_json::{Value, json};

use super::NAME;
use super::model::{DATABASES, Data, Entry};

/// Restored data and its reported recovery point, in Unix milliseconds.
pub struct Restored {
    pub data: Data,
    pub time_ms: u64,
}

/// A time in RFC 3339.
pub fn shown(time_ms: u64) -> String {
    Timestamp::from_millisecond(time_ms.cast_signed()).unwrap().to_string()
}

/// Extracts the RFC 3339 timestamps from `text`, as Unix milliseconds.
pub fn times_in(text: &str) -> Vec<u64> {
    let times = text
        .split_whitespace()
        .filter_map(|word| word.trim_end_matches(['.', ',', ';']).parse::<Timestamp>().ok());
    times.map(|time| time.as_millisecond().unsigned_abs()).collect()
}

/// Runs `kv-backup export` with these arguments, and loads the result into a node.
pub fn export(store: &Store, arguments: &[&str]) -> Result<Restored> {
    export_to(Programs::find()?.path("kv-node"), store, NAME, arguments)
}

pub fn export_to(server: PathBuf, store: &Store, cluster: &str, arguments: &[&str]) -> Result<Restored> {
    let folder = tempfile::tempdir()?;
    let dir = ["--dir", folder.path().to_str().unwrap()];
    let said = store.kv_backup(&[&["export", "--cluster", cluster][..], &dir, arguments].concat());
    assert_eq!(std::fs::read_dir(&folder)?.count(), usize::from(said.is_ok()), "files after {said:?}");
    let time_ms = times_in(&said?)[0];
    let (server, mut data) = (Server::start_with(&Program::new(server)?.everywhere(), &dir)?, Data::new());
    read(&mut server.connect()?, &mut data)?;
    Ok(Restored { data, time_ms })
}

/// A KvCluster that restores from `store`, with extra `spec.restore` fields.
pub fn restoring(store: &Store, size: Size, mut fields: Value) -> Value {
    fields["cluster"] = NAME.into();
    store.with_secrets(patient_manifest(
        "restored",
        size.shards,
        size.nodes - 1,
        &json!({"restore": store.spec(fields)}),
    ))
}

/// Waits for a restore to finish, and returns the data and the recovery point in the status.
pub async fn of_cluster(local: &Local, size: Size) -> Result<Restored> {
    local.wait("Restored", SETTLE_WITHIN, |view| view.holds("Restored")).await?;
    let view = settled(local, size).await?;
    let time_ms = times_in(&view.condition("Restored").unwrap().message)[0];
    Ok(Restored { data: data_of(local).await?, time_ms })
}

/// The keys of all masters.
pub async fn data_of(local: &Local) -> Result<Data> {
    let mut data = Data::new();
    for shard in local.access().await?.routes(&[], SETTLE_WITHIN).await?.shards {
        read(&mut redis::Client::open(format!("redis://{}", shard.master))?.get_connection()?, &mut data)?;
    }
    Ok(data)
}

/// Adds the keys of a server, except those of [`kv_e2e::stock`].
fn read(server: &mut Connection, data: &mut Data) -> Result<()> {
    for db in 0..DATABASES {
        redis::cmd("SELECT").arg(db).exec(server)?;
        let keys: Vec<String> = redis::cmd("KEYS").arg("*").query(server)?;
        for key in keys.into_iter().filter(|key| !key.starts_with("stock:")) {
            let entry = entry(server, &key)?;
            assert!(data.insert((db, key.clone()), entry).is_none(), "two shards have {key}");
        }
    }
    Ok(())
}

fn entry(server: &mut Connection, key: &str) -> Result<Entry> {
    let (kind, expires): (String, i64) =
        redis::pipe().cmd("TYPE").arg(key).cmd("PEXPIRETIME").arg(key).query(server)?;
    let mut query =
        |name: &str, rest: &[&str]| redis::cmd(name).arg(key).arg(rest).query::<Vec<String>>(server);
    let pairs = |words: Vec<String>| -> Vec<String> { words.chunks(2).map(|pair| pair.join(" ")).collect() };
    let mut elements = match kind.as_str() {
        "list" => query("LRANGE", &["0", "-1"])?,
        "set" => query("SMEMBERS", &[])?,
        "hash" => pairs(query("HGETALL", &[])?),
        "zset" => pairs(query("ZRANGE", &["0", "-1", "WITHSCORES"])?),
        "stream" => {
            let events: Vec<redis::Value> = redis::cmd("XRANGE").arg(key).arg("-").arg("+").query(server)?;
            let value = |event: &redis::Value| {
                redis::from_redis_value_ref::<(String, Vec<String>)>(event).unwrap().1.remove(1)
            };
            events.iter().map(value).collect()
        }
        _ => vec![redis::cmd("GET").arg(key).query::<String>(server)?],
    };
    if !["list", "stream"].contains(&kind.as_str()) {
        elements.sort();
    }
    Ok(Entry { kind, elements, expires: (expires >= 0).then_some(expires) })
}
