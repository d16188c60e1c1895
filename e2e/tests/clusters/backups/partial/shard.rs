//! `restore --shard`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::restore::Restore;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Programs, Result};
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_e2e::store::Store;
use serde_json::json;

use super::super::restored::export;
use super::super::{PAUSE, SMALL, kill_backup};
use super::{manifest, master_address, refused, run_at, says, start, total_keys, up};

/// Waits until the Degraded condition reports this text about lost volumes, and returns its message.
async fn lost(local: &Local, text: &str) -> Result<String> {
    let message = |view: &View| {
        let degraded = view.condition("Degraded").filter(|one| one.reason == "VolumesLost");
        degraded.map(|one| one.message.clone()).filter(|message| message.contains(text))
    };
    Ok(message(&local.wait(text, SETTLE_WITHIN, |view| message(view).is_some()).await?).unwrap())
}

/// Sets the delay per key with which the nodes of shard 1 load their data, in microseconds.
async fn delay_loading(local: &Local, delay: &str) -> Result<()> {
    for process in local.processes().await?.iter().filter(|process| process.node.starts_with("shop-1-")) {
        local.run(&process.node, &["CONFIG", "SET", "key-load-delay", delay]).await?;
    }
    Ok(())
}

/// Starts to restore shard 1, and kills the command once the shard's master is replicating from `kv-backup`.
async fn start_loading(local: &Local) -> Result<()> {
    delay_loading(local, "4000").await?;
    let _command = start(local, &["--shard", "1", "--yes"]).await?;
    let is_loading = |view: &View| view.status.shards[1].source.is_some();
    let view = local.wait("shard 1 loads its data", SETTLE_WITHIN, is_loading).await?;
    assert!(!view.ready() && view.condition("Restored").unwrap().reason == "RestoringShard");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_shard_comes_back_despite_interruptions_while_the_other_loses_no_write() -> Result<()> {
    let (store, size) = (Store::folder()?, Size { shards: 2, nodes: 2 });
    let mut local = up(&store, size, json!({})).await?;
    let (stock, survivor) = (local.stock(true).await?, master_address(&local, 0).await?);
    // The tag `a` belongs to shard 1, and `b` to shard 0.
    run_at::<()>(&survivor, 2, "SET {a}key value")?;
    local.archived().await?;
    refused(local.restore_shard(1, None).await, "shard 1 has data");
    refused(local.restore_shard(2, None).await, "there is no shard 2");

    let stops = Arc::new(AtomicBool::new(false));
    let nodes: Vec<_> = local.access().await?.seeds;
    let client = std::thread::spawn({
        let (stops, survivor) = (Arc::clone(&stops), survivor.clone());
        move || {
            let mut writes = 0_u64;
            while !stops.load(Ordering::Relaxed) {
                writes += 1;
                assert_eq!(run_at(&survivor, 0, "INCR {b}counter"), Ok(writes));
                // A frozen node does not reply until it is killed.
                for node in &nodes {
                    assert_ne!(run_at::<Option<String>>(node, 2, "GET {a}key"), Ok(None), "{node}");
                }
                std::thread::sleep(PAUSE);
            }
            writes
        }
    });
    local.lose_volumes(1, "").await?;
    lost(&local, "`kv-operator local restore --shard 1 --dir ").await?;
    start_loading(&local).await?;
    local.kill_operator().await?;
    kill_backup(&local).await;
    local.start_operator()?;
    let view = settled(&local, size).await?;
    stops.store(true, Ordering::Relaxed);
    let writes = client.join().unwrap();

    says(&view.metadata.annotations["kvcluster.io/restore-status"], "restored shard 1 as of");
    assert_eq!(run_at::<u64>(&survivor, 0, "GET {b}counter")?, writes);
    assert_eq!((local.stock(false).await?, total_keys(&local).await?), (stock, 3002));
    run_at::<()>(&survivor, 0, "SET {a}later value")?;
    local.archived().await?;
    assert_eq!(export(&store, &[])?.data.len(), 3, "archiving has resumed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_lost_shards_come_back_in_turn_with_slots_that_have_migrated_since() -> Result<()> {
    let (store, larger) = (Store::folder()?, Size { shards: 3, nodes: 1 });
    let mut local = up(&store, SMALL, json!({})).await?;
    let (stock, time) = (local.stock(true).await?, local.archived().await?);
    local.apply(&manifest(&store, larger, json!({}))).await?;
    settled(&local, larger).await?;
    let has_slots = |view: &View| !view.metadata.annotations["kvcluster.io/founded"].contains("null");
    local.wait("the slots are recorded", SETTLE_WITHIN, has_slots).await?;
    local.lose_volumes(1, "appendonlydir").await?;
    lost(&local, "shard 1 has lost").await?;
    local.lose_volumes(2, "").await?;
    lost(&local, "shard 2 has lost").await?;
    says(&local.restore_shard(1, Some(time)).await?, "restored shard 1 as of");
    lost(&local, "shard 2 has lost").await?;
    local.restore_shard(2, Some(time)).await?;
    settled(&local, larger).await?;
    assert_eq!((local.stock(false).await?, total_keys(&local).await?), (stock, 3000));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_shard_can_start_empty_and_still_be_restored_from_before_its_loss() -> Result<()> {
    let store = Store::folder()?;
    let mut local = up(&store, SMALL, json!({})).await?;
    let stock = local.stock(true).await?;
    local.archived().await?;
    local.lose_volumes(1, "").await?;
    lost(&local, "shard 1 has lost").await?;
    start_loading(&local).await?;
    says(&local.restore(&["--cancel"]).await?, "cancelled the restore of shard 1");
    lost(&local, "its restore did not finish").await?;
    let mut start_empty = std::process::Command::new(Programs::find()?.path("kv-operator"));
    kv_e2e::store::output(
        start_empty.args(["local", "start-empty", "--shard", "1", "--dir"]).arg(local.dir()),
    )?;
    settled(&local, SMALL).await?;
    assert_eq!(run_at::<u64>(&master_address(&local, 1).await?, 0, "DBSIZE")?, 0);

    local.archived().await?;
    local.restore_shard(1, None).await?;
    assert_eq!((local.stock(false).await?, total_keys(&local).await?), (stock, 3000));
    Ok(())
}
