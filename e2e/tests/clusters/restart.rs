//! All nodes of a local cluster restart at once.

use std::time::Duration;

use kv_e2e::cluster::local::Local;
use kv_e2e::cluster::{Cluster, Result, patient_manifest};
use kv_e2e::scenario::{self, Size};
use serde_json::json;

const SIZE: Size = Size { shards: 2, nodes: 2 };
const READ_WITHIN: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_nodes_restarted_at_once_form_the_cluster_again_with_its_data() -> Result<()> {
    let local = Local::up(&patient_manifest("restart", SIZE.shards, SIZE.nodes - 1, &json!({}))).await?;
    scenario::settled(&local, SIZE).await?;
    let mut ledger = local.patient_ledger().await?;
    ledger.acknowledged(READ_WITHIN).await?;
    ledger.stop().await?;
    let before = local.processes().await?;
    for process in &before {
        local.terminate(&process.node).await?;
    }
    let restarted = async || -> Result<bool> {
        let now = local.processes().await?;
        Ok(now.len() == before.len()
            && now.iter().all(|process| before.iter().all(|old| old.pid != process.pid)))
    };
    let deadline = tokio::time::Instant::now() + scenario::SETTLE_WITHIN;
    while !restarted().await? {
        assert!(
            tokio::time::Instant::now() < deadline,
            "not all nodes were restarted: {:?}",
            local.processes().await?
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    scenario::settled(&local, SIZE).await?;
    let report = ledger.finish(READ_WITHIN).await?;
    assert!(report.verdict.clean(), "{report}");
    Ok(())
}
