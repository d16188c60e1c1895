//! Local clusters with a full disk. The swarm test covers other master failures.

use std::time::Duration;

use kv_e2e::cluster::local::{FULL, Local};
use kv_e2e::cluster::view::View;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{self, SETTLE_WITHIN, Size};
use serde_json::json;

const SIZE: Size = Size { shards: 3, nodes: 2 };
const READ_WITHIN: Duration = Duration::from_secs(60);

async fn up() -> Result<Local> {
    let local = Local::up(&patient_manifest("faults", SIZE.shards, SIZE.nodes - 1, &json!({}))).await?;
    scenario::settled(&local, SIZE).await?;
    Ok(local)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_master_whose_disk_is_full_switches_over_and_nothing_is_lost() -> Result<()> {
    let local = up().await?;
    let mut ledger = local.ledger().await?;
    let fill = async |master: &str| local.limit_files(master, Some(FULL)).await.map(|()| master.to_owned());
    let told = async |master: String| {
        let says = |view: &View| {
            let ready = view.condition("Ready");
            ready.is_some_and(|one| one.reason == "DiskFull" && one.message.contains(&master))
        };
        local.wait("Ready says whose disk is full", SETTLE_WITHIN, says).await?;
        local.limit_files(&master, None).await
    };
    let loss = scenario::lose_master(&local, &mut ledger, SIZE, 1, fill, told).await?;
    assert_ne!(loss.old, loss.new);
    assert!(scenario::lies_of(&local, &mut ledger).await?.is_empty());
    let report = ledger.finish(READ_WITHIN).await?;
    println!("full disk: writes refused for {:.0} ms; {report}", loss.refused_ms);
    assert!(report.verdict.clean(), "{report}");
    Ok(())
}
