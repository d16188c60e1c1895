//! `restore --shard`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::restore::Restore;
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Programs, Result};
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_e2e::store::Store;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redis::RedisError;
use serde_json::json;

use super::super::restored::{data_of, export};
use super::super::{PAUSE, SMALL, kill_backup};
use super::{fill, manifest, master_address, refused, run_at, says, start, total_keys, up};

const STATUS: &str = "kvcluster.io/restore-status";

/// Waits until the Degraded condition reports this text about lost volumes, and returns its message.
async fn lost(local: &Local, text: &str) -> Result<String> {
    let message = |view: &View| {
        let degraded = view.condition("Degraded").filter(|one| one.reason == "VolumesLost");
        degraded.map(|one| one.message.clone()).filter(|message| message.contains(text))
    };
    Ok(message(&local.wait(text, SETTLE_WITHIN, |view| message(view).is_some()).await?).unwrap())
}

/// Starts to restore shard 1. As soon as the shard's master replicates from `kv-backup`, freezes `kv-backup` and kills
/// the command. Returns the frozen process.
async fn stalled_restore(local: &Local) -> Result<Pid> {
    let node = format!("127.0.0.1:{}", local.process("shop-1-0").await?.port);
    let backup = Pid::from_raw(local.backup_process().unwrap().0);
    let mut command = start(local, &["--shard", "1", "--yes"]).await?;
    let is_loading = |error: RedisError| error.to_string().contains("This shard is being restored");
    while !run_at::<()>(&node, 0, "DEL {a}nothing").is_err_and(is_loading) {
        assert!(command.try_wait()?.is_none(), "the restore has ended before it was interrupted");
        tokio::time::sleep(PAUSE).await;
    }
    kill(backup, Signal::SIGSTOP).unwrap();
    let is_reported = |view: &View| view.condition("Ready").is_some_and(|one| one.reason == "RestoringShard");
    assert!(!local.wait("RestoringShard", SETTLE_WITHIN, is_reported).await?.ready());
    Ok(backup)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_shard_comes_back_despite_interruptions_while_the_other_loses_no_write() -> Result<()> {
    let (store, size) = (Store::folder()?, Size { shards: 2, nodes: 2 });
    let mut local = up(&store, size, json!({})).await?;
    let (data, survivor) = (fill(&local).await?, master_address(&local, 0).await?);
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
    stalled_restore(&local).await?;
    local.kill_operator().await?;
    kill_backup(&local).await;
    local.start_operator()?;
    settled(&local, size).await?;
    stops.store(true, Ordering::Relaxed);
    let writes = client.join().unwrap();

    let is_finished = |view: &View| view.metadata.annotations[STATUS].contains("restored shard 1 as of");
    local.wait("the result", SETTLE_WITHIN, is_finished).await?;
    assert_eq!(run_at::<u64>(&survivor, 0, "GET {b}counter")?, writes);
    assert_eq!(run_at::<String>(&survivor, 2, "GETDEL {a}key")?, "value");
    run_at::<()>(&survivor, 0, "DEL {b}counter")?;
    assert_eq!((data_of(&local).await?, total_keys(&local).await?), (data, 200));
    run_at::<()>(&survivor, 0, "SET {a}later value")?;
    local.archived().await?;
    assert_eq!(export(&store, &[])?.data.len(), 201, "archiving has resumed");
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn two_lost_shards_come_back_in_turn_with_slots_that_have_migrated_since() -> Result<()> {
        let (store, larger) = (Store::folder()?, Size { shards: 3, nodes: 1 });
        let mut local = up(&store, SMALL, json!({})).await?;
        let (data, time) = (fill(&local).await?, local.archived().await?);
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
        assert_eq!((data_of(&local).await?, total_keys(&local).await?), (data, 200));
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_cancelled_shard_can_start_empty_and_still_be_restored_from_before_its_loss() -> Result<()> {
        let store = Store::folder()?;
        let mut local = up(&store, SMALL, json!({})).await?;
        let data = fill(&local).await?;
        local.archived().await?;
        local.lose_volumes(1, "").await?;
        lost(&local, "shard 1 has lost").await?;
        let backup = stalled_restore(&local).await?;
        let mut cancel = start(&local, &["--cancel"]).await?;
        let waits = |view: &View| view.metadata.annotations[STATUS].contains("waiting for kv-backup to stop");
        local.wait("the cancellation", SETTLE_WITHIN, waits).await?;
        assert!(cancel.try_wait()?.is_none());
        kill(backup, Signal::SIGCONT).unwrap();
        assert!(cancel.wait().await?.success());
        lost(&local, "its restore did not finish").await?;
        let mut start_empty = std::process::Command::new(Programs::find()?.path("kv-operator"));
        kv_e2e::store::output(
            start_empty.args(["local", "start-empty", "--shard", "1", "--dir"]).arg(local.dir()),
        )?;
        settled(&local, SMALL).await?;
        assert_eq!(run_at::<u64>(&master_address(&local, 1).await?, 0, "DBSIZE")?, 0);

        local.archived().await?;
        local.restore_shard(1, None).await?;
        assert_eq!((data_of(&local).await?, total_keys(&local).await?), (data, 200));
        Ok(())
    }
}
