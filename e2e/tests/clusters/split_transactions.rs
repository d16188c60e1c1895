//! Split transactions while shards and masters change.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{Size, settled};
use serde_json::{Value, json};

fn shop(shards: usize) -> Value {
    let spec =
        json!({"rebalance": {"batchSlots": 4096}, "proxy": {"splitTransactionsFor": {"databases": [1]}}});
    patient_manifest("shop", shards, 1, &spec)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_command_runs_once_and_each_shard_gets_one_transaction() -> Result<()> {
    let size = |shards| Size { shards, nodes: 2 };
    let mut local = Local::up(&shop(1)).await?;
    settled(&local, size(1)).await?;
    let server = redis::Client::open(format!("redis://{}/1", local.proxy().await?))?;
    let (mut client, mut writer) = (server.get_connection()?, server.get_connection()?);
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = stop.clone();
    let counter = std::thread::spawn(move || {
        let keys: Vec<String> = (0..12).map(|n| format!("key{n}")).collect();
        for round in (1..).take_while(|_| !stopped.load(Ordering::Relaxed)) {
            let mut pipe = redis::pipe();
            keys.iter().for_each(|key| _ = pipe.incr(key, 1));
            let replies: Vec<redis::Value> = pipe.atomic().query(&mut writer).unwrap();
            assert_eq!(replies, vec![redis::Value::Int(round); keys.len()]);
            std::thread::sleep(Duration::from_millis(5)); // paces the writes
        }
    });
    let changes = async {
        local.apply(&shop(2)).await?;
        settled(&local, size(2)).await?;
        local.switchover(1, None).await?;
        settled(&local, size(2)).await
    };
    let changed = changes.await;
    stop.store(true, Ordering::Relaxed);
    counter.join().unwrap();
    changed?;

    // These keys are in twelve slots. The proxy may add an empty transaction, to learn whether the user may run one.
    let transactions = |client: &mut redis::Connection| -> u64 {
        let info: String = redis::cmd("INFO").arg("commandstats").query(client).unwrap();
        info.split_once("cmdstat_exec:calls=")
            .map_or(0, |(_, rest)| rest.split(',').next().unwrap().parse().unwrap())
    };
    let before = transactions(&mut client);
    let keys: Vec<String> = (0..12).map(|n| format!("key{n}")).collect();
    let (found,): (usize,) = redis::pipe().atomic().exists(&keys).query(&mut client)?;
    assert_eq!(found, keys.len());
    assert!((1..=3).contains(&(transactions(&mut client) - before)));
    Ok(())
}
