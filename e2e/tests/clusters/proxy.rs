//! Non-cluster-aware clients use the proxy of a local cluster during failovers and resharding.

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::plain::Load;
use kv_e2e::scenario::{SETTLE_WITHIN, Size, settled};
use kv_testkit::short_or_long;
use kv_types::slot::key_slot;
use serde_json::{Value, json};
use tokio::task::block_in_place;

/// Under Quorum no acknowledged write may be lost. The long timeout keeps a busy machine from causing `UNCERTAIN`.
fn shop(shards: usize) -> Value {
    let acknowledge = json!({"mode": "Quorum", "copies": 2, "timeout": "10s"});
    patient_manifest(
        "shop",
        shards,
        2,
        &json!({"replication": {"acknowledge": acknowledge}, "proxy": {"reads": {"from": "Replicas"}}}),
    )
}

fn goes_on(load: &Load, after: &str) -> Result<()> {
    println!("{after}: the longest wait was {} ms", block_in_place(|| load.more())?.as_millis());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_writes_in_flight_to_a_killed_master_fail() -> Result<()> {
    let size = |shards| Size { shards, nodes: 3 };
    let mut local = Local::up(&shop(3)).await?;
    let before = settled(&local, size(3)).await?;
    let address = local.proxy().await?;

    let load = Load::start(&address, None);
    goes_on(&load, "no fault")?;
    local.kill(before.master(0).unwrap()).await?;
    local.wait("a new master", SETTLE_WITHIN, |view| view.epoch(0) > before.epoch(0)).await?;
    settled(&local, size(3)).await?;
    goes_on(&load, "kill -9 of a master")?;
    let report = block_in_place(|| load.finish());
    println!("{report:?}");
    assert!(report.failures.is_empty() && report.closed == 0, "{report:#?}");
    let last: u16 = before.status.shards[0].slots[0].strip_prefix("0-").unwrap().parse().unwrap();
    assert!(report.uncertain.keys().all(|key| key_slot(key.as_bytes()) <= last), "{report:#?}");

    let mut connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
    redis::cmd("FLUSHALL").exec(&mut connection)?;
    let load = Load::start(&address, None);
    goes_on(&load, "no fault")?;
    local.switchover(1, None).await?;
    goes_on(&load, "a switchover")?;
    for shards in short_or_long(vec![4], vec![5, 3]) {
        local.apply(&shop(shards)).await?;
        settled(&local, size(shards)).await?;
        goes_on(&load, &format!("to {shards} shards"))?;
    }
    let report = block_in_place(|| load.finish());
    println!("{report:?}");
    assert!(report.failures.is_empty() && report.uncertain.is_empty() && report.closed == 0, "{report:#?}");
    Ok(())
}
