//! Measures the overhead of continuous archiving and recording recovery points: the master's CPU time for the same
//! writes with and without `spec.backup`.
//!
//! The difference is far smaller than the run-to-run noise on a virtual machine. So two clusters receive the
//! writes simultaneously, and take turns having backups enabled.

use std::time::{Duration, Instant};

use kv_types::slot::key_slot;
use redis::Connection;
use serde_json::json;

use super::load::Masters;
use super::{cluster, row};
use crate::cluster::local::Local;
use crate::cluster::{Cluster, Error, Result};
use crate::peer::{client, process};
use crate::scenario::{SETTLE_WITHIN, Size, settled};
use crate::store::Store;

/// With two shards, recording a recovery point pauses writes. With a replica, the replication stream must be confirmed
/// before it is archived.
const SIZE: Size = Size { shards: 2, nodes: 2 };

/// Number of SET pipelines to send, one per `PERIOD`.
const PIPELINES: u32 = 5000;
const PIPELINE: usize = 16;
const PERIOD: Duration = Duration::from_millis(1);
const KEYS: usize = 20_000;
const VALUE: usize = 64;

pub(super) async fn table(store: &Store, rounds: usize) -> Result<String> {
    let plain = cluster(store, SIZE, &json!({}));
    let mut one = Local::up(&plain).await?;
    settled(&one, SIZE).await?;
    let mut other = one.beside(&plain)?;
    microseconds([&one, &other]).await?; // creates the keys, and fills the backlog
    let (mut with, mut without) = (Vec::new(), Vec::new());
    for _ in 0..2 * rounds {
        other.apply(&plain).await?;
        one.apply(&cluster(store, SIZE, &json!({"backup": store.spec(json!({}))}))).await?;
        other.wait("the end of kv-backup", SETTLE_WITHIN, |_| other.backup_process().is_none()).await?;
        one.archived().await?;
        let [of_one, of_other] = microseconds([&one, &other]).await?;
        with.push(of_one);
        without.push(of_other);
        std::mem::swap(&mut one, &mut other);
    }
    let row = row("a master's processor time for a SET", " µs", &with, &without);
    Ok(format!("| | with the stream | without | ratio |\n|---|---|---|---|\n{row}"))
}

/// The master of a cluster's first shard.
struct Master {
    pid: u32,
    connection: Connection,
    keys: Vec<String>,
}

impl Master {
    async fn of(local: &Local) -> Result<Self> {
        let view = settled(local, SIZE).await?;
        let pid = local.process(view.master(0).unwrap_or_default()).await?.pid.unsigned_abs();
        let first = Masters::of(local).await?.connect()?.into_iter().find(|(slots, _)| slots.contains(0));
        let (slots, connection) = first.ok_or_else(|| Error::Unexpected("there is no master".into()))?;
        let keys =
            (0..KEYS).map(client::key).filter(|key| slots.contains(key_slot(key.as_bytes()))).collect();
        Ok(Self { pid, connection, keys })
    }
}

/// Master CPU time per SET in each cluster, in microseconds.
async fn microseconds([one, other]: [&Local; 2]) -> Result<[f64; 2]> {
    let (mut one, mut other) = (Master::of(one).await?, Master::of(other).await?);
    let (mut keys, value) = (one.keys.iter().cycle(), client::value(VALUE));
    let (before, began) = ((process::cpu_s(one.pid)?, process::cpu_s(other.pid)?), Instant::now());
    let mut connections = [&mut one.connection, &mut other.connection];
    for number in 0..PIPELINES {
        std::thread::sleep((PERIOD * number).saturating_sub(began.elapsed()));
        let mut pipe = redis::pipe();
        keys.by_ref().take(PIPELINE).for_each(|key| _ = pipe.set(key, &value));
        // Alternate the order, because the second cluster benefits from warmer CPU caches.
        connections.reverse();
        connections.iter_mut().try_for_each(|connection| pipe.exec(&mut **connection))?;
    }
    let seconds = [process::cpu_s(one.pid)? - before.0, process::cpu_s(other.pid)? - before.1];
    Ok(seconds.map(|seconds| seconds * 1e6 / (f64::from(PIPELINES) * PIPELINE as f64)))
}
