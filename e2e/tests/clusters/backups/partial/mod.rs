//! Restores into a running cluster.

mod long;
mod shard;

use std::process::Stdio;

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::restore::Restore;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{Size, settled};
use kv_e2e::store::Store;
use redis::{Connection, FromRedisValue, RedisResult};
use serde_json::{Value, json};
use tokio::process::Child;

use super::model::Data;
use super::restored::data_of;
use super::{NAME, backup};

/// A KvCluster that backs up to `store`, with extra spec fields.
fn manifest(store: &Store, size: Size, mut rest: Value) -> Value {
    rest["backup"] = backup(store, json!({}));
    store.with_secrets(patient_manifest(NAME, size.shards, size.nodes - 1, &rest))
}

async fn up(store: &Store, size: Size, rest: Value) -> Result<Local> {
    let local = Local::up(&manifest(store, size, rest)).await?;
    settled(&local, size).await?;
    Ok(local)
}

fn connect(address: &str, db: usize) -> RedisResult<Connection> {
    redis::Client::open(format!("redis://{address}/{db}"))?.get_connection()
}

async fn master_address(local: &Local, shard: usize) -> Result<String> {
    let process = local.process(local.view().await?.master(shard).unwrap()).await?;
    Ok(format!("127.0.0.1:{}", process.port))
}

/// Runs a command in a database, starting at `address` and following redirections.
fn run_at<T: FromRedisValue>(address: &str, db: usize, line: &str) -> RedisResult<T> {
    let mut command = redis::Cmd::new();
    line.split(' ').for_each(|word| _ = command.arg(word));
    command.query(&mut connect(address, db)?).or_else(|error| match error.redirect_node() {
        Some((address, _)) => run_at(address, db, line),
        None => Err(error),
    })
}

/// Writes 200 keys in 20 slots, and returns all data.
async fn fill(local: &Local) -> Result<Data> {
    let address = master_address(local, 0).await?;
    for tag in 0..20 {
        let pairs: Vec<_> = (0..10).map(|number| format!("{{{tag}}}{number} {number}")).collect();
        run_at::<()>(&address, 0, &format!("MSET {}", pairs.join(" ")))?;
    }
    data_of(local).await
}

/// The number of keys in all databases of all masters, which includes any remains of a restore.
async fn total_keys(local: &Local) -> Result<u64> {
    let mut total = 0;
    for shard in 0..local.view().await?.status.shards.len() {
        let info: String = run_at(&master_address(local, shard).await?, 0, "INFO keyspace")?;
        let counts = info.lines().filter_map(|line| line.split_once(":keys=")?.1.split(',').next());
        total += counts.map(|count| count.parse::<u64>().unwrap()).sum::<u64>();
    }
    Ok(total)
}

/// Starts the command in the background. It is killed when the result is dropped.
async fn start(local: &Local, arguments: &[&str]) -> Result<Child> {
    let mut command = local.restore_command().await?;
    Ok(command.args(arguments).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn()?)
}

#[track_caller]
fn says(output: &str, expected: &str) {
    let words = output.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(words.contains(expected), "expected {expected:?} in:\n{output}");
}

#[track_caller]
fn refused(outcome: Result<String>, expected: &str) {
    says(&outcome.unwrap_err().to_string(), expected);
}
