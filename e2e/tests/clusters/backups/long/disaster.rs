//! A cluster loses all its processes and files at once.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_e2e::store::Store;
use serde_json::json;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::backups::ledger::Writers;
use crate::backups::{NAME, PAUSE, SMALL, archiving, restored};
use crate::example_type;

const LIBRARY: &str = "#!lua name=shop\nredis.register_function('answer', function() return 42 end)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_shards_are_destroyed_under_load_and_restored_into_five() -> Result<()> {
    let Some(store) = Store::seaweedfs()? else { return Ok(()) };
    let (three, five) = (Size { shards: 3, nodes: 2 }, Size { shards: 5, nodes: 2 });
    let local = Local::up(&archiving(&store, three, json!({}))).await?;
    let view = settled(&local, three).await?;
    let stock = local.stock(true).await?;
    for shard in 0..three.shards {
        local.run(view.master(shard).unwrap(), &["FUNCTION", "LOAD", "REPLACE", LIBRARY]).await?;
    }
    local.run(view.master(0).unwrap(), &["ACL", "SETUSER", "clerk", "on", ">till", "+ping"]).await?;
    let writers = Writers::start(&local, PAUSE / 10).await?;
    writers.write(1000).await;
    local.json("backup").await?;
    writers.write(2000).await;
    let promised_ms = local.archived().await?;
    tokio::time::sleep(Duration::from_millis(fastrand::u64(..2000))).await; // randomizes the fault's timing
    local.destroy();
    let ledger = writers.stop().await;

    let local = Local::up(&restored::restoring(&store, five, json!({}))).await?;
    let restored = restored::of_cluster(&local, five).await?;
    let writes = ledger.allows(&restored.data, restored.time_ms).unwrap();
    assert!(restored.time_ms >= promised_ms, "{} is before {promised_ms}", restored.time_ms);
    assert_eq!(local.stock(false).await?, stock, "keys of some type, or their times, are not what they were");
    for node in local.view().await?.nodes().filter(|node| node.role.as_deref() == Some("Master")) {
        assert_eq!(local.run(&node.name, &["FCALL", "answer", "0"]).await?, redis::Value::Int(42));
        local.run(&node.name, &["AUTH", "clerk", "till"]).await?;
    }
    let missing: Vec<_> =
        ledger.acked().filter(|(number, _)| !writes.contains(number)).map(|(_, at_us)| at_us).collect();
    let span_us = missing.iter().max().zip(missing.iter().min()).map_or(0, |(last, first)| last - first);
    println!(
        "{} writes are restored; the last {} are missing, those of {} ms",
        writes.len(),
        missing.len(),
        span_us / 1000
    );
    Writers::start(&local, PAUSE).await?.write(100).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn module_values_are_restored_from_a_snapshot_and_from_the_stream() -> Result<()> {
    if example_type::is_unavailable() {
        return Ok(());
    }
    let store = Store::folder()?;
    let local = Local::up(&archiving(&store, SMALL, json!({}))).await?;
    settled(&local, SMALL).await?;
    example_type::write(&local, "saved").await?;
    local.archived().await?;
    local.json("backup").await?;
    example_type::write(&local, "streamed").await?;
    local.archived().await?;
    local.destroy();

    let local = Local::up(&restored::restoring(&store, SMALL, json!({}))).await?;
    local.wait("Restored", SETTLE_WITHIN, |view| view.holds("Restored")).await?;
    settled(&local, SMALL).await?;
    for key in ["saved", "streamed"] {
        assert!(example_type::is_intact(&local, key).await?, "{key}");
    }
    Ok(())
}

/// Sets one key after the other through the proxy, starting before the cluster accepts writes. Sends each
/// acknowledged key with the time of its acknowledgement, and stops when it has lost its connection.
async fn start_writer(local: &Local, round: usize) -> Result<UnboundedReceiver<(String, Instant)>> {
    let client = redis::Client::open(format!("redis://{}", local.proxy().await?))?;
    let mut connection = client.get_multiplexed_async_connection().await?;
    let (sender, receiver) = unbounded_channel();
    tokio::spawn(async move {
        for number in 0.. {
            let key = format!("write:{round}:{number}");
            match redis::cmd("SET").arg(&key).arg(1).exec_async(&mut connection).await {
                Ok(()) => _ = sender.send((key, Instant::now())),
                Err(error) if error.is_connection_dropped() => return,
                Err(_) => {}
            }
            tokio::time::sleep(PAUSE).await;
        }
    });
    Ok(receiver)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_manifest_brings_the_data_back_after_each_of_three_losses() -> Result<()> {
    let Some(store) = Store::seaweedfs()? else { return Ok(()) };
    let size = Size { shards: 2, nodes: 2 };
    let rest = json!({"backup": crate::backups::backup(&store, json!({})), "restore": {"policy": "IfArchiveExists"}});
    let manifest = store.with_secrets(patient_manifest(NAME, size.shards, size.nodes - 1, &rest));
    let mut local = Local::up(&manifest).await?;
    // Unlike a restored cluster, a new cluster accepts writes before its first backup.
    local.wait("Restorable", SETTLE_WITHIN, |view| view.holds("Restorable")).await?;
    let mut writer = start_writer(&local, 0).await?;
    let mut kept = BTreeSet::new();
    for round in 1..=3 {
        let mut writes = Vec::new();
        for _ in 0..fastrand::usize(400..500) {
            writes.push(tokio::time::timeout(SETTLE_WITHIN, writer.recv()).await.unwrap().unwrap());
        }
        local.destroy();
        while let Some(write) = writer.recv().await {
            writes.push(write);
        }

        local = Local::up(&manifest).await?;
        writer = start_writer(&local, round).await?;
        let view = local.wait("Restored", SETTLE_WITHIN, |view| view.holds("Restored")).await?;
        assert_eq!(view.condition("Restored").unwrap().reason, "RestoreFinished");
        let present: BTreeSet<_> = restored::data_of(&local).await?.into_keys().map(|(_, key)| key).collect();
        assert!(present.is_superset(&kept), "keys from before the previous loss are missing");
        let missing: Vec<_> = writes.iter().filter(|(key, _)| !present.contains(key)).collect();
        let period =
            missing.first().zip(writes.last()).map_or(Duration::ZERO, |(first, last)| last.1 - first.1);
        println!(
            "loss {round}: {} of {} writes are missing, those of {period:?}",
            missing.len(),
            writes.len()
        );
        assert!(period <= Duration::from_secs(3));
        kept.extend(writes.into_iter().map(|(key, _)| key).filter(|key| present.contains(key)));
    }
    Ok(())
}
