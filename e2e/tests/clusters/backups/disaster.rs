//! A cluster loses all its processes and files at once.

use std::time::Duration;

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result};
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_e2e::store::Store;
use serde_json::json;

use super::ledger::Writers;
use super::{PAUSE, SMALL, archiving, restored};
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
